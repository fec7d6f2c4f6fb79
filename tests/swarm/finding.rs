//! What a world has shown to be wrong.

use std::fmt;

/// One thing that is wrong.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub(crate) kind: Kind,
    /// A few words that findings with the same cause are likely to share.
    pub(crate) gist: String,
    pub(crate) evidence: String,
    /// The round in which it showed.
    pub(crate) round: usize,
}

/// The check that has failed. Causes come before their usual consequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Memory,
    Assertion,
    Ended,
    StuckMove,
    Command,
    Late,
    Unprovoked,
    Unexplained,
    SharedFate,
    HeldUp,
    LeftOver,
    /// The test itself has failed, for example because its servers did not form a cluster.
    Rig,
}

impl Finding {
    pub(crate) fn new(kind: Kind, gist: impl Into<String>, evidence: impl Into<String>) -> Self {
        Self { kind, gist: gist.into(), evidence: evidence.into(), round: 0 }
    }

    /// The finding on one line.
    pub(crate) fn title(&self) -> String {
        let check = match self.kind {
            Kind::Memory => "weft has exceeded its memory",
            Kind::Assertion => "an assertion has failed",
            Kind::Ended => "weft does not serve",
            Kind::StuckMove => "a move cannot finish",
            Kind::Command => "an operator's command fails",
            Kind::Unprovoked => "a client gets an error although nothing is broken",
            Kind::Late => "a request is not answered in time",
            Kind::Unexplained => "no order explains the replies",
            Kind::SharedFate => "a pipelined request on a healthy shard does not get one Redis's reply",
            Kind::HeldUp => "a fault holds up a request that needs nothing broken",
            Kind::LeftOver => "something is left at the shards",
            Kind::Rig => "the test itself has failed",
        };
        format!("{check}: {}", self.gist)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round {}: {}\n{}", self.round, self.title(), self.evidence)
    }
}

/// Runs `work`, and turns its panic into a finding of `kind`.
pub(crate) fn catching<T>(kind: Kind, work: impl FnOnce() -> T) -> Result<T, Finding> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        Finding::new(kind, text.lines().next().unwrap_or_default().chars().take(80).collect::<String>(), text)
    })
}
