//! Joins lines to calls: the commands of a transaction by their client, and those of a script by their place in the log.
//!
//! Redis shows a script's commands right after its call. weft hears them from its shards, and shows them later, among other lines. Once a
//! log has shown that, a command belongs to the recent script whose keys are most like its own.

mod anonymous;
mod arguments;
mod pipeline;

use std::collections::VecDeque;
use std::time::Duration;

use foldhash::HashMap;
use weft_redis::command::{self, CommandSpec, Handling, LookupError};
use weft_redis::slot::hash_tag;

pub use self::anonymous::AnonymousClients;
use self::arguments::Arguments;
use self::pipeline::{BURST_CALLS_MAX, Pipeline};
use crate::call::{Call, Key, Kind, keys_of, printable};
use crate::differences::Differences;
use crate::line::{Line, SCRIPT_CLIENT};

/// All lines so far, in bounded memory.
#[derive(Default)]
pub(super) struct Traffic {
    pub(super) differences: Differences,
    /// Of the latest line of a client.
    pub(super) time: Option<Duration>,
    pub(super) duration: Duration,
    pub(super) has_late_script_lines: bool,
    pub(super) has_anonymous_clients: bool,
    pub(super) has_several_clients: bool,
    pub(super) has_exact_times: bool,
    anonymous: AnonymousClients,
    last: LastLine,
    pipeline: Pipeline,
    /// The calls of the present burst, except for those in `scripts`.
    burst_calls: Vec<Call>,
    open: OpenTransactions,
    /// The latest calls with scripts, whose commands may still follow.
    scripts: VecDeque<Call>,
    /// Calls of several keys without a common tag decide the cost, also if they are rare. So they have a sample of their own.
    multi_key: Sample,
    single_key: Sample,
}

/// The latest line of a client.
#[derive(Default)]
struct LastLine {
    client: Vec<u8>,
    is_script: bool,
    arguments: Arguments,
    /// When the server went on after it, or after the latest command of its script.
    end_time: Option<Duration>,
}

/// What clients have sent since WATCH or MULTI.
#[derive(Default)]
struct OpenTransactions {
    by_client: HashMap<Vec<u8>, Call>,
    bytes: usize,
}

/// A uniform sample. When it is full, it drops half of its calls, and takes new ones half as often.
struct Sample {
    calls: Vec<Call>,
    bytes: usize,
    seen: u64,
    chance: f64,
    random: fastrand::Rng,
}

impl Traffic {
    pub(super) fn add(&mut self, line: Line<'_>) {
        if line.client != SCRIPT_CLIENT {
            let previous = self.time.replace(line.time).unwrap_or(line.time);
            self.duration += line.time.saturating_sub(previous).min(SILENCE_MAX);
            self.has_exact_times |= line.has_exact_time;
        }
        if self.anonymous.owns(&line) {
            self.has_anonymous_clients = true;
            for line in self.anonymous.add(line) {
                self.add_in_order(&line);
            }
        } else {
            self.release_anonymous();
            self.add_in_order(&line);
        }
    }

    /// The sampled calls, each with the number of calls that it stands for. Transactions without an EXEC are left out.
    pub(super) fn take_sample(&mut self) -> Vec<(Call, f64)> {
        self.release_anonymous();
        self.end_burst();
        while let Some(call) = self.scripts.pop_front() {
            self.sample(call);
        }
        let mut weighted = Vec::new();
        for sample in [&mut self.multi_key, &mut self.single_key] {
            let weight = sample.seen as f64 / sample.calls.len() as f64;
            weighted.extend(sample.calls.drain(..).map(|call| (call, weight)));
        }
        weighted
    }

    fn release_anonymous(&mut self) {
        for line in self.anonymous.release() {
            self.add_in_order(&line);
        }
    }

    fn add_in_order(&mut self, line: &Line<'_>) {
        let spec = match command::lookup(&line.request) {
            Ok(spec) => Some(spec),
            Err(LookupError::Unknown | LookupError::UnknownSubcommand(_)) => None,
            // No server shows such a command, so the line was cut between two arguments.
            Err(LookupError::WrongArity(_)) => return,
        };
        self.differences.note(spec, line);
        if line.client == SCRIPT_CLIENT {
            self.add_of_script(spec, line);
        } else {
            self.add_of_client(spec, line);
        }
    }

    /// Ends the present burst, unless `line` continues it.
    fn follow_pipeline(&mut self, line: &Line<'_>, is_queued: bool) {
        let previous_end = self.last.end_time.replace(line.end_time());
        let is_same_client = self.last.client == line.client;
        self.has_several_clients |= line.is_anonymous() || previous_end.is_some() && !is_same_client;
        let pause = line.time.saturating_sub(previous_end.unwrap_or_default());
        // The pause after MULTI includes the queueing of all its commands, so only the one before it counts.
        if !is_same_client || !is_queued && !self.pipeline.continues_with(line, pause) {
            self.end_burst();
            line.client.clone_into(&mut self.last.client);
        }
    }

    fn add_of_client(&mut self, spec: Option<&'static CommandSpec>, line: &Line<'_>) {
        let mut open = self.open.take(line.client);
        self.follow_pipeline(line, open.is_transaction);
        self.last.is_script = spec.is_some_and(|spec| spec.handling == Handling::Script);
        self.last.arguments = if self.last.is_script { Arguments::of(&line.request) } else { Arguments::default() };

        let add_to = |call: &mut Call| match spec {
            Some(spec) => call.add(spec, &line.request, line.db),
            None => call.add_command(Kind::Write, printable(line.request.arg(0)).into()),
        };
        match spec.map_or("", |spec| spec.name) {
            // The log lacks the end of the previous transaction.
            "multi" if open.is_transaction => open = Call { is_transaction: true, ..Call::default() },
            "multi" => open.is_transaction = true,
            "exec" if open.is_transaction => {
                if line.is_anonymous()
                    && let Some(watch) = self.anonymous.take_watch(&open)
                {
                    open.add_watch(&watch);
                }
                for condition in spec.iter().flat_map(|spec| keys_of(spec, &line.request)) {
                    open.add_key(Key::of(&line.request, condition, line.db));
                }
                return self.end(open);
            }
            "exec" | "discard" | "reset" => return,
            _ if open.is_transaction => add_to(&mut open),
            name => {
                let mut call = Call::default();
                add_to(&mut call);
                match name {
                    "watch" if line.is_anonymous() => self.anonymous.add_watch(&call),
                    "watch" => open.add_watch(&call),
                    "unwatch" if line.is_anonymous() => self.anonymous.drop_watch(),
                    "unwatch" => open = Call::default(),
                    _ => {}
                }
                self.end(call);
            }
        }
        self.open.put(line.client, open);
    }

    fn add_of_script(&mut self, spec: Option<&'static CommandSpec>, line: &Line<'_>) {
        let found = spec.map(|spec| keys_of(spec, &line.request)).unwrap_or_default();
        let mut keys = Vec::from_iter(found.into_iter().map(|key| Key { is_declared: false, ..Key::of(&line.request, key, line.db) }));
        let first = keys.first().map_or(&[][..], |key| &key.name);
        let mut open = self.open.take(&self.last.client);
        self.has_late_script_lines |=
            self.last.end_time.is_some() && !self.last.is_script || open.scripts == 0 && self.is_of_earlier_script(first);
        // The lines of a weft's shards arrive at any time, so they do not show when a script has ended.
        if self.last.is_script && !self.has_late_script_lines {
            self.last.end_time = Some(line.end_time());
        }
        let caller = if open.scripts > 0 {
            Some(&mut open)
        } else if self.has_late_script_lines {
            let declaring = self.scripts.iter().rposition(|call| call.declared().any(|name| name == first));
            let likeness = |call: &Call| call.declared().map(|name| name.iter().zip(first).take_while(|(a, b)| a == b).count()).max();
            match declaring {
                Some(index) => self.scripts.get_mut(index),
                None => self.scripts.iter_mut().max_by_key(|call| likeness(call)),
            }
        } else {
            self.scripts.back_mut()
        };
        if let Some(caller) = caller {
            if let Some(spec) = spec.filter(|_| !keys.is_empty()) {
                caller.effects.add(spec, &line.request, true);
            }
            if self.has_late_script_lines {
                // Such a key is more likely a declared one of a call that is not among the recent ones.
                keys.retain(|key| !caller.declared().any(|name| differs_only_in_digits(name, &key.name)));
            }
            let is_first_command = caller.script_commands == 0;
            for key in &mut keys {
                key.is_computed = !self.has_late_script_lines && self.last.arguments.explain(&key.name, is_first_command);
            }
            caller.script_commands += 1;
            caller.messages += usize::from(spec.is_some_and(|spec| spec.name == "publish"));
            for key in keys {
                caller.add_key(key);
            }
        }
        self.open.put(&self.last.client, open);
    }

    /// Whether `key` is not of the latest script, but of one right before it that has not called anything yet.
    fn is_of_earlier_script(&self, key: &[u8]) -> bool {
        let mut silent = self.scripts.iter().rev().take_while(|call| call.script_commands == 0);
        silent.position(|call| call.declared().any(|name| name == key)).is_some_and(|age| age > 0)
    }

    fn end(&mut self, mut call: Call) {
        call.at = self.duration;
        if self.pipeline.burst.calls == BURST_CALLS_MAX {
            self.end_burst();
        }
        self.pipeline.add(&call);
        if call.scripts == 0 {
            return self.burst_calls.push(call);
        }
        self.scripts.push_back(call);
        if self.scripts.len() > RECENT_SCRIPTS
            && let Some(oldest) = self.scripts.pop_front()
        {
            self.sample(oldest);
        }
    }

    /// Tells each call of the present burst how large that has become.
    fn end_burst(&mut self) {
        let burst = std::mem::take(&mut self.pipeline).burst;
        let scripts = usize::from(burst.calls) - self.burst_calls.len();
        for call in self.scripts.iter_mut().rev().take(scripts) {
            call.burst = burst;
        }
        while let Some(call) = self.burst_calls.pop() {
            self.sample(Call { burst, ..call });
        }
    }

    fn sample(&mut self, call: Call) {
        let may_cross = call.keys.windows(2).any(|pair| hash_tag(&pair[0].name) != hash_tag(&pair[1].name));
        let sample = if may_cross { &mut self.multi_key } else { &mut self.single_key };
        sample.offer(call);
    }
}

impl OpenTransactions {
    fn take(&mut self, client: &[u8]) -> Call {
        let Some(call) = self.by_client.remove(client) else { return Call::default() };
        self.bytes -= client.len() + call.bytes();
        call
    }

    fn put(&mut self, client: &[u8], call: Call) {
        if !call.is_transaction && !call.is_watched {
            return;
        }
        // MONITOR does not show that a client has left. So many are nearly all of such clients.
        if self.bytes > KEPT_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += client.len() + call.bytes();
        self.by_client.insert(client.to_vec(), call);
    }
}

impl Default for Sample {
    fn default() -> Self {
        Self { calls: Vec::new(), bytes: 0, seen: 0, chance: 1.0, random: fastrand::Rng::with_seed(1) }
    }
}

impl Sample {
    fn offer(&mut self, call: Call) {
        self.seen += 1;
        if self.random.f64() >= self.chance {
            return;
        }
        self.bytes += call.bytes();
        self.calls.push(call);
        if self.bytes > KEPT_BYTES_MAX {
            self.chance /= 2.0;
            self.calls.retain(|_| self.random.bool());
            self.bytes = self.calls.iter().map(Call::bytes).sum();
        }
    }
}

fn differs_only_in_digits(one: &[u8], other: &[u8]) -> bool {
    let is_no_digit = |byte: &&u8| !byte.is_ascii_digit();
    one != other && one.iter().filter(is_no_digit).eq(other.iter().filter(is_no_digit))
}

/// Over ten thousand usual calls even after a halving, so that a share is right within a point.
const KEPT_BYTES_MAX: usize = 6 << 20;

/// The scripts of one burst must all be among the recent ones.
const RECENT_SCRIPTS: usize = BURST_CALLS_MAX as usize;

/// A longer gap is taken for the seam between two logs.
const SILENCE_MAX: Duration = Duration::from_secs(60);
