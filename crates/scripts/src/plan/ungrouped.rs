//! The reasons for which a call of a script shares no commit with others. `crates/copies/src/group.rs` explains them.

use std::fmt;

use weft_redis::resp::Request;
use weft_settings::ways::Optimization;

/// Why a call of a script joins no group, as WEFT SCRIPTS shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ungrouped {
    /// The optimization is off.
    Disabled,
    /// It is a function, or may use keys that are neither declared nor computed.
    UnknownKeys,
    /// It may call TIME or INFO.
    ReadsClock,
    /// It writes no key.
    OnlyReads,
    /// It has too many keys or bytes.
    Large,
    /// It may call a command whose time the meter cannot bound.
    CostlyCommand,
    /// Some of its calls in recent groups took too long.
    Slow,
    /// Its calls in recent groups took too much time or memory together.
    Heavy,
    /// Recent groups of its calls would have hidden writes from a watch or a subscriber.
    HiddenWrites,
}

impl Ungrouped {
    /// Why no call like `request` with so many keys can join a group, whatever its script. `None` if it may.
    pub(super) fn of_request(request: &Request, key_count: usize) -> Option<Self> {
        if !Optimization::ScriptGroups.is_allowed() {
            return Some(Self::Disabled);
        }
        let is_large = key_count > KEYS_MAX || request.bytes().len() > BYTES_MAX;
        is_large.then_some(Self::Large)
    }
}

impl fmt::Display for Ungrouped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disabled => f.write_str("groups of scripts are switched off"),
            Self::UnknownKeys => f.write_str("weft cannot tell all of its keys before it runs"),
            Self::ReadsClock => f.write_str("it may read the server's clock, by TIME or INFO"),
            Self::OnlyReads => f.write_str("it only reads, so it runs beside other calls anyway"),
            Self::Large => write!(f, "it has more than {KEYS_MAX} keys or {} KiB", BYTES_MAX / 1024),
            Self::CostlyCommand => f.write_str("it may call a command that can take long, such as SORT or SUNION"),
            Self::Slow => f.write_str("its calls take too long"),
            Self::Heavy => f.write_str("together, its calls take too much time or memory"),
            Self::HiddenWrites => f.write_str("a shared commit would hide writes from watches or keyspace notifications"),
        }
    }
}

const KEYS_MAX: usize = 32;

/// With the text of an EVAL.
const BYTES_MAX: usize = 16 * 1024;
