//! weft: a Redis proxy whose MULTI/EXEC is atomic and isolated across shards.
//!
//! These modules are the inside of the program. They are public only for its own tests and benches, and are no interface for other
//! programs.
//!
//! # Layers
//!
//! No module imports from a row above its own; `tests/tidy.rs` checks that. *Pure* means without clock, socket or thread.
//!
//! | layer | modules | |
//! |---|---|---|
//! | operator's commands | [`cli`], [`dev`], [`ops::reshard`], [`ops::migrate`], [`ops::backup`] | the command line, and what it starts |
//! | | `ops::fleet`, `ops::copier`, `ops::job` | changing the layout; copying keys that change; progress and retries |
//! | process | [`server`], [`telemetry`] | threads, listeners, signals; logging |
//! | | [`doctor`] | what is wrong with the shards |
//! | client side | [`session`] | one task for each client: order of replies, MULTI, commands that weft answers itself |
//! | all clients | [`clients`] | what the sessions of all workers share: registry, users, memory budget, wait queues, scripts, slow log |
//! | advice | [`advise`] (pure) | what sharding will cost some traffic, and which groups of keys cure that |
//! | transactions | [`txn`] | the commit protocol: state machines (pure), scripts, locks, recovery |
//! | Redis side | [`upstream`] | shared and leased connections of a worker |
//! | routing | [`route`] (pure) | from keys to participants; merging the replies of several shards |
//! | users | [`acl`] (pure) | the rules of users, and what they allow |
//! | shards | [`topology`] | which shard has which slot, learnt from a cluster or configured |
//! | commands | [`command`] (pure) | one table, a row for each command |
//! | ground | [`resp`], [`slot`], [`affinity`], [`node_addr`], [`glob`] (pure) | bytes, hash slots, groups of keys, addresses, patterns |
//! | | [`ring`], [`dump`] (pure) | where twemproxy puts keys; the values in DUMPs |
//! | | [`transport`] | resolves names, and opens connections to the shards |
//! | | [`config`], [`metrics`], [`ways`], [`tls`] | settings; counters; switches of optimizations; certificates |
//! | | [`threshold`] | when a server counts as slow |
//!
//! # The life of a request
//!
//! 1. A worker's listener accepts the client. Its `session` reads into the worker's buffer, and [`resp::RequestDecoder`] cuts out a
//!    [`resp::Request`].
//! 2. [`command::lookup`] finds its row. `session::dispatch` chooses its path by the row.
//! 3. [`route::route`] finds its keys and the participant that they share.
//! 4. `session::forward` puts it on the shared connection to the shard, after the lock check that it needs, and notes it in the window.
//! 5. [`upstream::SharedConn`] writes the buffered requests of all sessions of the worker, and hands each reply frame to its window.
//! 6. `session::window` puts the replies in order. A request that met a lock is sent again when the lock is gone.
//! 7. A request that has to wait (EXEC, keys of several participants, scripts) runs alone: `session::run_exclusive` calls [`txn::Engine`].
//! 8. The session's task writes complete replies to the client.
//!
//! # Words
//!
//! Where keys and connections are:
//!
//! - **Session**: client side; **upstream**: Redis side. **Node**: one server. **Shard**: a primary with its replicas. **Slot**: one of the
//!   16384 parts of the keyspace.
//! - **Participant**: the scope in which Redis itself runs several keys atomically, a slot of a cluster or a database of a static shard.
//!   **Place**: a participant and the shard that has it now.
//! - **Layout**: which static shard has which keys, as the shards store it. **Switch**: the moment at which slots get another shard.
//! - **Standby**: the side of a migration that gets copies. **Mover**: the attempt that may copy and switch. **Cut**: the instant of a backup.
//! - **Tenure**: the time in which one server is the primary of a static shard.
//! - **Shared** connections carry the requests of all sessions. **Leased** ones belong to one transaction or computation for a while.
//!
//! Requests and replies:
//!
//! - **Frame**: one whole request or reply as bytes. **Queue**: the commands after MULTI. **Batch**: the part of a queue for one
//!   participant.
//! - **Window**: a session's requests in flight, from which replies leave in the order of the requests.
//! - **Rescue**: turning an error into the reply that tells the client what happened.
//!
//! Transactions:
//!
//! - **Lock**: of a transaction on a key, stored in Redis, durable. **Lease**: the time after which others need not wait for a lock, but
//!   resolve its owner.
//! - **Gate**: one key for each participant, which exists while any transaction has a lock there.
//! - **Latch**: a lock on a key in this process's memory. It queues the process's own transactions before they ask a shard.
//! - **Record**: a participant's state of a transaction. **Tombstone**: the record of an aborted transaction, which refuses a late prepare.
//! - **Coordinator**: the task that runs a transaction. **Resolver**: the task that finishes another one's transaction. **Sweeper**: the
//!   background task that finds left records by age, and resolves or deletes them.
//! - **Prepare**, **commit**, **abort**, **fence**, **resolve**, **forget**: the steps; [`txn`] defines them. A fence leaves a tombstone
//!   where it finds no record, so that a late prepare fails.
//! - **One-phase**: without these steps, because one participant has all keys.
//! - **In doubt**: the outcome is not known yet. **Torn**: applied at some participants, while another has lost its part for good.
//!
//! # Where is what?
//!
//! | question | place |
//! |---|---|
//! | how is a command handled? | `command/columns.rs`, then `session/dispatch.rs` |
//! | how does it reach its shard, with which lock check? | `txn/protocol/path.rs` |
//! | why is a transaction atomic? | [`txn`], the header |
//! | what happens when a primary dies? | `txn/shards/durable.rs` |
//! | what happens when a primary is cut off from its replica? | `txn/shards/semi_sync.rs`, `topology/replication/evidence.rs` |
//! | what keeps an ill shard from holding up the others? | `upstream/conn/breaker.rs`, `txn/shards/health.rs` |
//! | what ends an overload? | [`upstream::overload`] |
//! | what happens when a static shard has another server? | `topology/standalone/primaries.rs` |
//! | which sentinels are believed? | `topology/standalone/sentinels.rs` |
//! | which nodes are those of the cluster, and where are they? | `topology/cluster/census.rs`, `topology/cluster.rs` |
//! | what does a shard keep when slots move? | `topology/slot_map/numbering.rs`, `session/all_shards/cursor.rs` |
//! | how are static shards added while clients work? | `ops/reshard/step.rs` |
//! | how do all proxies change over at once? | `ops/fleet/switch.rs`, `topology/layout/follower.rs`, `session/barrier.rs` |
//! | what keeps a copy of a shard from the live servers? | `topology/layout/register/copies.rs`, `topology/layout/register/inquest.rs` |
//! | why is a backup one instant? | `ops/backup/cut.rs`, `ops/backup/pending.rs` |
//! | when does a replica answer a read? | `session/forward/replica_reads.rs`, `upstream/replicas.rs` |
//! | what keeps writes from a server that the keys have left? | `topology/layout/register.rs`; while it loads, `upstream/conn/screen.rs` |
//! | what happens when a proxy dies? | `txn/recovery/resolve.rs`, `txn/recovery/sweeper.rs`, `txn/state/resolver.rs` |
//! | what do operators see? | `txn/recovery/overview.rs`, `session/operator.rs`, `server/admin/console.rs` |
//! | why does FLUSHDB never delete only part of a transaction? | `txn/keyspace/flush.rs` |
//! | in which way does a participant prepare and commit? | `txn/step.rs`, and after WATCH `txn/plan.rs`; what load decides, `txn/policy.rs` |
//! | what if idle watches use up the connections? | `txn/watch/parking.rs` |
//! | when does a read in a cluster need no lock check? | `upstream/pipeline/free_slots.rs`, `upstream/pipeline/shared/tracked.rs` |
//! | which requests of a connection may pass which? | `session/order.rs`, `session/schedule/plan.rs` |
//! | how does a client's script check its locks? | `txn/chain.rs` |
//! | what wakes a blocked client? | `session/wake.rs`; after writes of other proxies, `session/blocking/alarm.rs` |
//! | how do writes reach a cluster's node? | `txn/protocol/runs.rs`; while their slot moves, `txn/one_phase/migrating.rs` |
//! | what works while a shard's memory is full? | `txn/one_phase/full.rs` |
//! | what if a shard closes connections for their large replies? | `upstream/overflow.rs` |
//! | which keys are kept on one shard? | [`affinity`] |
//! | how does a script find keys of other shards? | `txn/compute/sandbox.rs`, `txn/compute/sandbox/lua/copies.lua` |
//! | why can a script run again? | `txn/compute/search.rs`, `txn/compute/sandbox/meter.rs`, `txn/compute/sandbox/lua/chance.lua` |
//! | what keeps a script to its keys? | `session/script.rs`, `txn/compute/sandbox.rs`, `txn/compute/sandbox/lua/declared.lua` |
//! | how does a function run where scripts are sandboxed? | `txn/compute/sandbox/source.rs`, `txn/compute/sandbox/lua/function.lua` |
//! | what runs at the shards? | `txn/protocol/lua/`, put together by `txn/protocol/script.rs` |
//! | which keys are weft's own? | [`txn::internal_keys`] |
//! | how are replies of several shards merged? | `route/merge.rs`, `session/split.rs` |
//! | why can no client's text shift the replies on a connection? | `upstream/delimiter.rs` |
//! | where does an error text come from? | [`resp::error_reply`], chosen in `session/rescue.rs` |
//! | what becomes of the requests of a client that has closed? | `session/task/ending.rs`; at a stop, `server/worker/drain.rs` |
//! | which worker serves a client? | `session/placement.rs` |
//! | what is the default of a setting? | [`config`] |
//! | which settings change while weft runs? | `config/running.rs` |
//! | how much memory may clients take? | `clients/budget.rs`, `session/weight.rs`, [`config::LimitsConfig`] |
//! | how are the subscribers of all proxies counted? | `upstream/feed/subscriber/topic.rs`, `session/pubsub/questions.rs` |
//! | which clients are told that a key has changed? | `session/tracking.rs` |
//! | what may a client do? | [`acl`], `session/permission.rs`; in scripts `txn/compute/sandbox/lua/rights.lua` |
//! | which clients see the commands of others? | `session/monitor.rs` |
//! | what is counted? | [`metrics`] |
//! | how does a new weft take over from the old one? | `server/hand_over.rs`, `server/sockets.rs` |
//! | how is a client behind a load balancer known? | `server/proxy_header.rs` |
//! | where does TLS begin? | `server/handshake.rs` for clients, [`transport`] for the shards |

pub mod acl;
pub mod advise;
pub mod affinity;
pub mod cli;
pub mod clients;
pub mod command;
pub mod config;
pub mod dev;
pub mod doctor;
pub mod dump;
pub mod glob;
pub mod metrics;
pub mod node_addr;
pub mod ops;
pub mod resp;
pub mod ring;
pub mod route;
pub mod server;
pub mod session;
pub mod slot;
pub mod telemetry;
pub mod threshold;
pub mod tls;
pub mod topology;
pub mod transport;
pub mod txn;
pub mod upstream;
pub mod ways;
