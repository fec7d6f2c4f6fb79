//! The plain server of the search. It tells what a step does to given values of its keys, and each answer is remembered.
//!
//! The server keeps a copy of every value that has occurred, so a [`Value`] is a small number. No key expires there. A short time to live
//! becomes a [long one](stand_in) that tells which it was, and the search decides when it ends.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::SystemTime;

use super::commands::{GENERIC, LIBRARY, each};
use super::normal::{all_normal, error, normal};
use super::step::{Case, Step};
use crate::support::{Client, Flavor, Reply, Server, encode};

/// The content and the time to live of a key.
pub(super) type Value = u32;
pub(super) const ABSENT: Value = 0;

/// What a step does.
pub(super) struct Effect {
    /// In its normal form.
    pub(super) reply: Reply,
    /// The values of the step's keys afterwards.
    pub(super) values: Vec<Value>,
}

pub(super) struct Plain {
    _server: Server,
    main: Client,
    watcher: Client,
    /// The name of each value's copy: its type, the thousands of seconds that it lives, and a digest.
    names: Vec<String>,
    numbers: HashMap<String, Value>,
    effects: HashMap<(usize, Vec<Value>), Arc<Effect>>,
    touches: HashMap<(usize, Vec<Value>, usize), bool>,
    /// The digests of [`PUT`] and [`KEEP`].
    scripts: [String; 2],
}

impl Plain {
    pub(super) fn start(flavor: Flavor) -> Self {
        let server = Server::start(flavor, &[]);
        let (mut main, watcher) = (server.client(), server.client());
        main.must_bulk(&["FUNCTION", "LOAD", LIBRARY], "swarm");
        let [put, keep, _] = [PUT, KEEP, GENERIC].map(|text| main.call(&["SCRIPT", "LOAD", text]).text().expect("a digest"));
        let (numbers, effects, touches) = Default::default();
        Self { _server: server, main, watcher, names: Vec::new(), numbers, effects, touches, scripts: [put, keep] }
    }

    /// Forgets the previous program.
    pub(super) fn begin(&mut self, resp3: bool) {
        self.main.call(if resp3 { "HELLO 3" } else { "HELLO 2" });
        self.main.must_ok("FLUSHALL");
        (self.names, self.numbers) = (vec![String::new()], [(String::new(), ABSENT)].into());
        (self.effects, self.touches) = Default::default();
    }

    /// How often the server was asked about this program.
    pub(super) fn questions(&self) -> usize {
        self.effects.len() + self.touches.len()
    }

    /// The type of `value`, as TYPE names it.
    pub(super) fn kind(&self, value: Value) -> &str {
        self.names[value as usize].split(' ').next().unwrap_or_default()
    }

    /// Whether `value` has any time to live.
    pub(super) fn is_volatile(&self, value: Value) -> bool {
        self.thousands(value).is_some()
    }

    /// The index of the short time to live of `value`.
    pub(super) fn life(&self, value: Value) -> Option<usize> {
        self.thousands(value).filter(|time| (FIRST_LIFE..FAR).contains(time)).map(|time| (time - FIRST_LIFE) as usize)
    }

    fn thousands(&self, value: Value) -> Option<i64> {
        self.names[value as usize].split(' ').nth(1)?.parse().ok()
    }

    /// What the step at `index` does if its keys have `values`. Steps with the same commands may use one index.
    pub(super) fn effect(&mut self, case: &Case<'_>, index: usize, values: &[Value]) -> Arc<Effect> {
        let (step, question) = (&case.steps[index], (index, values.to_vec()));
        if let Some(effect) = self.effects.get(&question) {
            return Arc::clone(effect);
        }
        if !self.meets_conditions(case, step, values) {
            return Arc::clone(self.effects.entry(question).or_insert(Arc::new(Effect { reply: Reply::Nil, values: values.to_vec() })));
        }
        self.main.send_raw([self.script(0, case, step, values), in_multi(step), self.script(1, case, step, &[])].concat());
        assert_eq!(self.main.receive(), Reply::Nil);
        let reply = self.receive_reply(case, step);
        let Reply::Array(names) = self.main.receive() else { panic!("the values are not kept") };
        let after = each(step.keys).zip(names).zip(values).map(|((key, name), before)| {
            // The DUMP of a value may change without a write.
            if step.writes & 1 << key == 0 { *before } else { self.number(name.text().expect("a name")) }
        });
        let effect = Arc::new(Effect { reply, values: after.collect() });
        self.effects.insert(question, Arc::clone(&effect));
        effect
    }

    /// Whether that step breaks a watch of `key`.
    pub(super) fn touches(&mut self, case: &Case<'_>, index: usize, values: &[Value], key: usize) -> bool {
        let (step, question) = (&case.steps[index], (index, values.to_vec(), key));
        if let Some(known) = self.touches.get(&question) {
            return *known;
        }
        if !self.meets_conditions(case, step, values) {
            return false;
        }
        self.watcher.send_raw([self.script(0, case, step, values), encode(&[b"WATCH", &case.program.keys[key][..]])].concat());
        assert_eq!([self.watcher.receive(), self.watcher.receive()], [Reply::Nil, Reply::ok()]);
        self.main.send_raw(in_multi(step));
        self.receive_reply(case, step);
        self.watcher.send_raw([encode("MULTI"), encode("EXEC")].concat());
        let [_, exec] = [self.watcher.receive(), self.watcher.receive()];
        *self.touches.entry(question).or_insert(exec == Reply::NilArray)
    }

    /// Whether the conditions of `step` hold for these `values`. The server has no conditions of its own.
    fn meets_conditions(&mut self, case: &Case<'_>, step: &Step, values: &[Value]) -> bool {
        let mut words = step.conditions.iter();
        while let Some((test, key)) = words.next().zip(words.next()) {
            self.main.send_raw([self.script(0, case, step, values), encode(&[b"GET", &key[..]])].concat());
            let [_, found] = [self.main.receive(), self.main.receive()];
            let holds = match test.starts_with(b"IF").then(|| Reply::Bulk(words.next().expect("a value").clone())) {
                Some(value) => !matches!(found, Reply::Error(_)) && (found == value) == (test == b"IFEQ"),
                None => (found == Reply::Nil) == (test == b"NX"),
            };
            if !holds {
                return false;
            }
        }
        true
    }

    /// The call of one of `scripts` with the keys of `step`, and the names of `values`.
    fn script(&self, which: usize, case: &Case<'_>, step: &Step, values: &[Value]) -> Vec<u8> {
        let count = step.keys.count_ones().to_string();
        let mut words = vec![b"EVALSHA", self.scripts[which].as_bytes(), count.as_bytes()];
        words.extend(each(step.keys).map(|key| &case.program.keys[key][..]));
        words.extend(values.iter().map(|value| self.names[*value as usize].as_bytes()));
        encode(&words[..])
    }

    fn receive_reply(&mut self, case: &Case<'_>, step: &Step) -> Reply {
        let mut queued: Vec<Reply> = (0..=step.commands.len()).map(|_| self.main.receive()).collect();
        match self.main.receive() {
            Reply::Array(replies) if step.is_transaction => all_normal(&step.commands, replies, case.known.world, SystemTime::now()),
            Reply::Array(mut replies) => normal(&step.commands[0], replies.swap_remove(0), case.known.world, SystemTime::now()),
            Reply::Error(text) if step.is_transaction => error(text, case.known.world),
            _ => normal(&step.commands[0], queued.swap_remove(1), case.known.world, SystemTime::now()),
        }
    }

    fn number(&mut self, name: String) -> Value {
        *self.numbers.entry(name).or_insert_with_key(|name| {
            self.names.push(name.clone());
            self.names.len() as Value - 1
        })
    }
}

/// The milliseconds that stand for the short time to live with this `index`.
pub(super) fn stand_in(index: usize) -> u64 {
    1_000_000 * (FIRST_LIFE as u64 + index as u64)
}

/// Inside MULTI, a blocking command does not block.
fn in_multi(step: &Step) -> Vec<u8> {
    [&encode("MULTI")[..], &step.encoded, &encode("EXEC")].concat()
}

/// In thousands of seconds: the programs' long times to live are below the first, and their moments in the future above the second.
pub(super) const FIRST_LIFE: i64 = 10;
pub(super) const FAR: i64 = 100_000;

/// Gives each key the value with the name in its argument.
const PUT: &str = "for place, key in ipairs(KEYS) do
    if ARGV[place] == '' then redis.call('DEL', key) else assert(redis.call('COPY', ARGV[place], key, 'REPLACE') == 1) end
end";

/// Keeps a copy of each key, and returns the names of the copies.
const KEEP: &str = "local names = {}
for place, key in ipairs(KEYS) do
    local dump, left = redis.call('DUMP', key), redis.call('PTTL', key)
    names[place] = ''
    if dump then
        names[place] = table.concat({redis.call('TYPE', key).ok, left < 0 and '-' or math.floor(left / 1e6 + 0.5), redis.sha1hex(dump)}, ' ')
        redis.call('COPY', key, names[place])
    end
end
return names";
