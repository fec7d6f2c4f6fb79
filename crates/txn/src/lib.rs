//! Transactions over several participants: the commit protocol.
//!
//! A transaction is applied at all of its participants or at none, and no client sees a part of it. A *participant* is the unit inside
//! which Redis itself runs several keys atomically: a slot of a cluster, or a database of a static shard ([`Participant`]).
//!
//! [`Engine::execute`] runs a [`Transaction`]. [`prepare`] locks its keys at each participant, and stores its commands there in a record.
//! [`commit`] runs them, and releases the locks. **A transaction is committed if and only if every participant has been prepared.** So
//! every proxy can read the decision off the records, and finish what a dead one began.
//!
//! `docs/protocol.md` explains the protocol, and what happens after each kind of failure. Comments refer to its sections as "protocol §4".
//!
//! # Where is what
//!
//! Each module uses only those below it; `tests/tidy.rs` checks that.
//!
//! | module | job |
//! |---|---|
//! | `engine` | owns the parts, and sends each transaction to one of them |
//! | `keyspace` | commands about all keys |
//! | [`watch`] | WATCH, and the EXEC after it; holds and steps borrow its connections |
//! | `snapshot`, [`pop`], [`hold`] | reads over participants; the pop of a blocked client; locks ahead of a transaction |
//! | `group` | transactions that wait together and commit as one |
//! | `coordinator`, `single`, [`chain`] | the attempts of a transaction over several participants; commands of one; a client's scripts at one |
//! | `wait` | latches, permits, and waiting for locks |
//! | `recovery` | finishes the transactions of other proxies |
//! | `step` | sends one step of a state machine to one participant |
//! | `one_phase` | one request with a lock check |
//! | `shards` | connections, redirects, confirmation by replicas |
//! | [`policy`] | what load decides (pure) |
//! | [`state`] | what to do next, as state machines (pure); the models in `crates/models` explore them |
//! | [`protocol`] | the keys at a shard, and each step as request and answer (pure) |

mod coordinator;
mod engine;
mod failpoint;
mod group;
mod keyspace;
mod one_phase;
mod outcome;
mod recovery;
mod send;
mod shards;
mod snapshot;
mod step;
mod wait;

pub mod chain;
pub mod hold;
pub mod policy;
pub mod pop;
pub mod protocol;
pub mod single;
pub mod state;
pub mod watch;

pub use engine::{Engine, Transaction};
pub use keyspace::Keyspace;
pub use keyspace::by_slot::{Filter, SlotPage};
pub use keyspace::listing::Listing;
pub use keyspace::scan;
pub use one_phase::{Look, guarded_answer, native_replies, native_transaction};
pub use outcome::{ExecError, Executed, combine_writes};
pub use protocol::NAMED_MAX;
pub use protocol::{
    Batch, Command, Condition, KeyLock, Kind, LockMode, Locked, Malformed, Participant, ReRead, Refusal, Refused, Script, State, Terms,
    TxnId, TxnIds, Unmet, abort, commit, condition, fence, fits_script, forget, guarded, internal_keys, key_order, lock, lock_set,
    parse_participants, part, participants_text, path, prepare, reapply, runs, unlock,
};
pub use recovery::{Decision, Found, LockOwner, Overview, ParticipantView, Resolution, Scope, Stranded, TxnView};
pub use recovery::{Recovery, TORN_AGE};
pub use shards::Shards;
pub use shards::durable::{TRACE, trace};
pub use shards::target::{Attempt, Redirect};
pub use snapshot::{KEYS_PER_CONNECTION, Snapshots, is_watchable};
pub use wait::latch::Latches;
pub use wait::lock_time::{lock_owner, lock_time, with_lock_time};
pub use watch::exec_start::ExecStart;
pub use watch::queue::ContentionHint;
