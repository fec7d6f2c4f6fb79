//! The reasons for which a call of a script shares no commit with others. `crates/copies/src/group.rs` explains them.

use weft_redis::resp::Request;
use weft_settings::ways::Optimization;

/// Why a call of a script joins no group, as WEFT SCRIPTS shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum Ungrouped {
    #[error("groups of scripts are switched off")]
    Disabled,
    #[error("weft cannot tell all of its keys before it runs")]
    UnknownKeys,
    #[error("it may read the server's clock, by TIME or INFO")]
    ReadsClock,
    #[error("it only reads, so it runs beside other calls anyway")]
    OnlyReads,
    #[error("it has more than {KEYS_MAX} keys or {} KiB", BYTES_MAX / 1024)]
    Large,
    #[error("it may call a command that can take long, such as SORT or SUNION")]
    CostlyCommand,
    #[error("its calls take too long")]
    Slow,
    #[error("together, its calls take too much time or memory")]
    Heavy,
    #[error("a shared commit would hide writes from watches or keyspace notifications")]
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

const KEYS_MAX: usize = 32;

/// With the text of an EVAL.
const BYTES_MAX: usize = 16 * 1024;
