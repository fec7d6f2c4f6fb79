//! SLOWLOG: the commands that took long, as the clients sent them and as the clients waited for them.
//!
//! A command's time runs from its dispatch until the client's socket has taken the reply. A last argument of weft's own says what took most of
//! it: `... (11200 us for a lock)`. Redis's clients read it as it is, because Redis adds such an argument where it cuts a long command.
//! A wait for a shard names it, as in `... (shard b) (11200 us for a shard)`, and a wait for a lock names the last owner that it has met.
//!
//! Every command is timed. But in an overload all of them are slow, so each worker logs only so many fast ones a second, such as GET and
//! SET (`window/timing.rs`). If `slowlog-log-slower-than` is below its default, there is no such limit.
//! Commands that wait on purpose, such as BLPOP and WAIT, are not logged.
//!
//! Each worker logs one in 32 of these fast commands, and beyond that 16 a second, or 1,024 if they took over 100 ms. If weft may not call
//! CONFIG on the shards, Redis's defaults apply.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::command::{Flags, is_plain_set, redacted};
use weft_redis::resp::{ReplyWriter, Request};
use weft_routing::route::Routed;
use weft_shards::sampler::awaited_shards;
use weft_shards::upstream::Upstreams;
use weft_txn::{TxnId, lock_owner, lock_time};

use crate::clients::call::{Caller, script_of};
use crate::clients::state::{ClientShared, PeerAddr};

/// The slow log of the process.
#[derive(Debug)]
pub(crate) struct SlowLog {
    /// In microseconds. Negative if nothing is logged.
    slower_than: AtomicI64,
    /// The flags of commands that are so fast that an overload need not log each.
    quick: AtomicU32,
    changes: AtomicU32,
    log: Mutex<Log>,
}

#[derive(Debug, Default)]
struct Log {
    /// The newest first.
    entries: VecDeque<Entry>,
    max: usize,
    next_id: i64,
    /// The slowest call of each script, by its name. These outlast their entries, which other commands soon push out.
    scripts: BTreeMap<String, SlowCall>,
}

/// The slowest logged call of a script.
#[derive(Clone, Debug)]
pub(crate) struct SlowCall {
    pub(crate) took: Duration,
    pub(crate) ended: Instant,
    pub(crate) caller: Caller,
}

#[derive(Debug)]
struct Entry {
    id: i64,
    /// Since 1970.
    time: Duration,
    took: Duration,
    args: CutArgs,
    wait: LongestWait,
    address: PeerAddr,
    name: Bytes,
}

/// What took most of a command's time. An overloaded proxy logs every request, so only SLOWLOG GET makes a text of it.
#[derive(Debug)]
struct LongestWait {
    time: Duration,
    reason: &'static str,
    shards: Vec<String>,
    /// The transaction whose lock it has met last.
    owner: Option<TxnId>,
}

impl LongestWait {
    fn text(&self) -> String {
        let cause = match (self.owner, &self.shards[..]) {
            (Some(owner), _) => format!("(owner {owner}) "),
            (None, []) => String::new(),
            (None, [shard]) => format!("(shard {shard}) "),
            (None, shards) => format!("(shards {}) ", shards.join(", ")),
        };
        format!("... {cause}({} us for {})", micros(self.time), self.reason)
    }
}

/// The arguments of an entry. They are copied, so that the log does not keep the client's whole request.
#[derive(Clone, Debug, Default)]
pub(crate) struct CutArgs {
    bytes: Vec<u8>,
    ends: SmallVec<u32, 8>,
}

impl CutArgs {
    fn push(&mut self, arg: &[u8]) {
        self.bytes.extend_from_slice(arg);
        self.ends.push(self.bytes.len() as u32);
    }

    fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(&0).chain(&self.ends);
        starts.zip(&self.ends).map(|(start, end)| &self.bytes[*start as usize..*end as usize])
    }
}

impl Default for SlowLog {
    /// With Redis's defaults.
    fn default() -> Self {
        Self {
            slower_than: AtomicI64::new(SLOWER_THAN),
            quick: AtomicU32::new(Flags::FAST.bits()),
            changes: AtomicU32::new(0),
            log: Mutex::new(Log { max: 128, ..Log::default() }),
        }
    }
}

impl SlowLog {
    /// How often the parameters were set.
    pub(crate) fn changes(&self) -> u32 {
        self.changes.load(Ordering::Acquire)
    }

    /// Takes over what a shard has answered, unless a client has set the parameters since there were `changes`.
    pub(crate) fn follow<'a>(&self, changes: u32, parameters: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        if self.changes() == changes {
            self.configure(parameters);
        }
    }

    /// Takes over what a client has set.
    pub(crate) fn set<'a>(&self, parameters: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        self.changes.fetch_add(1, Ordering::AcqRel);
        self.configure(parameters);
    }

    /// Takes over `slowlog-log-slower-than` and `slowlog-max-len`, if they are among `parameters`.
    fn configure<'a>(&self, parameters: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        for (name, value) in parameters {
            let Some(value) = std::str::from_utf8(value).ok().and_then(|value| value.parse::<i64>().ok()) else { continue };
            if name.eq_ignore_ascii_case(b"slowlog-log-slower-than") {
                let quick = if (0..SLOWER_THAN).contains(&value) { Flags::empty() } else { Flags::FAST };
                self.slower_than.store(value, Ordering::Relaxed);
                self.quick.store(quick.bits(), Ordering::Relaxed);
            } else if name.eq_ignore_ascii_case(b"slowlog-max-len") {
                let mut log = self.lock();
                log.max = usize::try_from(value).unwrap_or(0).min(ENTRIES_MAX);
                let max = log.max;
                log.entries.truncate(max);
            }
        }
    }

    /// Whether `commands` are so fast by themselves that an overload need not log each.
    #[inline]
    pub(crate) fn is_quick<'a>(&self, commands: impl IntoIterator<Item = &'a Routed>) -> bool {
        let quick = Flags::from_bits_retain(self.quick.load(Ordering::Relaxed));
        let is_quick =
            |command: &Routed| command.spec.flags.intersects(quick) || !quick.is_empty() && is_plain_set(command.spec, &command.request);
        commands.into_iter().all(is_quick)
    }

    /// How many entries there are.
    pub(crate) fn len(&self) -> usize {
        self.lock().entries.len()
    }

    /// Removes all entries. Their numbers are not used again.
    pub(crate) fn reset(&self) {
        let mut log = self.lock();
        log.entries.clear();
        log.scripts.clear();
    }

    /// The slowest logged call of the script with this digest, or of the function with this name.
    pub(crate) fn slowest_call(&self, script: &str) -> Option<SlowCall> {
        self.lock().scripts.get(script).cloned()
    }

    /// The longest time among the entries of the last `period`.
    pub(crate) fn slowest_within(&self, period: Duration) -> Option<Duration> {
        let since = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(period);
        self.lock().entries.iter().take_while(|entry| entry.time >= since).map(|entry| entry.took).max()
    }

    /// Writes the reply to SLOWLOG GET with the `count` newest entries.
    pub(crate) fn write(&self, reply: &mut ReplyWriter<'_>, count: usize) {
        let log = self.lock();
        reply.array(count.min(log.entries.len()));
        for entry in log.entries.iter().take(count) {
            reply.array(6);
            reply.integer(entry.id);
            reply.integer(i64::try_from(entry.time.as_secs()).unwrap_or(i64::MAX));
            reply.integer(micros(entry.took));
            reply.array(entry.args.ends.len() + 1);
            entry.args.iter().for_each(|arg| reply.bulk(arg));
            reply.bulk(entry.wait.text().as_bytes());
            reply.bulk(entry.address.to_string().as_bytes());
            reply.bulk(&entry.name);
        }
    }

    /// Whether a command that took so long is logged.
    pub(crate) fn is_slow(&self, took: Duration) -> bool {
        self.threshold().is_some_and(|threshold| took >= threshold)
    }

    /// From which duration on commands are logged. `None` if the log is off.
    #[inline]
    pub(crate) fn threshold(&self) -> Option<Duration> {
        u64::try_from(self.slower_than.load(Ordering::Relaxed)).ok().map(Duration::from_micros)
    }

    /// Keeps a call of `script` if it is the slowest one. A full table forgets its fastest script.
    fn note_script(&self, script: String, took: Duration, client: &ClientShared) {
        let scripts = &mut self.lock().scripts;
        if scripts.get(&script).is_some_and(|known| known.took >= took) {
            return;
        }
        scripts.insert(script, SlowCall { took, ended: Instant::now(), caller: Caller::of(client) });
        if scripts.len() > SCRIPTS_MAX
            && let Some(fastest) = scripts.iter().min_by_key(|(_, call)| call.took).map(|(name, _)| name.clone())
        {
            scripts.remove(&fastest);
        }
    }

    fn add(&self, took: Duration, args: CutArgs, wait: LongestWait, client: &ClientShared) {
        let address = client.peer().addr;
        let name = client.name();
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut log = self.lock();
        let id = log.next_id;
        log.next_id += 1;
        log.entries.push_front(Entry { id, time, took, args, wait, address, name });
        let max = log.max;
        log.entries.truncate(max);
    }

    fn lock(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a client has sent, kept until its time is known.
#[derive(Clone, Debug)]
pub(crate) enum Words {
    Command(Request),
    Transaction {
        /// MULTI, the queued commands and EXEC, already cut.
        args: CutArgs,
        /// The queued commands, until their shards are known.
        queued: Vec<Request>,
    },
}

/// A command that was answered. It is logged, if it was slow, when this is dropped: as soon as the client has taken the reply.
#[derive(Debug)]
pub(crate) struct Answered {
    log: Arc<SlowLog>,
    client: Arc<ClientShared>,
    words: Words,
    begun: Instant,
    answered: Instant,
    for_locks: Duration,
    owner: Option<TxnId>,
    /// The scripts that it calls.
    scripts: Vec<String>,
    /// The names of the shards that it has waited for.
    shards: Vec<String>,
    /// Its reply is large, and has to wait in the output until the client reads.
    pub(crate) awaits_client: bool,
}

impl Answered {
    /// A command of `client` that began at `begun` and is answered now.
    pub(crate) fn new(log: &Arc<SlowLog>, client: &Arc<ClientShared>, words: Words, begun: Instant) -> Self {
        let requests = match &words {
            Words::Command(request) => std::slice::from_ref(request),
            Words::Transaction { queued, .. } => queued,
        };
        Self {
            log: Arc::clone(log),
            client: Arc::clone(client),
            scripts: requests.iter().take(ARGS_MAX).filter_map(script_of).collect(),
            words,
            begun,
            answered: Instant::now(),
            for_locks: lock_time(),
            owner: lock_owner(),
            shards: Vec::new(),
            awaits_client: false,
        }
    }

    /// Finds out which shards the command has waited for.
    pub(crate) fn with_shards(mut self, upstreams: &Upstreams) -> Self {
        // An entry reports the longest of three waits, so it never reports one below a third of the limit.
        let may_be_reported = self.log.is_slow(3 * (self.answered - self.begun));
        let requests = match &mut self.words {
            Words::Command(request) => std::slice::from_ref(request),
            Words::Transaction { queued, .. } => &std::mem::take(queued),
        };
        if may_be_reported {
            self.shards = awaited_shards(requests, self.begun, upstreams);
        }
        self
    }
}

impl Drop for Answered {
    fn drop(&mut self) {
        let took = self.begun.elapsed();
        if !self.log.is_slow(took) {
            return;
        }
        let until_answer = self.answered.saturating_duration_since(self.begun);
        // Several waits may have been at the same time.
        let for_locks = self.for_locks.min(until_answer);
        let for_shards = until_answer - for_locks;
        let for_client = if self.awaits_client { took.saturating_sub(until_answer) } else { Duration::ZERO };
        let wait = if for_locks >= for_shards.max(for_client) {
            LongestWait { time: for_locks, reason: "a lock", shards: Vec::new(), owner: self.owner }
        } else if for_shards >= for_client {
            let shards = if self.shards.len() <= SHARDS_MAX { std::mem::take(&mut self.shards) } else { Vec::new() };
            LongestWait { time: for_shards, reason: "a shard", shards, owner: None }
        } else {
            LongestWait { time: for_client, reason: "the client", shards: Vec::new(), owner: None }
        };
        let args = match &mut self.words {
            Words::Command(request) => cut(std::iter::once(&*request)),
            Words::Transaction { args, .. } => std::mem::take(args),
        };
        self.log.add(took, args, wait, &self.client);
        for script in self.scripts.drain(..) {
            self.log.note_script(script, until_answer, &self.client);
        }
    }
}

/// The arguments of `requests` one after the other, as Redis cuts them for its log.
pub(crate) fn cut<'a>(requests: impl Iterator<Item = &'a Request> + Clone) -> CutArgs {
    let count: usize = requests.clone().map(Request::argc).sum();
    let shown = if count > ARGS_MAX { ARGS_MAX - 1 } else { count };
    let mut cut = CutArgs { bytes: Vec::with_capacity(ARG_BYTES_MAX), ends: SmallVec::new() };
    for arg in requests.flat_map(redacted).take(shown) {
        if arg.len() <= ARG_BYTES_MAX {
            cut.push(arg);
        } else {
            cut.push(&[&arg[..ARG_BYTES_MAX], format!("... ({} more bytes)", arg.len() - ARG_BYTES_MAX).as_bytes()].concat());
        }
    }
    if count > shown {
        cut.push(format!("... ({} more arguments)", count - shown).as_bytes());
    }
    cut
}

fn micros(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}

/// Redis's default of `slowlog-log-slower-than`, in microseconds.
const SLOWER_THAN: i64 = 10_000;

/// An entry has about 4 KiB at most. A shard may be configured to keep more than this process has memory for.
const ENTRIES_MAX: usize = 16 * 1024;

/// As many as WEFT SCRIPTS lists.
const SCRIPTS_MAX: usize = 100;

/// A longer list of shards would not help to find the slow one.
const SHARDS_MAX: usize = 4;

/// Redis's SLOWLOG_ENTRY_MAX_ARGC.
const ARGS_MAX: usize = 32;

/// Redis's SLOWLOG_ENTRY_MAX_STRING.
const ARG_BYTES_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    fn cut<'a>(requests: impl Iterator<Item = &'a Request> + Clone) -> Vec<Bytes> {
        super::cut(requests).iter().map(Bytes::copy_from_slice).collect()
    }

    #[test]
    fn arguments_are_cut_as_redis_cuts_them() {
        let words = |count: usize| Request::new(&(0..count).map(|number| number.to_string()).collect::<Vec<_>>());
        let all = cut([&words(32)].into_iter());
        assert_eq!((all.len(), &all[31][..]), (32, &b"31"[..]));
        let many = cut([&words(33)].into_iter());
        assert_eq!((many.len(), &many[30][..], &many[31][..]), (32, &b"30"[..], &b"... (2 more arguments)"[..]));
        let long = cut([&Request::new(&["x".repeat(128), "y".repeat(130)])].into_iter());
        assert_eq!((long[0].len(), &long[1][128..]), (128, &b"... (2 more bytes)"[..]));
        let both = cut([&words(2), &Request::new(&["AUTH", "secret"])].into_iter());
        assert_eq!(both, ["0", "1", "AUTH", "(redacted)"]);
    }
}
