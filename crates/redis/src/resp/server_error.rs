//! The errors that servers answer, by their codes.

/// The code of an error, which is its first word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant has the name of its code")]
pub enum ServerError {
    Ask,
    Busy,
    BusyGroup,
    ClusterDown,
    Err,
    ExecAbort,
    Loading,
    MasterDown,
    Misconf,
    Moved,
    NoAuth,
    NoGroup,
    NoMasterLink,
    NoPerm,
    NoReplicas,
    NoScript,
    Oom,
    ReadOnly,
    TryAgain,
    WrongPass,
    WrongType,
    /// A code that weft only passes on.
    Other,
}

/// Whether the frame `reply` is an error.
#[inline(always)]
pub fn is_error(reply: &[u8]) -> bool {
    reply.first() == Some(&b'-')
}

impl ServerError {
    /// The code in the frame `reply`, if that is an error.
    #[inline(always)]
    pub fn of(reply: &[u8]) -> Option<Self> {
        is_error(reply).then(|| Self::of_text(&reply[1..]))
    }

    /// The code in the `text` of an error, which lacks the leading `-`.
    pub fn of_text(text: impl AsRef<[u8]>) -> Self {
        match text.as_ref().split(u8::is_ascii_whitespace).next().unwrap_or_default() {
            b"ASK" => Self::Ask,
            b"BUSY" => Self::Busy,
            b"BUSYGROUP" => Self::BusyGroup,
            b"CLUSTERDOWN" => Self::ClusterDown,
            b"ERR" => Self::Err,
            b"EXECABORT" => Self::ExecAbort,
            b"LOADING" => Self::Loading,
            b"MASTERDOWN" => Self::MasterDown,
            b"MISCONF" => Self::Misconf,
            b"MOVED" => Self::Moved,
            b"NOAUTH" => Self::NoAuth,
            b"NOGROUP" => Self::NoGroup,
            b"NOMASTERLINK" => Self::NoMasterLink,
            b"NOPERM" => Self::NoPerm,
            b"NOREPLICAS" => Self::NoReplicas,
            b"NOSCRIPT" => Self::NoScript,
            b"OOM" => Self::Oom,
            b"READONLY" => Self::ReadOnly,
            b"TRYAGAIN" => Self::TryAgain,
            b"WRONGPASS" => Self::WrongPass,
            b"WRONGTYPE" => Self::WrongType,
            _ => Self::Other,
        }
    }

    /// Whether the frame `reply` is an error with this code.
    #[inline(always)]
    pub fn matches(self, reply: &[u8]) -> bool {
        Self::of(reply) == Some(self)
    }

    /// Whether the server refuses nearly every command, because it loads its data or runs a long script.
    pub fn is_occupied(self) -> bool {
        matches!(self, Self::Loading | Self::Busy)
    }

    /// Whether the server takes no write at all. A full server is not among these, because it runs what frees memory.
    pub fn stops_writes(self) -> bool {
        self.is_occupied() || matches!(self, Self::Misconf | Self::NoReplicas | Self::ClusterDown | Self::MasterDown)
    }

    /// Whether the cause ends without an operator.
    pub fn is_transient(self) -> bool {
        self.stops_writes() && self != Self::Misconf || matches!(self, Self::ReadOnly | Self::TryAgain | Self::NoMasterLink)
    }

    /// Whether the slot is at the node that the error names.
    pub fn is_redirect(self) -> bool {
        matches!(self, Self::Moved | Self::Ask)
    }
}

#[test]
fn a_code_is_the_whole_first_word_of_an_error() {
    let replies = ["-BUSY script\r\n", "-BUSY\r\n", "-BUSYKEY name\r\n", "-", "+BUSY\r\n", ""];
    let (busy, other) = (Some(ServerError::Busy), Some(ServerError::Other));
    assert_eq!(replies.map(|reply| ServerError::of(reply.as_bytes())), [busy, busy, other, other, None, None]);
}
