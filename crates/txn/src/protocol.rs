//! The keys of a transaction at a shard, and each step of the commit protocol as a request and an answer.
//!
//! Nothing here waits, decides or remembers: these are plain functions over values, and they import nothing else of [`txn`](super).
//!
//! | what | where |
//! |---|---|
//! | transaction, participant, commands | [`TxnId`], [`Participant`], [`Batch`]; `part` divides commands into batches |
//! | weft's internal keys at a shard | [`internal_keys`]: records, locks, and the [`lock_set`] that stands for all locks |
//! | a record's text | `record` |
//! | a step, as `request` and `answer` | [`hold`], [`prepare`], [`commit`], [`reapply`], [`abort`], [`fence`] (and inspect), [`unlock`], [`forget`] |
//! | commands in one step, without a record | [`guarded`]; `pop` with a deadline |
//! | what a transaction demands of keys | [`condition`] |
//! | commands that a server would refuse | `denial`; `called` for those inside clients' scripts |
//! | how commands reach a participant | [`path`]; `snapshot` for reads of several, `watch`, [`protect`] and `renewal` for WATCH |
//! | a step for many slots in one request | `bundle` |
//! | answers | [`State`], [`Locked`], [`Refusal`] |
//! | the scripts | [`Script`] lists the files in `lua/`; `linker` adds their libraries |
//! | msgpack | `fields` and `lock_fields` pack the scripts' arguments; [`packed`] reads |

pub(super) mod answer;
mod batch;
pub mod bundle;
pub(super) mod called;
pub mod denial;
pub(super) mod fields;
mod id;
pub mod linker;
mod lock_fields;
mod native_reply;
mod participant;
pub mod record;
pub(super) mod script;

pub mod abort;
pub mod commit;
pub mod condition;
pub mod eviction;
pub mod fence;
pub mod forget;
pub mod guarded;
pub mod hold;
pub mod internal_keys;
pub mod key_order;
pub mod lock;
pub mod lock_set;
pub mod lua_text;
pub mod memory;
pub(super) mod migration_guard;
pub mod packed;
pub mod part;
pub mod path;
pub(super) mod pop;
pub mod prepare;
pub mod protect;
pub mod reapply;
pub mod renewal;
pub mod runs;
pub(super) mod shared_hold;
pub mod snapshot;
pub mod tear;
pub mod unlock;
pub mod watch;

use bytes::Bytes;
use weft_redis::resp::Proto;

pub use answer::{Locked, Malformed, Refusal, Refused, State};
pub use batch::{Batch, Command, KeyLock, Kind, LockMode, ReRead};
pub use condition::{Condition, Unmet};
pub use id::{TxnId, TxnIds};
pub use lock::LockKeys;
pub use participant::{Participant, parse_participants, participants_text};
pub use script::{Script, fits_script};

/// A step that is sent to a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Step {
    /// See [`prepare`].
    Prepare,
    /// See [`commit`].
    Commit,
    /// See [`reapply`].
    Reapply,
    /// See [`abort`].
    Abort,
    /// See [`fence`].
    Fence,
    /// Read the record without a fence.
    Inspect,
    /// Delete locks without a record, then read the record: see [`unlock`].
    Unlock,
}

impl Step {
    /// Its name in metrics and in the log.
    pub fn name(self) -> &'static str {
        match self {
            Self::Prepare => "prepare",
            Self::Commit => "commit",
            Self::Reapply => "reapply",
            Self::Abort => "abort",
            Self::Fence => "fence",
            Self::Inspect => "inspect",
            Self::Unlock => "unlock",
        }
    }
}

/// What every participant of a transaction is told alike.
#[derive(Clone, Debug)]
pub struct Terms {
    /// The transaction.
    pub tid: TxnId,
    /// All participants, as [`participants_text`] writes them.
    pub participants: Bytes,
    /// How long after prepare other transactions wait before they resolve this one.
    pub lease_ms: u32,
    /// The version of RESP that the replies are for.
    pub proto: Proto,
    /// How many bytes of replies a committed record keeps at most.
    pub kept_reply_bytes_max: u32,
    /// Whether its locks and records are marked as often used, for a server that evicts by frequency.
    pub is_frequent: bool,
    /// Set if a key that expires could make the participants' checks disagree.
    pub deadline: Option<condition::Deadline>,
}

/// Up to this many participants, every record names all. A larger transaction has anchors.
pub const NAMED_MAX: usize = 64;
