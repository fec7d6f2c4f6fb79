//! What a call costs the servers, by the project's recorded benchmarks, which are built in.
//!
//! Each call is priced as the measured operation that takes the same way through weft, scaled by its participants, keys and commands. The
//! numbers in this file only describe those operations. All times are on the scale of `sidecars.json`. The other tables may come from
//! other machines, so they give only ratios.

use std::ops::{Add, AddAssign, Mul};
use std::sync::LazyLock;

use serde_json::Value;
use weft_shards::topology::Mode;

use crate::call::{Call, Kind};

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
}

/// The measurements for one kind of shards.
pub(super) struct Costs {
    mode: Mode,
    read: Plain,
    write: Plain,
    transfer: Measured,
    script: Measured,
    /// The EXEC of a transfer after WATCH.
    watched_exec: Cpu,
    /// What part of that remains at one participant.
    local_watch_share: f64,
    /// What a script at one participant takes beyond a SET, for its start and its guard.
    script_guard: f64,
    /// For each command that a script calls.
    script_command: f64,
    /// To lock one more key, and to store its command.
    staged_key: f64,
}

/// GET and MGET, or SET and MSET.
struct Plain {
    one: Measured,
    pipelined: Measured,
    many: Measured,
    split: Measured,
}

#[derive(Clone, Copy)]
struct Measured {
    /// On one server, without weft.
    direct: f64,
    sharded: Cpu,
}

impl Costs {
    /// `None` if a table lacks a row.
    pub(super) fn of(mode: Mode) -> Option<&'static Self> {
        static ALL: LazyLock<[Option<Costs>; 2]> = LazyLock::new(|| [Mode::Static, Mode::Cluster].map(Costs::read));
        ALL.iter().flatten().find(|costs| costs.mode == mode)
    }

    /// On one server, without weft.
    pub(super) fn direct(&self, call: &Call) -> f64 {
        let plain = self.plain(call);
        let first = if call.pipeline_position == 0 { plain.one } else { plain.pipelined };
        first.direct + self.further_work(call)
    }

    pub(super) fn sharded(&self, call: &Call, span: &Span) -> Cpu {
        let asking_each = self.read.one.sharded * span.shards;
        match call.kind {
            Kind::Local if !call.is_watched => Cpu::default(),
            Kind::Everywhere | Kind::Watch => asking_each,
            // weft looks at the keys before it waits, and again when it is woken.
            Kind::Blocking if span.participants > 1.0 => asking_each * 2.0 + self.transfer.sharded * (span.participants / PAIR),
            Kind::Blocking => asking_each * 2.0 + self.write.one.sharded,
            _ if span.participants > 1.0 || span.leaves_groups => self.crossing(call, span),
            _ => self.local(call, span),
        }
    }

    fn local(&self, call: &Call, span: &Span) -> Cpu {
        let plain = self.plain(call);
        let first = if call.is_watched {
            self.watched_exec * self.local_watch_share
        } else {
            // A pipeline pays a round trip for its first call at each shard.
            let chance_of_first = (1.0 - 1.0 / span.all_shards).powi(call.pipeline_position.into());
            plain.one.sharded * chance_of_first + plain.pipelined.sharded * (1.0 - chance_of_first)
        };
        let mut work = self.further_work(call) + self.script_guard * call.scripts as f64;
        if call.has_undeclared_keys() && span.all_shards > 1.0 {
            // The sandbox checks each command, and reads a key twice before it is written.
            let written = call.keys.iter().filter(|key| key.is_written).count();
            work += self.script_command * (call.script_commands + 2 * written) as f64;
        }
        first + Cpu::both(work)
    }

    fn crossing(&self, call: &Call, span: &Span) -> Cpu {
        let keys = call.key_count as f64;
        let plain = self.plain(call);
        if call.kind == Kind::Computed && !span.is_split {
            // Participants and copied keys are taken to share a tier's cost equally. A key that is not used is only locked.
            let unused = call.keys.iter().filter(|key| !key.is_used).count() as f64;
            let Cpu { sidecars, tier } = self.script.sharded;
            let work = tier * f64::midpoint(span.participants, keys - unused) / PAIR + self.staged_key * unused + self.further_work(call);
            return Cpu { sidecars: work + (sidecars - tier).max(0.0) * span.participants / PAIR, tier: work };
        }
        let staged = Cpu::both(self.staged_key * (keys.max(call.commands as f64) - span.participants).max(0.0));
        if call.is_watched {
            return self.watched_exec * (span.participants / PAIR) + staged;
        }
        let alone = if call.is_transaction && call.kind > Kind::Read {
            self.transfer.sharded * (span.participants / PAIR) + staged
        } else if call.kind > Kind::Read && self.mode == Mode::Cluster && !span.is_split {
            plain.many.sharded * (span.participants / MANY_KEYS) + staged
        } else {
            // A tier shares its round trips, so its cost is that of the keys. What sidecars pay beyond that is for each shard.
            let Cpu { sidecars, tier } = if span.is_split { plain.split.sharded } else { plain.many.sharded };
            let of_keys = tier * keys / MANY_KEYS;
            Cpu { sidecars: of_keys + (sidecars - tier).max(0.0) * span.shards / f64::from(MEASURED_SHARDS), tier: of_keys }
        };
        // A sidecar batches a pipeline as a tier does its clients.
        if call.pipeline_position == 0 { alone } else { Cpu::both(alone.tier) }
    }

    /// What any server does for `call` beyond one command of one key.
    fn further_work(&self, call: &Call) -> f64 {
        let plain = self.plain(call);
        let key = (plain.many.direct - plain.one.direct).max(0.0) / (MANY_KEYS - 1.0);
        plain.pipelined.direct * call.commands.saturating_sub(1) as f64
            + key * call.key_count.saturating_sub(call.commands) as f64
            + self.script_command * call.script_commands as f64
    }

    fn plain(&self, call: &Call) -> &Plain {
        if call.kind > Kind::Read { &self.write } else { &self.read }
    }

    fn read(mode: Mode) -> Option<Self> {
        let sidecars: Value = serde_json::from_str(include_str!("../../../benches/results/sidecars.json")).ok()?;
        let proxies: Value = serde_json::from_str(include_str!("../../../benches/results/latest.json")).ok()?;
        let counts: Value = serde_json::from_str(include_str!("../../../benches/results/cost.json")).ok()?;
        let shards = if mode == Mode::Cluster { "cluster" } else { "static" };

        let time = |work: &str, shards: &str, target: &str, has_many: bool| {
            let mut rows = sidecars["rows"].as_array()?.iter().filter(|row| row["work"] == work && row["is_distant"] == false);
            let row =
                rows.find(|row| row["shards"] == shards && row["target"] == target && (row["proxies"].as_u64() > Some(1)) == has_many);
            row?["shard_cpu_us"].as_f64()
        };
        let measured = |work: &str| {
            let sharded = Cpu { sidecars: time(work, shards, WEFT, true)?, tier: time(work, shards, WEFT, false)? };
            Some(Measured { direct: time(work, "server", DIRECT, false)?, sharded })
        };
        let at_depth = |work: &str, target: &str, depth: u8| {
            let workload = format!("{work}-p{depth}");
            let cell = proxies["cells"].as_array()?.iter().find(|cell| cell["workload"] == workload && cell["target"] == target)?;
            cell["figures"]["shard_cpu_us_per_operation"]["median"].as_f64()
        };
        let plain = |work: &str| {
            let one = measured(work)?;
            let ratio = |target| Some(at_depth(work, target, 16)? / at_depth(work, target, 1)?);
            let pipelined = Measured { direct: one.direct * ratio(DIRECT)?, sharded: Cpu::both(one.sharded.tier * ratio(WEFT)?) };
            Some(Plain { one, pipelined, many: measured(&format!("m{work}"))?, split: measured(&format!("m{work}-split"))? })
        };
        let instructions = |work: &str, shards: &str| {
            counts["shards"].as_array()?.iter().find(|row| row["name"] == format!("{work}, {shards}"))?["instructions"].as_f64()
        };

        let instruction = time("script", "static", WEFT, false)? / instructions("script", "static")?;
        Some(Self {
            mode,
            read: plain("get")?,
            write: plain("set")?,
            transfer: measured("transfer")?,
            script: measured("script")?,
            // The measured loop also watches and reads at both shards.
            watched_exec: measured("watch")?.sharded + measured("get")?.sharded * (-2.0 * PAIR),
            local_watch_share: instructions("WATCH loop on one server", "static")? / instructions("WATCH loop", "static")?,
            script_guard: (instructions("limit", shards)? - instructions("SET", shards)?).max(0.0) * instruction,
            script_command: (instructions("job", "static")? - instructions("limit", "static")?) / JOB_COMMANDS * instruction,
            staged_key: time("mset", "static", WEFT, false)? / MANY_KEYS,
        })
    }
}

impl Cpu {
    fn both(time: f64) -> Self {
        Self { sidecars: time, tier: time }
    }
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

const DIRECT: &str = "direct";
const WEFT: &str = "weft-strict";

pub(super) const MEASURED_SHARDS: u16 = 3;
/// The keys of a measured transfer, and its participants.
const PAIR: f64 = 2.0;
/// The keys of the measured MGET and MSET.
const MANY_KEYS: f64 = 10.0;
/// How many more commands the script `job` calls than `limit`, on average.
const JOB_COMMANDS: f64 = 4.5;
