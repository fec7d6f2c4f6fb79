//! Clients that need nothing of what is broken. Each of their requests must succeed promptly.
//!
//! 1. When a fault has begun, each weft gets requests for each shard, and time to find out which are unhealthy.
//! 2. Each shard then gets a *popular* key. It is new, so no transaction that was under way at the failure has locked it.
//! 3. Each weft gets transactions over a popular key and an unhealthy shard. They may wait or fail, but must hold nothing.
//! 4. Meanwhile the bystanders use the popular keys, each through a weft that reaches their shards.
//!
//! Time is counted in *beats*. A beat is a pause, and a PING to each process. So it stretches when the machine is busy, but not when a
//! request waits for a lock or a time-out.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::support::{Args as _, Client, Network, Reply, encode};
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::rig::Rig;
use crate::swarm::stage::{Line, RETRY, Stage};

/// What a shard can do for one weft during a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Well,
    /// Its primary has lost its replica. It serves plain commands, but weft may refuse transactions.
    Unreplicated,
    Unreachable,
    /// It may get another primary, and so fail anew for transactions that are under way then.
    Changing,
}

/// The clients of one fault.
pub(crate) struct Bystanders<'a> {
    stage: &'a Stage<'a>,
    /// The requests that may wait until the fault has healed, each with its connection.
    pending: Vec<(Line<'a>, String)>,
}

impl<'a> Bystanders<'a> {
    pub(crate) fn new(stage: &'a Stage<'a>) -> Self {
        Self { stage, pending: Vec::new() }
    }

    /// Takes the four steps, and reports to the stage. `health` has each living weft's index and shards. The party `away` answers no PING.
    pub(crate) fn watch(&mut self, rig: &Rig<'_>, health: &[(usize, Vec<Health>)], away: Option<usize>, mut rng: Rng) {
        let (stage, weft_addresses, clock, count) = (self.stage, rig.proxies.addresses(), &Beats::default(), self.stage.world.shards());
        let new_key = |shard| rig.servers.shards.key_on(shard, &format!("by{}-", fastrand::u64(..)));
        let pairs = || (0..count).flat_map(|one| (0..count).map(move |other| (one, other)));
        let mut pulse = Pulse::new(rig, away, clock);
        for (weft_index, _) in health {
            (0..count).for_each(|shard| self.send(*weft_index, format!("GET {}", new_key(shard))));
            for (one, other) in pairs().filter(|(one, other)| one < other) {
                self.send(*weft_index, format!("MSET {} 1 {} 1", new_key(one), new_key(other)));
            }
        }
        (0..NOTICE_BEATS).for_each(|_| pulse.beat());
        let popular: Vec<String> = (0..count).map(new_key).collect();
        std::thread::scope(|scope| {
            let start = |(weft_index, shards): &(usize, Vec<Health>)| {
                let (bystander, requests) =
                    (Bystander { stage, weft_index: *weft_index, address: weft_addresses[*weft_index], clock }, requests(shards, &popular));
                scope.spawn(move || bystander.run(&requests).map_err(|finding| stage.report(finding)))
            };
            let bystanders: Vec<_> = health.iter().map(start).collect();
            for _ in 0..WAVES {
                for (weft_index, shards) in health {
                    let is_unhealthy = |shard: usize| matches!(shards[shard], Health::Unreachable | Health::Unreplicated);
                    for (healthy, unhealthy) in
                        pairs().filter(|(healthy, unhealthy)| shards[*healthy] == Health::Well && is_unhealthy(*unhealthy))
                    {
                        self.send(
                            *weft_index,
                            rng.choice(OVER_SHARDS).unwrap().replace("$1", &popular[healthy]).replace("$2", &new_key(unhealthy)),
                        );
                    }
                }
                (0..WAVE_BEATS).for_each(|_| pulse.beat());
            }
            while !bystanders.iter().all(|bystander| bystander.is_finished()) {
                pulse.beat();
            }
        });
    }

    /// Waits for the replies to the requests over unhealthy shards, which have only their usual time-outs.
    pub(crate) fn finish(self) {
        for (mut line, request) in self.pending {
            request.split("; ").map_while(|command| line.receive(name_of(command))).for_each(drop);
        }
    }

    fn send(&mut self, weft_index: usize, request: String) {
        if let Some(mut line) = self.stage.connect(weft_index, &[]) {
            line.send(&request.split("; ").map(|command| command.args()).collect::<Vec<_>>());
            self.pending.push((line, request));
        }
    }
}

/// What a weft with such `shards` must answer promptly.
fn requests(shards: &[Health], popular: &[String]) -> Vec<String> {
    let keys = |fit: &[Health]| popular.iter().zip(shards).filter(|(_, health)| fit.contains(health)).map(|(key, _)| key).collect();
    let (served, healthy): (Vec<_>, Vec<_>) = (keys(&[Health::Well, Health::Unreplicated]), keys(&[Health::Well]));
    let mut requests: Vec<String> = served.iter().flat_map(|key| [format!("GET {key}"), format!("INCR {key}")]).collect();
    if let [one, .., other] = healthy[..] {
        requests.extend(OVER_SHARDS[..3].iter().map(|request| request.replace("$1", one).replace("$2", other)));
    }
    if !healthy.is_empty() && !shards.contains(&Health::Changing) {
        requests.extend(KEYLESS.map(str::to_owned));
    }
    requests
}

fn name_of(request: &str) -> &str {
    request.split([' ', ';']).next().unwrap_or_default()
}

struct Bystander<'a> {
    stage: &'a Stage<'a>,
    weft_index: usize,
    address: SocketAddr,
    clock: &'a Beats,
}

impl Bystander<'_> {
    /// Sends `requests` in turn, and all of them once more after the last wave.
    fn run(&self, requests: &[String]) -> Result<(), Finding> {
        loop {
            let (is_last, mut client) = (self.clock.now() >= NOTICE_BEATS + WAVES * WAVE_BEATS, Client::connect(self.address));
            client.set_patience(RETRY);
            for request in requests {
                let since = self.stage.now();
                self.ask(&mut client, request).map_err(|what| {
                    let evidence = format!("{request} at weft {}, from {since:.3?} to {:.3?}: {what}", self.weft_index, self.stage.now());
                    Finding::new(Kind::HeldUp, name_of(request), evidence)
                })?;
                self.stage.prompt.fetch_add(1, Relaxed);
            }
            if is_last {
                return Ok(());
            }
            sleep(2 * RETRY);
        }
    }

    /// After a stall, weft may rightly take a healthy shard for unhealthy or shed work. Then a later attempt must succeed in the same time.
    fn ask(&self, client: &mut Client, request: &str) -> Result<(), String> {
        let deadline = self.clock.now() + PROMPT_BEATS;
        loop {
            client.try_send_raw(request.split("; ").flat_map(encode).collect::<Vec<u8>>()).map_err(|error| error.to_string())?;
            let replies: Vec<Reply> = request.split("; ").map(|_| self.receive(client, deadline)).collect::<Result<_, _>>()?;
            let Some(Reply::Error(text)) = replies.last() else { return Ok(()) };
            // A stall shows only at the end of its beat.
            let beat = self.clock.now();
            while self.clock.now() == beat {
                sleep(BEAT);
            }
            if !self.clock.has_stalled.load(Relaxed) || beat > deadline {
                return Err(text.clone());
            }
        }
    }

    fn receive(&self, client: &mut Client, deadline: u64) -> Result<Reply, String> {
        loop {
            let is_last = self.clock.now() > deadline;
            match client.try_receive() {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted) => {}
                result => return result.map_err(|error| error.to_string()),
            }
            if is_last {
                return Err(format!("no reply while each process has answered {PROMPT_BEATS} PINGs"));
            }
        }
    }
}

/// The time since the fault began.
#[derive(Default)]
struct Beats {
    count: AtomicU64,
    /// Whether one has taken longer than [`STALL`].
    has_stalled: AtomicBool,
}

impl Beats {
    fn now(&self) -> u64 {
        self.count.load(Relaxed)
    }
}

/// Makes the beats.
struct Pulse<'a> {
    clock: &'a Beats,
    network: &'a Network,
    processes: Vec<(SocketAddr, Option<Client>)>,
    last: Instant,
}

impl<'a> Pulse<'a> {
    fn new(rig: &'a Rig<'_>, away: Option<usize>, clock: &'a Beats) -> Self {
        let parties = rig.servers.parties();
        let servers = rig.servers.all().map(|server| (parties.of(server), server.address()));
        let running = rig.proxies.addresses().into_iter().enumerate().chain(servers).filter(|(party, _)| Some(*party) != away);
        Self { clock, network: &parties.network, processes: running.map(|(_, address)| (address, None)).collect(), last: Instant::now() }
    }

    fn beat(&mut self) {
        sleep(BEAT);
        for (address, client) in &mut self.processes {
            *client = client.take().or_else(|| Client::try_connect(*address).ok());
            client.take_if(|client| client.try_send_raw(encode("PING")).is_err());
        }
        self.network.await_turn();
        // A sentinel closes a server's connections when it changes its role.
        self.processes.iter_mut().for_each(|(_, client)| drop(client.take_if(|client| client.try_receive().is_err())));
        self.clock.has_stalled.fetch_or(std::mem::replace(&mut self.last, Instant::now()).elapsed() > STALL, Relaxed);
        self.clock.count.fetch_add(1, Relaxed);
    }
}

/// Requests over the keys `$1` and `$2`.
const OVER_SHARDS: [&str; 7] = [
    "MSET $1 1 $2 1",
    "MGET $1 $2",
    "MULTI; INCR $1; DECR $2; EXEC",
    "WATCH $1; MULTI; INCR $1; DECR $2; EXEC",
    "MSETNX $2 1 $1 1",
    "COPY $1 $2",
    "EVAL return{redis.call('INCR',KEYS[1]),redis.call('DECR',KEYS[2])} 2 $1 $2",
];
/// Only the last reply to a request must be no error.
const KEYLESS: [&str; 6] = [
    "HELLO 2",
    "INFO",
    "COMMAND INFO get",
    "NOSUCHCOMMAND; PING",
    "SCRIPT LOAD return(1)",
    "EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 0",
];

/// The pause of each beat.
const BEAT: Duration = Duration::from_millis(10);
/// Well below the half second after which weft takes a silent shard for unhealthy.
const STALL: Duration = Duration::from_millis(200);
/// Longer than `wait_timeout_ms`, the slowest way in which a weft learns that a shard is unhealthy.
const NOTICE_BEATS: u64 = 200;
/// Shorter than `lease_ms`, the shortest wait at the lock of a transaction that is stuck.
const PROMPT_BEATS: u64 = 120;
const WAVES: u64 = 3;
const WAVE_BEATS: u64 = 15;
