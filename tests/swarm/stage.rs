//! What the clients and the events of one round share, and the clients' connections.
//!
//! Every request of a round goes through a [`Line`], which reports a reply that is late, malformed or missing without a reason.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use weft_redis::slot::Slot;
use weft_shards::topology::layout::Ranges;

use crate::support::{Args, Client, Reply, encode};
use crate::swarm::finding::{Finding, Kind, catching};
use crate::swarm::told;
use crate::swarm::world::{Feature, World};

/// The state of a round.
pub(crate) struct Stage<'a> {
    pub(crate) world: &'a World,
    pub(crate) round: usize,
    /// The address of each weft. A weft that replaces another has a new one.
    pub(crate) weft_addresses: Mutex<Vec<SocketAddr>>,
    /// The keys that clients have used last.
    pub(crate) keys: Mutex<Vec<Vec<u8>>>,
    pub(crate) interlude: Interlude,
    /// An event asks the round's flusher for a flush.
    pub(crate) wants_flush: AtomicBool,
    /// The slots that have moved in this round. A move and a flush each hold this lock, as `docs/reference/differences.md` asks.
    pub(crate) moved: Mutex<Vec<Slot>>,
    pub(crate) holds: Arc<Mutex<Vec<HeldWire>>>,
    pub(crate) restarts: Mutex<Vec<Restart>>,
    /// When the last pause of a weft ends. Its time-outs do not run before that.
    pub(crate) paused_until: Mutex<Duration>,
    /// The longest time that a request has taken, in milliseconds.
    pub(crate) longest_ms: AtomicU64,
    /// How many transactions with marks have succeeded.
    pub(crate) marked: AtomicU64,
    /// How many replies were no errors.
    pub(crate) served: AtomicU64,
    /// How many requests of bystanders have succeeded in time.
    pub(crate) prompt: AtomicU64,
    began: Instant,
    over: AtomicBool,
    findings: Mutex<Vec<Finding>>,
}

/// The shard of a wire that has held bytes back, and the period of that.
pub(crate) type HeldWire = (usize, Range<Duration>);

/// The time in which the new server of a reshard has restarted, and the slots that it had.
#[derive(Clone)]
pub(crate) struct Restart {
    pub(crate) slots: Ranges,
    pub(crate) period: Range<Duration>,
}

impl<'a> Stage<'a> {
    pub(crate) fn new(world: &'a World, round: usize, weft_addresses: Vec<SocketAddr>) -> Self {
        Self {
            world,
            round,
            weft_addresses: Mutex::new(weft_addresses),
            keys: Mutex::default(),
            interlude: Interlude::default(),
            wants_flush: AtomicBool::new(false),
            moved: Mutex::default(),
            holds: Arc::default(),
            restarts: Mutex::default(),
            paused_until: Mutex::default(),
            longest_ms: AtomicU64::new(0),
            marked: AtomicU64::new(0),
            served: AtomicU64::new(0),
            prompt: AtomicU64::new(0),
            began: Instant::now(),
            over: AtomicBool::new(false),
            findings: Mutex::default(),
        }
    }

    /// The time since the round began.
    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Tells the clients that no more events will come.
    pub(crate) fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    pub(crate) fn report(&self, finding: Finding) {
        self.findings.lock().unwrap().push(finding);
    }

    /// Whether something was found. Clients then stop, since each further request might take its whole time-out. A bystander that
    /// was held up spoils nothing, so it hides no torn transaction.
    pub(crate) fn is_spoilt(&self) -> bool {
        self.findings.lock().unwrap().iter().any(|finding| finding.kind != Kind::HeldUp)
    }

    pub(crate) fn into_findings(self) -> Vec<Finding> {
        self.findings.into_inner().unwrap()
    }

    /// Notes that a client uses `keys` now.
    pub(crate) fn use_keys(&self, keys: impl IntoIterator<Item = Vec<u8>>) {
        let mut recent = self.keys.lock().unwrap();
        recent.splice(..0, keys);
        recent.truncate(RECENT_KEYS);
    }

    /// Waits until an event wants a flush; `false` if the round ends first.
    pub(crate) fn next_flush(&self) -> bool {
        while !self.wants_flush.swap(false, Ordering::Relaxed) {
            if self.is_over() || !self.world.has(Feature::With(crate::swarm::world::Event::Flush)) {
                return false;
            }
            sleep(Duration::from_millis(1));
        }
        true
    }

    /// Connects to the weft at `weft_index`, and sends `greeting`. `None`, after a short pause, if that weft is away.
    pub(crate) fn connect(&self, weft_index: usize, greeting: &[&str]) -> Option<Line<'_>> {
        let address = self.weft_addresses.lock().unwrap()[weft_index];
        let line = Client::try_connect(address).ok().and_then(|mut client| {
            client.set_patience(self.answer_time());
            let mut line = Line { stage: self, weft_index, client };
            let greeting: Vec<_> = greeting.iter().map(|command| command.args()).collect();
            (line.call(&greeting).len() == greeting.len()).then_some(line)
        });
        if line.is_none() {
            sleep(RETRY);
        }
        line
    }

    /// Counts `reply`, or reports an error for which only a backup or a migration can be the reason.
    fn note_reply(&self, reply: &Reply, request: impl Fn() -> String) {
        match reply {
            Reply::Error(text) if told::outcome(text).is_some() && self.world.is_faultless() && !self.world.is_calm() => {
                self.report(Finding::new(Kind::Unprovoked, told::code(text), format!("{}: {text}", request())));
            }
            Reply::Error(_) => {}
            _ => _ = self.served.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// The longest time of a request. By `docs/reference/limits.md` it may wait for a lock, for a frozen shard and for an outcome.
    fn answer_time(&self) -> Duration {
        let [lock_wait, patience, reply] = crate::swarm::rig::time_outs(self.world);
        Duration::from_millis(lock_wait + patience + 4 * reply) + STARVATION
    }
}

/// A client's connection to a weft.
pub(crate) struct Line<'a> {
    stage: &'a Stage<'a>,
    pub(crate) weft_index: usize,
    client: Client,
}

impl Line<'_> {
    /// Sends `commands` in one write, and returns each reply with the time of its arrival. There are fewer if the connection breaks.
    pub(crate) fn call<A: AsRef<[u8]>>(&mut self, commands: &[Vec<A>]) -> Vec<(Reply, Duration)> {
        self.call_in_bursts(commands, usize::MAX)
    }

    /// The same with `burst` commands in each write, so that some arrive while weft works on others.
    pub(crate) fn call_in_bursts<A: AsRef<[u8]>>(&mut self, commands: &[Vec<A>], burst: usize) -> Vec<(Reply, Duration)> {
        for (number, some) in commands.chunks(burst).enumerate() {
            if number > 0 {
                sleep(Duration::from_micros(500));
            }
            self.send(some);
        }
        commands.iter().map_while(|command| self.receive(&String::from_utf8_lossy(command[0].as_ref()))).collect()
    }

    pub(crate) fn send<A: AsRef<[u8]>>(&mut self, commands: &[Vec<A>]) {
        let bytes: Vec<u8> = commands.iter().flat_map(|command| encode(command.as_slice())).collect();
        // The error of a broken connection shows again at the first read.
        let _ = self.client.try_send_raw(bytes);
    }

    /// The bare connection, for a subscriber: no time-out promises it a message.
    pub(crate) fn into_client(self) -> Client {
        self.client
    }

    /// The reply to the command `name`.
    pub(crate) fn receive(&mut self, name: &str) -> Option<(Reply, Duration)> {
        let (stage, since) = (self.stage, self.stage.now());
        let evidence = || format!("weft {}, from {since:.3?} to {:.3?}", self.weft_index, stage.now());
        let finding = loop {
            match catching(Kind::Unexplained, || self.client.try_receive()) {
                Ok(Ok(reply)) => {
                    let now = stage.now();
                    stage.longest_ms.fetch_max((now - since).as_millis() as u64, Ordering::Relaxed);
                    stage.note_reply(&reply, || format!("{name}, {}", evidence()));
                    return Some((reply, now));
                }
                Ok(Err(error)) if error.kind() == ErrorKind::Interrupted => {}
                Ok(Err(error)) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    if stage.now().saturating_sub(*stage.paused_until.lock().unwrap()) >= stage.answer_time() {
                        break Finding::new(Kind::Late, name, evidence());
                    }
                }
                Ok(Err(_)) if stage.world.ends_wefts() => return None,
                Ok(Err(error)) => {
                    break Finding::new(Kind::Ended, "it has closed a connection", format!("{name}, {}: {error}", evidence()));
                }
                Err(malformed) => break malformed,
            }
        };
        stage.report(finding);
        None
    }
}

/// Lets an event happen while a client stands between WATCH and EXEC, or between two pages of a SCAN.
#[derive(Default)]
pub(crate) struct Interlude {
    state: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Default, PartialEq)]
enum Waiting {
    #[default]
    Nobody,
    Event,
    /// A client, with the keys that it watches.
    Client(Vec<Vec<u8>>),
}

impl Interlude {
    /// A client is at such a point. If an event waits for that, the client stays there until [`Self::end`], and gets `true`.
    pub(crate) fn offer(&self, keys: Vec<Vec<u8>>) -> bool {
        let mut state = self.state.lock().unwrap();
        let is_awaited = *state == Waiting::Event;
        if is_awaited {
            *state = Waiting::Client(keys);
            self.changed.notify_all();
            drop(self.changed.wait_while(state, |state| matches!(state, Waiting::Client(_))).unwrap());
        }
        is_awaited
    }

    /// Waits for up to `patience` until a client stays at such a point, and returns its keys.
    pub(crate) fn begin(&self, patience: Duration) -> Option<Vec<Vec<u8>>> {
        let mut state = self.state.lock().unwrap();
        *state = Waiting::Event;
        let (mut state, _) = self.changed.wait_timeout_while(state, patience, |state| *state == Waiting::Event).unwrap();
        if let Waiting::Client(keys) = &*state {
            return Some(keys.clone());
        }
        *state = Waiting::Nobody;
        None
    }

    /// Lets the client go on.
    pub(crate) fn end(&self) {
        *self.state.lock().unwrap() = Waiting::Nobody;
        self.changed.notify_all();
    }
}

const RECENT_KEYS: usize = 8;

/// A client's pause after an error, so that it does not spin while something is away.
pub(crate) const RETRY: Duration = Duration::from_millis(20);

/// What a busy machine may add to a request, together with the longest wait of a blocking command.
const STARVATION: Duration = Duration::from_secs(25);
