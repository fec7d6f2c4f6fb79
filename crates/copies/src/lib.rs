//! Commands that compute over keys of several participants: RENAME, SINTERSTORE, ZUNION, BITOP, the users' scripts … They come alone, or in
//! a transaction that has one of them among its commands (protocol §8).
//!
//! No server has all the keys, so one of them gets copies of the others. Existing mechanisms make that atomic and isolated:
//!
//! - **A read-only computation** takes its copies as one snapshot ([`weft_txn::Snapshots::try_read`]) and computes on them.
//! - **A computation that writes** first [holds](weft_txn::hold) all its keys. Then it fetches the copies and computes. It applies the result
//!   as a transaction under these locks. So the copies are the keys' values at the transaction's place in the order. A WATCH of the keys
//!   would not do: XREADGROUP, XACK, XCLAIM, XAUTOCLAIM, XGROUP and XSETID change a stream, and no watch notices it.
//!
//! A small value is copied whole, and the copy of a large one is a `partial_copy`. `runs` repeats the computation until the partial copies
//! suffice. What goes back to either kind of key is the `effects` of the calls, as commands.
//!
//! The computation itself is one MULTI at one participant, the *compute shard*. It RESTOREs each copy under an internal name and runs the
//! commands on these names. Then it DUMPs the copies that the commands may have written, and UNLINKs all copies. Inside one MULTI no client
//! ever sees a copy, and no copy survives. Since the server itself computes, replies, errors and encodings are its own. Internal names in a
//! reply are replaced by the client's names.
//!
//! `written` tells which keys go back, by what the commands have done. `trial` has their servers try these values before the decision.
//! `as_sent` tells which plain commands of a transaction with scripts need no copies, and `replay` gives subscribers the events of the others.
//!
//! `compute_shard` builds that MULTI and reads its result. It also handles a server with full memory, which accepts the commands but no
//! MULTI. The [sandbox](weft_scripts::sandbox) shows a script the clients' names of the keys, and confines the script to them. [`Search`] finds out what to
//! fetch of which keys.
//!
//! `sort` works differently: SORT with patterns has keys that the request does not name, and no server of a cluster computes it. Inside a
//! transaction, `steps` turns it into commands that a server can carry out.
//!
//! # What it costs
//!
//! Each copy travels to the proxy and to the compute shard, and a written one travels back; `compute_bytes_max` bounds that. A computation
//! that writes takes five round trips, a read-only one three. A partial copy that lacks something adds a fetch, and perhaps a run.

mod as_sent;
mod budget;
mod call;
mod command;
mod computations;
mod compute;
mod computed;
mod copy;
mod effects;
mod group;
mod heard;
pub mod notes;
mod partial_copy;
mod profile;
mod replay;
pub mod room;
mod round;
mod runs;
mod sandboxed;
mod search;
mod sent;
mod sort;
mod steps;
mod worked;

pub use self::command::{CrossShardCommand, ScriptOnCopies};
pub use self::computations::Computations;
pub use self::group::share_keys;
pub use self::profile::Profile;
pub use self::search::{Lacking, Mode, Search};
