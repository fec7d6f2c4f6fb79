//! Transactions over several participants: the commit protocol.
//!
//! # Guarantee
//!
//! - A transaction is applied at all its participants or at none, whichever process dies and whenever.
//! - No client sees a part of a transaction.
//! - What the client is told is what happened.
//!
//! A *participant* is the unit inside which Redis itself runs several keys atomically: a slot of a cluster, or a database of a static shard
//! ([`Participant`]). Redis's own semantics hold inside a transaction: a command that fails yields its error and undoes nothing.
//!
//! # Not guaranteed
//!
//! - Anything to clients that bypass the proxies.
//! - Writes that Redis acknowledged and then lost (failover, eviction, restart without persistence). Two things narrow this. A transaction
//!   waits for the replicas that are in step (`durable.rs`). A recent part that is lost all the same is applied again or listed
//!   (`repair.rs`).
//! - Replies longer than a record keeps, when the answer to commit is lost.
//!
//! # How
//!
//! Each participant keeps a *record* of the transaction, a string beside the data ([`internal_keys`]):
//!
//! ```text
//! absent ──prepare──▶ prepared ──commit──▶ committed ──forget──▶ gone
//!    │                    └──────abort────▶ gone
//!    └─────fence────▶ aborted, a tombstone
//! ```
//!
//! **A transaction is committed if and only if every participant has been prepared.** There is no decision record: the records together are
//! the decision. Every proxy can read the decision off the records, so every proxy can finish what a dead one began.
//!
//! A transaction takes two round trips. *Prepare* goes to all participants and carries the locks and the commands. *Commit* goes to all,
//! runs the commands, answers the replies and unlocks. More than 64 participants need a third round trip between the two (`anchor`).
//! A transaction with a single participant takes one round trip and no record ([`guarded`]).
//!
//! The price is care about absence. A missing record means *never prepared* only where no prepare can still arrive and no record was ever
//! deleted. Therefore:
//!
//! - A fence leaves a tombstone where it finds nothing.
//! - Records have no TTL.
//! - A prepare is repeated only after the participant has answered it. A shard refuses it five minutes after the start of the transaction.
//! - Evidence of absence is not believed after ten minutes, long before records are deleted by age ([`forget::Age`]).
//!
//! Each lock carries a lease. A transaction that meets a lock waits while the lease lasts, and resolves the lock's owner afterwards. Safety
//! never depends on clocks that agree to better than minutes.
//!
//! # When something fails
//!
//! | what | then |
//! |---|---|
//! | prepare is refused: lock, condition, broken watch, full memory where it matters | a definite no: abort the prepared, answer at once |
//! | prepare or its answer is lost | fence there; the fence's answer is the vote |
//! | a tombstone is found | abort the prepared ones, tell the client when all have answered: one may be committed |
//! | commit is refused or lost | send it until it is answered; a committed record answers the kept replies |
//! | the proxy dies | its locks outlive it; a proxy that meets one resolves: fence all, then commit all or abort all |
//! | a participant lost its record after the decision | the coordinator applies its part again ([`reapply`]), with exceptions (below) |
//! | all participants lost it | the client is told that it was aborted |
//! | too few replicas confirm a vote in time, if configured | the vote counts, and the client is told `TXNUNCONFIRMED` (`durable.rs`) |
//! | a lock is left without its record | a transaction that meets it after its lease deletes it ([`unlock`]); so does the sweeper |
//! | a record has an unknown format | nothing is fenced or aborted; its locks stay for a version that knows the format |
//! | the client's patience ends | `TXNPENDING` if decided, `TXNUNKNOWN` if not; the coordinator goes on |
//!
//! A part is noted as torn instead if it rests on values that were read, and would replace a key. So is one whose commit went unanswered,
//! when no failover or restart explains the loss: it might have been applied already.
//!
//! # Where is what
//!
//! Each module uses only those below it; `tests/tidy.rs` checks that.
//!
//! | module | job |
//! |---|---|
//! | `engine` | owns the parts, and sends each transaction to one of them |
//! | `keyspace` | commands about all keys |
//! | `exec` | EXEC after WATCH, or on a key that expires soon |
//! | `snapshot`, [`hold`] | reads over participants; locks ahead of a transaction |
//! | [`watch`] | WATCH, until EXEC |
//! | `group` | transactions that wait together and commit as one |
//! | `coordinator`, `single`, [`chain`] | the attempts of a transaction over several participants; commands of one; a client's scripts at one |
//! | `wait` | latches, permits, and waiting for locks |
//! | `recovery` | finishes the transactions of other proxies |
//! | `step` | sends one step of a state machine to one participant |
//! | `watching`, `one_phase` | one request under a watch; one with a lock check |
//! | `shards` | connections, redirects, confirmation by replicas |
//! | `plan`, [`policy`] | choose the ways; what load decides (pure) |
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
mod single;
mod snapshot;
mod step;
mod wait;

pub mod chain;
pub mod hold;
pub mod policy;
pub mod protocol;
pub mod state;
pub mod watch;

pub use engine::Engine;
pub use keyspace::Keyspace;
pub use keyspace::listing::Listing;
pub use one_phase::{Look, guarded_answer, native_replies, native_transaction};
pub use outcome::{ExecError, Executed, combine_writes};
pub use protocol::NAMED_MAX;
pub use protocol::{
    Batch, Command, Condition, KeyLock, Kind, LockMode, Locked, Malformed, Participant, ReRead, Refusal, Refused, Script, State, Terms,
    TxnId, TxnIds, Unmet, abort, commit, condition, fence, fits_script, forget, gate, guarded, internal_keys, key_order, lock,
    parse_participants, part, participants_text, path, prepare, reapply, runs, unlock,
};
pub use recovery::{Decision, Found, LockOwner, Overview, ParticipantView, Resolution, Scope, Stranded, TxnView};
pub use recovery::{Recovery, TORN_AGE};
pub use shards::Shards;
pub use shards::durable::{TRACE, trace};
pub use shards::ground::sizes;
pub use shards::target::{Attempt, Redirect};
pub use snapshot::{KEYS_PER_CONNECTION, Snapshots, is_watchable};
pub use wait::latch::Latches;
pub use wait::lock_time::{lock_time, with_lock_time};
pub use watch::exec_start::ExecStart;
pub use watch::queue::ContentionHint;
