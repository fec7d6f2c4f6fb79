//! The wefts of a world: their settings, their counters, and what their logs and deaths show.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use fastrand::Rng;
use weft_settings::ways::Optimization;

use super::Servers;
use crate::support::{Network, PATIENCE, Process, Setup, Weft, free_port};
use crate::swarm::finding::{Finding, Kind, catching};
use crate::swarm::herds;
use crate::swarm::world::Event::LossyFailover;
use crate::swarm::world::Feature::*;
use crate::swarm::world::{Order, World};

/// The wefts, by their index.
pub(crate) struct Proxies<'a> {
    world: &'a World,
    /// What all have in common.
    setup: Setup,
    running: Vec<Proxy>,
    /// How often the wefts that have ended took each way.
    pub(crate) ways: BTreeMap<String, u64>,
}

struct Proxy {
    weft: Weft,
    admin: SocketAddr,
    /// Its `watches_lost` when it was last asked.
    watches_lost: u64,
}

impl<'a> Proxies<'a> {
    pub(super) fn start(world: &'a World, servers: &Servers<'_>) -> Result<Self, Finding> {
        let mut this = Self { world, setup: servers.setup().within(MEMORY), running: Vec::new(), ways: BTreeMap::new() };
        this.running = (0..world.wefts()).map(|weft_index| Proxy::start(this.setup_of(weft_index))).collect::<Result<_, _>>()?;
        Ok(this)
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.running.iter().map(|proxy| proxy.weft.address()).collect()
    }

    pub(crate) fn process(&mut self, weft_index: usize) -> &mut Process {
        self.running[weft_index].weft.process()
    }

    /// Kills the weft at `weft_index` if it lives, and keeps its counters.
    pub(crate) fn kill(&mut self, weft_index: usize) {
        // The earlier release lists ways that this one lacks.
        if self.earlier_program(weft_index).is_none() {
            for (way, count) in self.running[weft_index].ways() {
                *self.ways.entry(way).or_default() += count;
            }
        }
        self.process(weft_index).kill();
    }

    /// Starts another weft at `weft_index`. With a `failpoint`, the new one will kill itself there.
    pub(crate) fn replace(&mut self, weft_index: usize, failpoint: Option<&str>) -> Result<(), Finding> {
        self.kill(weft_index);
        self.running[weft_index].check_log()?;
        let setup = failpoint.into_iter().fold(self.setup_of(weft_index), |setup, step| setup.env("WEFT_FAILPOINT", step));
        self.running[weft_index] = Proxy::start(setup)?;
        Ok(())
    }

    /// Ends all wefts, and starts one that deletes records at once.
    pub(super) fn replace_by_sweeper(&mut self) -> Result<(), Finding> {
        (0..self.running.len()).for_each(|weft_index| self.kill(weft_index));
        self.running.iter_mut().try_for_each(Proxy::check_log)?;
        let ages = ["interval_ms", "prepared_age_ms", "committed_age_ms", "aborted_age_ms"];
        self.running = vec![Proxy::start(ages.iter().fold(self.setup.clone(), |setup, key| setup.set(&format!("sweep.{key}"), 100)))?];
        Ok(())
    }

    /// Checks that each weft lives, and has logged no failure.
    pub(crate) fn check(&mut self) -> Result<(), Finding> {
        self.running.iter_mut().try_for_each(Proxy::check_log)?;
        match self.running.iter_mut().find_map(|proxy| proxy.weft.process().exit_status()) {
            Some(status) => Err(Finding::new(Kind::Ended, status.to_string(), "")),
            None => Ok(()),
        }
    }

    /// For each weft, whether it has lost a watch since the last call.
    pub(crate) fn have_lost_watches(&mut self) -> Vec<bool> {
        let has_lost = |proxy: &mut Proxy| {
            let now = super::info(proxy.weft.address(), "weft", "watches_lost").parse().expect("weft counts lost watches");
            std::mem::replace(&mut proxy.watches_lost, now) != now
        };
        self.running.iter_mut().map(has_lost).collect()
    }

    /// Whether each weft says of each shard that it is not unprotected.
    pub(crate) fn protect_all_shards(&mut self) -> bool {
        let is_protected = |line: &&str| line.starts_with("weft_shard_unprotected{") && line.ends_with(" 0");
        self.running.iter_mut().all(|proxy| proxy.metrics().lines().filter(is_protected).count() == self.world.shards())
    }

    /// Whether each weft has heard of the replication ID `replid`. One of an earlier release does not tell.
    pub(crate) fn know_replication_id(&mut self, replid: &str) -> bool {
        self.running.iter_mut().map(Proxy::metrics).all(|text| text.contains(replid) || !text.contains("weft_shard_replication_info"))
    }

    /// The end of each weft's log.
    pub(crate) fn logs(&mut self) -> String {
        let end = |(weft_index, proxy): (usize, &mut Proxy)| {
            let log = proxy.weft.process().log();
            let lines = log.lines().skip(log.lines().count().saturating_sub(LOG_LINES));
            lines.map(|line| format!("  weft {weft_index}: {line:.300}\n")).collect::<String>()
        };
        self.running.iter_mut().enumerate().map(end).collect()
    }

    fn setup_of(&self, weft_index: usize) -> Setup {
        let (world, mut setup) = (self.world, self.setup.clone());
        let [lock_wait, patience, reply] = time_outs(world);
        // Leases end while events last. Without faults, a slow machine must not end them. Partitions and outages outlast the default.
        let lease = if world.has(TinyTimeouts) {
            100
        } else if world.is_faultless() || world.has_network() {
            2_000
        } else {
            400
        };
        // A sweeper that looks at young records takes more time than the clients do.
        let needs_sweeper = world.has(EagerSweeper) || world.ends_wefts() || world.breaks_connections();
        let mut settings = vec![
            ("transactions.lock_wait_timeout_ms", lock_wait),
            ("transactions.patience_ms", patience),
            ("upstream.reply_timeout_ms", reply),
            ("transactions.wait_timeout_ms", (reply / 2).min(1_500)),
            ("transactions.lease_ms", lease),
            ("sweep.interval_ms", if world.has(EagerSweeper) { 500 } else { 3_000 }),
            ("sweep.prepared_age_ms", if needs_sweeper { 3 * lease / 2 } else { 8_000 }),
            ("workers", if world.has(OneWorker) { 1 } else { 2 }),
        ];
        // Otherwise each weft has its default, `auto`.
        if world.has_any(&[WaitReplicas, NoWait]) {
            settings.push(("transactions.wait_replicas", u64::from(world.has(WaitReplicas))));
        } else if world.has(With(LossyFailover)) {
            // A wire that holds the stream to a replica must not leave the shard unprotected just before its failover.
            settings.push(("transactions.wait_lag_ms", reply / 2));
        }
        settings.extend(herds::settings(world));
        let mut rng = world.dice("limits", weft_index);
        settings.extend(TINY_LIMITS.into_iter().filter(|_| world.has(TinyLimits) && rng.u8(..3) == 0));
        let earlier = self.earlier_program(weft_index);
        if world.has(Forced) {
            let mut rng = world.dice("ways", weft_index);
            setup = setup.env("WEFT_WAYS", &forced(world, earlier.is_some(), &mut rng));
            settings.extend(rng.choice([Some(("transactions.kept_reply_bytes_max", 0)), None, None]).flatten());
        }
        if world.has(Eviction) {
            setup = setup.set("transactions.allow_eviction", world.dice("allow eviction", 0).u8(..4) > 0);
        }
        if world.has_network() {
            setup = Network::environment(weft_index).iter().fold(setup, |setup, (name, value)| setup.env(name, value));
        }
        if world.has(Splits) {
            setup = setup.set("transactions.multi_key", "split");
        }
        if world.has(Relaxed) {
            setup = setup.set("isolation", "relaxed");
        }
        // The earlier release has another default.
        setup = setup.set("pipeline_order", if world.has(Disorder) || world.order() == Order::None { "none" } else { "all" });
        if world.has(Excerpts) {
            setup = setup.env("WEFT_SMALL_BYTES", "0");
        }
        if world.has(Roving) {
            setup = setup.env("WEFT_ROVING", "1");
        }
        if let Some(program) = earlier {
            setup = setup.of(program.into());
        }
        if world.has_any(&[TinyTimeouts, TinyLimits]) {
            settings.push(("upstream.idle_timeout_ms", 100));
        }
        settings.into_iter().fold(setup, |setup, (key, value)| setup.set(key, value))
    }

    /// The program of the previous release, if the weft at `weft_index` is of that.
    fn earlier_program(&self, weft_index: usize) -> Option<OsString> {
        std::env::var_os("WEFT_EARLIER").filter(|_| self.world.has(Earlier) && weft_index == 0)
    }
}

impl Proxy {
    fn start(setup: Setup) -> Result<Self, Finding> {
        let admin = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let weft = catching(Kind::Ended, || setup.set("admin", format!("\"{admin}\"")).start())?;
        Ok(Self { weft, admin, watches_lost: 0 })
    }

    fn check_log(&mut self) -> Result<(), Finding> {
        let log = self.weft.process().log();
        for (words, kind) in [("memory allocation of", Kind::Memory), ("panicked", Kind::Assertion)] {
            if let Some(at) = log.find(words) {
                let gist = if kind == Kind::Memory { "an allocation has failed" } else { log[at..].lines().next().unwrap_or_default() };
                return Err(Finding::new(kind, gist, format!("{:.2000}", &log[at..])));
            }
        }
        Ok(())
    }

    /// Its metrics; empty if it has ended.
    fn metrics(&mut self) -> String {
        let mut text = String::new();
        if self.weft.process().exit_status().is_none() {
            let _ = TcpStream::connect(self.admin).and_then(|mut stream| {
                stream.set_read_timeout(Some(PATIENCE))?;
                stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")?;
                stream.read_to_string(&mut text)
            });
        }
        text
    }

    /// Its counters of ways. There are none if it has ended.
    fn ways(&mut self) -> Vec<(String, u64)> {
        let way = |line: &str| {
            let (name, count) = line.strip_prefix("weft_ways_total{way=\"")?.split_once("\"} ")?;
            Some((name.to_owned(), count.parse().ok()?))
        };
        self.metrics().lines().filter_map(way).collect()
    }
}

/// `lock_wait_timeout_ms`, `patience_ms` and `reply_timeout_ms` of all wefts in `world`.
pub(crate) fn time_outs(world: &World) -> [u64; 3] {
    let mut rng = world.dice("time-outs", 0);
    if world.has(TinyTimeouts) { [rng.u64(10..300), rng.u64(100..400), rng.u64(100..400)] } else { [5_000, 10_000, 5_000] }
}

/// A value of `WEFT_WAYS`. Unless `world` is eager, half of the optimizations are on, a quarter is off, and load decides the rest.
fn forced(world: &World, is_earlier: bool, rng: &mut Rng) -> String {
    // The previous release does not start with a switch that it lacks.
    let newer = [Optimization::LastingBatons, Optimization::SharedHolds, Optimization::LockAhead];
    let known = Optimization::ALL.iter().filter(|way| !is_earlier || !newer.contains(way));
    if world.has(Eager) {
        return known.map(|way| format!("{}=on", way.name())).collect::<Vec<_>>().join(",");
    }
    let force = |way: &Optimization| Some(format!("{}={}", way.name(), rng.choice([Some("on"), Some("on"), Some("off"), None])??));
    known.filter_map(force).collect::<Vec<_>>().join(",")
}

const TINY_LIMITS: [(&str, u64); 9] = [
    ("transactions.queue_commands_max", 3),
    ("transactions.watch_keys_max", 2),
    ("transactions.watch_turn_ms", 1),
    ("transactions.compute_bytes_max", 1 << 10),
    ("transactions.undeclared_keys_max", 1),
    ("upstream.leased_connections_max", 1),
    ("upstream.pending_bytes_max", 64 << 10),
    ("limits.client_pending_commands_max", 1),
    ("limits.clients_bytes_max", 1 << 20),
];

/// The limit of each weft's memory. weft derives its budget from it, and the kernel refuses an allocation beyond it.
const MEMORY: u64 = 256 << 20;
const LOG_LINES: usize = 24;
