//! CLIENT REPLY: which replies a client wants.

/// Which replies a client wants: `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    /// All.
    #[default]
    On,
    /// None.
    Off,
    /// The client has just asked to skip the reply of the next command.
    SkipNext,
    /// This command's reply is skipped.
    Skip,
}

impl ReplyMode {
    /// Whether the reply of the command that begins now is dropped. `CLIENT REPLY` and `RESET` decide themselves whether they reply. For
    /// them the mode after the command counts.
    pub(crate) fn mutes(self) -> bool {
        matches!(self, Self::Off | Self::Skip)
    }

    /// The mode of the next command, once this one has begun.
    #[must_use]
    pub(crate) fn next(self) -> Self {
        match self {
            Self::On | Self::Skip => Self::On,
            Self::SkipNext => Self::Skip,
            Self::Off => Self::Off,
        }
    }
}
