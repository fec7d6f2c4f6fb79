//! What a call costs the servers, by the instruction counts that `make cost` has recorded.
//!
//! Each call is priced as the counted operation that takes the same way through weft, scaled by its participants, keys and commands. The
//! counts leave out the kernel, so each round trip adds [`ROUND_TRIP`]. Calls that reach a shard together share their round trips and some
//! of their instructions. A sidecar batches only the calls of one pipeline, while a tier also batches those of different clients.

mod counts;

use std::ops::{Add, AddAssign, Mul};

use weft_routing::slot_map::Mode;

use crate::call::{Burst, Call, Kind};

/// The shards' CPU time in µs, or a multiple of one server's.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub(super) struct Cpu {
    /// Through many wefts with few clients each.
    pub(super) sidecars: f64,
    /// Through one busy weft, which batches.
    pub(super) tier: f64,
}

/// How the keys of a call lie.
pub(super) struct Span {
    /// Of the keys that it uses atomically.
    pub(super) participants: f64,
    pub(super) shards: f64,
    pub(super) all_shards: f64,
    /// Whether a script uses a key outside the groups of its declared ones. It then runs again, on copies.
    pub(super) leaves_groups: bool,
    pub(super) is_split: bool,
    /// Whether `pipeline_order` is `none`.
    pub(super) is_unordered: bool,
}

/// The prices for one kind of shards. Private methods count in instructions.
pub(super) struct Costs {
    mode: Mode,
}

/// The instructions of an operation that is sent alone, and of one in a full batch.
#[derive(Clone, Copy)]
struct Price {
    alone: f64,
    batched: f64,
}

/// The counted operation of one key that a call is most like.
#[derive(Clone, Copy)]
enum Operation {
    Get,
    Set,
    /// A MULTI of two commands.
    Count,
    /// A script that calls one command.
    Limit,
}

/// How the calls of a burst keep their order.
#[derive(Clone, Copy, PartialEq)]
enum Order {
    /// The burst is sent in so many parts, each after the replies to the one before.
    Steps(f64),
    /// The burst locks all its keys, runs at all shards at once, and releases them.
    Locks,
}

impl Costs {
    pub(super) fn of(mode: Mode) -> Self {
        Self { mode }
    }

    /// The time of `call` on one server without weft, in µs.
    pub(super) fn direct(&self, call: &Call) -> f64 {
        let batch = f64::from(call.burst.calls.max(1));
        (Operation::of(call).direct().at(batch) + ROUND_TRIP / batch + further_work(call)) * INSTRUCTION_MICROS
    }

    /// The time of `call` at all shards together.
    pub(super) fn sharded(&self, call: &Call, span: &Span) -> Cpu {
        Cpu { sidecars: self.through_weft(call, span, 1.0), tier: self.through_weft(call, span, TIER_BATCH) } * INSTRUCTION_MICROS
    }

    /// `clients` is the number of clients whose requests share a round trip.
    fn through_weft(&self, call: &Call, span: &Span, clients: f64) -> f64 {
        let asking_each = self.plain(Operation::Get, clients) * span.shards;
        match call.kind {
            Kind::Local if !call.is_watched => 0.0,
            Kind::Everywhere | Kind::Watch => asking_each,
            Kind::Blocking if span.participants > 1.0 => self.looking(call, asking_each) + self.commit(span, clients),
            Kind::Blocking => self.looking(call, asking_each) + self.plain(Operation::Set, clients),
            _ if span.participants > 1.0 || span.leaves_groups => self.crossing(call, span, clients) + self.messages(call, span, clients),
            _ => self.local(call, span, clients) + self.messages(call, span, clients),
        }
    }

    /// What a blocking `call` spends before it takes an element. Each look asks every shard, with one command for each key.
    fn looking(&self, call: &Call, asking_each: f64) -> f64 {
        BLOCKING_LOOKS * (asking_each + self.price(Operation::Get).batched * call.key_count as f64)
    }

    fn local(&self, call: &Call, span: &Span, clients: f64) -> f64 {
        let operation = Operation::of(call);
        let work = further_work(call) + self.sandbox(call, span);
        if call.is_watched {
            // Only on static shards do the keys of the counted loop share a participant.
            return work + Self::of(Mode::Static).watched_exec(&counts::WATCH_LOOP_ON_ONE_SERVER) + ROUND_TRIP;
        }
        let Burst { calls, reads, .. } = call.burst;
        match Order::of(call, span) {
            Order::Steps(steps) => {
                // Reads and writes travel on different connections, so they share no round trip.
                let alike = if call.kind == Kind::Read { reads } else { calls - reads };
                work + self.plain(operation, span.batch(f64::from(alike) / steps).max(clients))
            }
            Order::Locks => {
                let batch = span.batch(calls.into());
                work + self.locked(operation, reads == calls).at(batch.max(clients)) + LOCKED_ROUND_TRIPS * ROUND_TRIP / batch.max(clients)
            }
        }
    }

    fn crossing(&self, call: &Call, span: &Span, clients: f64) -> f64 {
        let keys = call.key_count as f64;
        let batch = span.batch(call.burst.atomic_calls.into()).max(clients);
        if span.is_split {
            // Each part checks the locks of its keys, as a SET does.
            let further_parts = self.price(Operation::Set).batched * (span.participants - span.shards).max(0.0);
            return self.plain(Operation::Set, batch) * span.shards + further_parts + further_work(call);
        }
        if call.kind == Kind::Computed {
            // Participants and copied keys are taken to share the count equally. A key that is not used is only locked.
            let unused = call.keys.iter().filter(|key| !key.is_used).count() as f64;
            let copying = self.count(&counts::SCRIPT) * f64::midpoint(span.participants, keys - unused) / PAIR;
            return copying + staged_key() * unused + further_work(call) + COPIES_ROUND_TRIPS * ROUND_TRIP * span.shards / clients;
        }
        let two_round_trips = 2.0 * ROUND_TRIP * span.shards;
        let staged = staged_key() * (keys.max(call.commands as f64) - span.participants).max(0.0);
        if call.is_watched {
            self.watched_exec(&counts::WATCH_LOOP) * span.participants / PAIR + staged + two_round_trips
        } else if call.kind > Kind::Read {
            self.commit(span, batch) + staged
        } else {
            // Shards and keys are taken to share the count of a snapshot equally.
            self.count(&counts::MGET_OF_TEN) * f64::midpoint(span.shards / PAIR, keys / MANY_KEYS) + two_round_trips / batch
        }
    }

    /// An operation that takes no locks, with its share of a round trip.
    fn plain(&self, operation: Operation, batch: f64) -> f64 {
        self.price(operation).at(batch) + ROUND_TRIP / batch
    }

    /// A two-phase commit of one key at each participant.
    fn commit(&self, span: &Span, batch: f64) -> f64 {
        let transfer = Price { alone: self.count(&counts::TRANSFER), batched: self.count(&counts::TRANSFER_PIPELINED) };
        transfer.at(batch) * span.participants / PAIR + 2.0 * ROUND_TRIP * span.shards / batch
    }

    /// The EXEC of a counted loop, which also watches and reads two keys.
    fn watched_exec(&self, whole_loop: &[u32]) -> f64 {
        self.count(whole_loop) - 2.0 * PAIR * self.count(&counts::GET)
    }

    /// What the sandbox adds to the scripts of `call`. Setting it up and logging the written keys are taken to cost the same in `job`.
    fn sandbox(&self, call: &Call, span: &Span) -> f64 {
        if !needs_sandbox(call, span) {
            return 0.0;
        }
        let written = call.keys.iter().filter(|key| key.is_written).count() as f64;
        let of_job = self.count(&counts::JOB_SANDBOXED) - self.count(&counts::JOB);
        of_job * f64::midpoint(call.scripts as f64, written / JOB_KEYS)
    }

    /// A script or a transaction stores its messages at its shard. weft fetches them, and publishes them at the shard of all messages.
    fn messages(&self, call: &Call, span: &Span, clients: f64) -> f64 {
        if call.messages == 0 || span.all_shards == 1.0 {
            return 0.0;
        }
        (2.0 * script_command() + self.count(&counts::SET)) * call.messages as f64 + ROUND_TRIP / clients
    }

    fn price(&self, operation: Operation) -> Price {
        let price = |alone: &[u32], batched: &[u32]| Price { alone: self.count(alone), batched: self.count(batched) };
        match operation {
            Operation::Get => price(&counts::GET, &counts::GET_PIPELINED_UNORDERED),
            Operation::Set => price(&counts::SET, &counts::SET_PIPELINED_UNORDERED),
            Operation::Count => price(&counts::COUNT, &counts::COUNT_PIPELINED_UNORDERED),
            Operation::Limit => price(&counts::LIMIT, &counts::LIMIT_PIPELINED_UNORDERED),
        }
    }

    /// The price of `operation` in a burst that locks its keys, or takes a snapshot if it `only_reads`.
    fn locked(&self, operation: Operation, only_reads: bool) -> Price {
        let limit = self.count(&counts::LIMIT_PIPELINED);
        let count = self.count(&counts::COUNT_PIPELINED);
        let batched = match operation {
            Operation::Get if only_reads => self.count(&counts::GET_PIPELINED),
            Operation::Get => (self.count(&counts::WEB_PIPELINED) - limit * WEB_SCRIPT_SHARE) / (1.0 - WEB_SCRIPT_SHARE),
            Operation::Set => self.count(&counts::SET_PIPELINED),
            Operation::Count => count,
            Operation::Limit => limit,
        };
        // Locking and releasing at one shard take two scripts, as one participant of a transfer does. A snapshot takes a watch instead.
        let fixed = if only_reads { self.count(&counts::MGET_OF_TEN) } else { self.count(&counts::TRANSFER) };
        let alone = self.price(operation).alone + fixed / PAIR;
        Price { alone: alone.max(batched), batched }
    }

    fn count(&self, row: &[u32]) -> f64 {
        row[usize::from(self.mode == Mode::Cluster)].into()
    }
}

impl Span {
    /// How many of so many `calls` like this one a shard gets, if it gets any.
    fn batch(&self, calls: f64) -> f64 {
        let chance = (self.shards / self.all_shards).min(1.0);
        if calls > 1.0 { calls * chance / (1.0 - (1.0 - chance).powf(calls)) } else { 1.0 }
    }
}

impl Price {
    /// The instructions of each operation in a batch of this size, whose fixed cost they share.
    fn at(self, batch: f64) -> f64 {
        let unshared = (FULL_BATCH / batch - 1.0).max(0.0) / (FULL_BATCH - 1.0);
        self.batched + (self.alone - self.batched) * unshared
    }
}

impl Operation {
    fn of(call: &Call) -> Self {
        if call.scripts > 0 {
            Self::Limit
        } else if call.is_transaction {
            Self::Count
        } else if call.kind > Kind::Read {
            Self::Set
        } else {
            Self::Get
        }
    }

    /// Its price on one server without weft.
    fn direct(self) -> Price {
        let price = |alone, batched| Price { alone: one_redis(alone), batched: one_redis(batched) };
        match self {
            Self::Get => price(counts::GET, counts::GET_PIPELINED),
            Self::Set => price(counts::SET, counts::SET_PIPELINED),
            Self::Count => price(counts::COUNT, counts::COUNT_PIPELINED),
            Self::Limit => price(counts::LIMIT, counts::LIMIT_PIPELINED),
        }
    }
}

impl Order {
    fn of(call: &Call, span: &Span) -> Self {
        if span.is_unordered || span.all_shards == 1.0 {
            return Self::Steps(1.0);
        }
        let steps = f64::from(call.burst.steps.max(1));
        // weft cannot lock keys that it does not know, so a script in the sandbox waits for its turn.
        if steps <= LOCKED_ROUND_TRIPS || needs_sandbox(call, span) { Self::Steps(steps) } else { Self::Locks }
    }
}

/// MONITOR rarely shows the text of a script, so one that uses undeclared keys is taken to have no proof, unless its arguments show
/// them.
fn needs_sandbox(call: &Call, span: &Span) -> bool {
    call.has_undeclared_keys() && !call.has_only_computed_keys() && span.all_shards > 1.0
}

/// The instructions that any server spends on `call` beyond its [`Operation`].
fn further_work(call: &Call) -> f64 {
    let (single, many) = if call.kind > Kind::Read { (Operation::Set, counts::MSET_OF_TEN) } else { (Operation::Get, counts::MGET_OF_TEN) };
    let key = (one_redis(many) - single.direct().alone) / (MANY_KEYS - 1.0);
    let counted_commands = if call.is_transaction { 2 } else { 1 };
    single.direct().batched * call.commands.saturating_sub(counted_commands) as f64
        + key * call.key_count.saturating_sub(call.commands) as f64
        + Operation::Limit.direct().batched * call.scripts.saturating_sub(1) as f64
        + script_command() * call.script_commands.saturating_sub(call.scripts) as f64
}

/// The instructions of each further command that a script calls.
fn script_command() -> f64 {
    (one_redis(counts::JOB) - one_redis(counts::LIMIT)) / JOB_COMMANDS
}

/// The instructions to lock one more key at a participant, and to store its command.
fn staged_key() -> f64 {
    let costs = Costs::of(Mode::Static);
    (costs.count(&counts::MSET_OF_TEN) - costs.count(&counts::TRANSFER)) / (MANY_KEYS - PAIR)
}

fn one_redis([_, _, count]: [u32; 3]) -> f64 {
    count.into()
}

impl Add for Cpu {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { sidecars: self.sidecars + other.sidecars, tier: self.tier + other.tier }
    }
}

impl AddAssign for Cpu {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Mul<f64> for Cpu {
    type Output = Self;

    fn mul(self, factor: f64) -> Self {
        Self { sidecars: self.sidecars * factor, tier: self.tier * factor }
    }
}

/// The time of one instruction, and the kernel's work for one round trip in instructions. Together they give the 9 µs of a GET at a busy
/// server in the benchmark of sidecars. They depend on the machine, but not on weft.
const INSTRUCTION_MICROS: f64 = 0.0003;
const ROUND_TRIP: f64 = 25_000.0;

/// How many clients of a busy tier share a round trip. In the same benchmark, this gives the time of a GET through one weft.
const TIER_BATCH: f64 = 5.0;
/// How many requests of a counted pipeline each shard gets.
const FULL_BATCH: f64 = 32.0;

/// The round trips to each shard for a burst that locks its keys.
const LOCKED_ROUND_TRIPS: f64 = 2.0;
const COPIES_ROUND_TRIPS: f64 = 4.0;
/// How often weft looks at the keys of a blocking call: before it waits, when it is woken, and for the next waiter.
const BLOCKING_LOOKS: f64 = 3.0;

pub(super) const MEASURED_SHARDS: u16 = 3;
/// The keys of a measured transfer, and its participants.
const PAIR: f64 = 2.0;
/// The keys of the measured MGET and MSET.
const MANY_KEYS: f64 = 10.0;
/// How many more commands the script `job` calls than `limit`, on average.
const JOB_COMMANDS: f64 = 4.5;
/// The keys that `job` writes.
const JOB_KEYS: f64 = 4.0;
/// The share of `limit` among the requests of `web`. The others are GETs.
const WEB_SCRIPT_SHARE: f64 = 0.1;
