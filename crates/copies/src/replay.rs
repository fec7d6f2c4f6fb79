//! Commits the writes of a run as they were called, so that subscribers get the keyspace notifications of one server.
//!
//! A key that gets the value of its copy causes only a `restore` or a `del`. That is cheapest, and no client can tell unless it has
//! subscribed. If one has, each key instead gets all of its writes, in the order of the calls. They find the value that the run began with,
//! because the key is locked. Only an expiry or an eviction can change that, so these commands surround the writes:
//!
//! - Before them, a RESTORE without REPLACE brings back a small value that has vanished. It fails while the key exists.
//! - After them, a PEXPIREAT with NX gives such a key its expiry. It changes nothing if the key has one.
//!
//! Neither causes a notification unless the key has vanished. [`fields`] does the same for the fields of a hash. A key whose writes might have
//! another result at commit is left out, and [commits as usual](crate::copy::written). So are the keys that are computed from it.
//!
//! A key is left out in these cases:
//!
//! - A module writes it, other than with a command of JSON, Bloom filters or vector sets for that key alone.
//! - It is computed from a key of another participant, or from one that may change before commit and that weft cannot restore: a large one,
//!   one that it only reads, or one with fields that expire.
//! - Its time ends during the run, or its shard has another version than the one that ran the script.
//! - A script's writes cross the shards of a cache. Or they exceed an eighth of `limits.clients_bytes_max`,
//!   `transactions.compute_bytes_max`, or 64 KiB in a group of scripts.

mod fields;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::ops::RangeInclusive;

use bytes::Bytes;
use weft_redis::command::{self, Effect, Flags, Part, ValueType};
use weft_redis::dump::{self, Format};
use weft_redis::resp::Request;
use weft_routing::route::{self, Routed};
use weft_shards::upstream::{give_way, reply_room};
use weft_txn::{ExecError, Shards};

use self::fields::{ExpiringFields, FieldExpiry, on_fields};
use crate::call::{Call, Calls};
use crate::command::CrossShardCommand;
use crate::computations::Computations;
use crate::copy::image::{Image, Item, Name, on_key, with_key};
use crate::copy::written::{FAR_MS, Outcome, Replay, may_hide_fields, with_reply_ignored};
use crate::effects::Effects;
use crate::notes::CUT;
use crate::partial_copy::Review;
use crate::room;
use crate::round::{Job, Round, Setback};
use crate::search::Search;
use crate::worked::Worked;

/// A run, and what its calls have written.
struct Log<'a> {
    /// Each key with its copy after the run.
    keys: BTreeMap<Name, (&'a Item, Option<&'a Image>)>,
    /// The compute shard's clock during the run.
    period: RangeInclusive<i64>,
    /// A shard may evict any key.
    evicts: bool,
    /// The hashes that had expiring fields before the run, or have after it.
    hashes: BTreeMap<Name, Hash>,
    writes: Vec<Write>,
    left_out: BTreeSet<Name>,
}

struct Hash {
    before: ExpiringFields,
    after: ExpiringFields,
    /// The fields that the calls have written.
    written: BTreeSet<Bytes>,
}

/// One command at commit.
struct Write {
    /// The index of the client's command.
    writer: usize,
    action: Action,
    /// The keys that it writes, and those that it only reads.
    written: Vec<Name>,
    read: Vec<Name>,
}

enum Action {
    Run(Request),
    /// Sets a time to live that has outlasted the run. It has the milliseconds, unless the call has named a point in time.
    Expire(Option<i64>),
}

/// A time to live, as a call has set it.
#[derive(Clone, Copy)]
enum Expiry {
    /// The call has deleted the key or the field.
    Passed,
    /// At this time, which is after the run.
    At(i64),
    /// After so many milliseconds, which are more than the run has taken.
    After(i64),
}

impl Computations {
    /// Whether it is worth asking the shards of `job` for subscribers. Scripts that need no other participant must have the events that
    /// they would have in place, also if notifications were switched on since the last probe.
    pub(super) fn may_replay(&self, search: &Search, job: Job<'_>) -> bool {
        if !job.commands.iter().any(CrossShardCommand::is_script) {
            return false;
        }
        let places = job.commands.iter().flat_map(CrossShardCommand::places);
        search.is_for_scripts() || self.shards.abilities().may_notify || !route::are_several(places)
    }

    /// The writes that commit as they were called, of the run of `job` on `items` that has `worked`.
    ///
    /// # Errors
    /// A [`Setback`] if another run can do better: one with complete notes, or one that finds a key absent which has expired during this one.
    pub(super) async fn replay(
        &self,
        search: &mut Search,
        job: Job<'_>,
        items: &[Item],
        worked: &Worked,
        review: &Review,
    ) -> Round<Replay> {
        let evicts = self.shards.abilities().evicts;
        let places = items.iter().map(|item| &item.place).chain(&search.watched);
        // Only whole values can commit across the shards of a cache, which may evict the locks.
        if search.by_value || evicts && route::are_several(places) {
            return Ok(Replay::default());
        }
        let Some((began_ms, now_ms)) = worked.began_ms.zip(worked.now_ms) else { return Ok(Replay::default()) };
        if !search.is_group() && worked.has_cut_notes() && !replace(&mut search.notes_all_writes, true) {
            return Err(Setback::More);
        }
        // The notes and the values are in memory once already.
        let bytes = worked.written_bytes() + items.iter().map(Item::bytes).sum::<usize>();
        reply_room::can_afford((1 + room::COPIES) * bytes).ok_or(Setback::NoRoom)?;
        let has_one_version = has_one_version(&self.shards);
        let mut log = Log {
            keys: BTreeMap::new(),
            period: began_ms..=now_ms,
            evicts,
            hashes: BTreeMap::new(),
            writes: Vec::new(),
            left_out: BTreeSet::new(),
        };
        for (item, after) in items.iter().zip(&worked.after) {
            let has_expired = item.expires_ms().is_some_and(|expires_ms| expires_ms <= now_ms);
            if has_expired && job.tries == 0 {
                return Err(Setback::Again);
            }
            // Another version may lack an option, or compute other digits.
            let has_other_version = !has_one_version && !item.is_opaque && worked.version != Some(item.version);
            let after = after.as_ref().and_then(Option::as_ref);
            if has_expired || has_other_version || log.add_fields(item, after).is_none() {
                log.left_out.insert(item.name());
            }
            log.keys.insert(item.name(), (item, after));
        }
        let mut calls = Calls::of(job.commands, job.proto, Some(worked), &worked.looks);
        while let Some(call) = calls.next(|_| false).await? {
            if log.add(&call, review).is_none() {
                log.left_out.extend(call.written);
            }
        }
        log.leave_out_dependents();
        Ok(log.replay().await?)
    }
}

impl Log<'_> {
    /// Notes the expiring fields of `item`, whose copy was `after` in the end. `None` if it may have expiring elements that weft cannot read.
    fn add_fields(&mut self, item: &Item, after: Option<&Image>) -> Option<()> {
        if item.copy.iter().filter_map(|copy| dump::format(copy.dump()?)).any(Format::is_unknown) {
            return None;
        }
        let hash = Hash { before: ExpiringFields::of(item.copy.as_ref())?, after: ExpiringFields::of(after)?, written: BTreeSet::new() };
        if !hash.before.is_empty() || !hash.after.is_empty() {
            self.hashes.insert(item.name(), hash);
        }
        Some(())
    }

    /// Adds the writes of `call`. `None` if no commands do the same.
    fn add(&mut self, call: &Call, review: &Review) -> Option<()> {
        let writer = call.id.0;
        let is_write = |name: &Name| command::effect(&call.request, &call.frame, &name.1) > Effect::Nothing;
        if is_repeatable_module_write(call) {
            let written = Vec::from_iter(call.written.iter().filter(|name| is_write(name)).cloned());
            if !written.is_empty() {
                self.writes.push(Write { writer, action: Action::Run(call.request.clone()), written, read: Vec::new() });
            }
            return Some(());
        }
        let mut keys = Vec::from_iter(call.keys.iter().map(|at| (*at, (call.db, call.request.arg_bytes(*at)))));
        // weft may not know where the keys of a call are, or one may be in another database.
        if !call.written.is_subset(&keys.iter().map(|(_, name)| name.clone()).collect()) {
            return None;
        }
        if computes_from_keys(call) {
            if call.written.iter().any(is_write) {
                let (written, read) = keys.into_iter().map(|(_, name)| name).partition(|name| call.written.contains(name));
                self.writes.push(Write { writer, action: Action::Run(call.request.clone()), written, read });
            }
            return Some(());
        }
        if (call.touch.kind, call.touch.part) == (ValueType::List, Part::Move) {
            // A server notifies of the push first.
            keys.reverse();
        }
        let mut seen = BTreeSet::new();
        for (at, name) in keys {
            // Only MSET does more for a key that it names twice.
            let is_new = seen.insert(name.clone()) || call.is_among("mset msetnx");
            if is_new && call.written.contains(&name) && is_write(&name) {
                let actions = self.actions(call, at, &name, review)?;
                let write = |action| Write { writer, action, written: vec![name.clone()], read: Vec::new() };
                self.writes.extend(actions.into_iter().map(write));
                if let (ValueType::Hash, Some(hash)) = (call.touch.kind, self.hashes.get_mut(&name)) {
                    hash.written.extend(call.elements()?.map(Bytes::copy_from_slice));
                }
            }
        }
        Some(())
    }

    /// What `call` has done to the key `name`, which is its word number `at`.
    fn actions(&self, call: &Call, at: usize, name: &Name, review: &Review) -> Option<Vec<Action>> {
        let key = &name.1[..];
        let run = |words: &[&[u8]]| Action::Run(with_key(words, key));
        if let Some(expiry) = FieldExpiry::of(call) {
            return self.field_expiry(call, name, expiry);
        }
        let action = match call.name {
            "del" | "unlink" => run(&[call.arg(0)]),
            "mset" | "msetnx" => run(&[b"SET", call.arg(at + 1)]),
            "set" => return self.set(call, key),
            "setex" => return Some(vec![run(&[b"SET", call.arg(3)]), self.expiry(call, key, b"ex", 2)?]),
            "psetex" => return Some(vec![run(&[b"SET", call.arg(3)]), self.expiry(call, key, b"px", 2)?]),
            "getex" if call.is(2, "persist") => run(&[b"PERSIST"]),
            "getex" => self.expiry(call, key, call.arg(2), 3)?,
            "expire" => self.expiry(call, key, b"ex", 2)?,
            "pexpire" => self.expiry(call, key, b"px", 2)?,
            "expireat" => self.expiry(call, key, b"exat", 2)?,
            "pexpireat" => self.expiry(call, key, b"pxat", 2)?,
            "hsetex" if call.is(call.behind(2, "nx xx fnx fxx keepttl"), "fields") => Action::Run(call.request.clone()),
            "hgetex" if call.is(2, "persist") => Action::Run(call.request.clone()),
            _ if call.is_among(REPEATABLE) => Action::Run(call.request.clone()),
            _ => {
                let trims_to = review.effects.get(name).and_then(|effects| effects.trims_to.get(&call.id));
                let is_whole = self.keys.get(name)?.0.partial_copy.is_none();
                let commands = Effects::of_call(call, key, trims_to.copied(), is_whole)?;
                return Some(commands.into_iter().map(Action::Run).collect());
            }
        };
        Some(vec![action])
    }

    /// What `call`, a SET, has done to `key`.
    fn set(&self, call: &Call, key: &[u8]) -> Option<Vec<Action>> {
        let is_stored = command::effect(&call.request, &call.frame, key) == Effect::Written;
        if !is_stored {
            // With GET, the reply does not tell whether a comparison of values has succeeded.
            let has = |options| (3..call.argc()).any(|at| call.is(at, options));
            return (!has("get") || !has(COMPARISONS)).then(Vec::new);
        }
        let mut words = vec![&b"SET"[..], call.arg(2)];
        let mut expiry = None;
        let mut at = 3;
        while at < call.argc() {
            if call.is(at, "keepttl") {
                words.push(call.arg(at));
            } else if call.is(at, "ex px exat pxat") {
                expiry = Some(self.expiry(call, key, call.arg(at), at + 1)?);
                at += 1;
            } else if call.is(at, COMPARISONS) {
                at += 1;
            } else if !call.is(at, "get nx xx") {
                return None;
            }
            at += 1;
        }
        Some([Action::Run(with_key(&words, key))].into_iter().chain(expiry).collect())
    }

    /// The expiry that `call` has given `key` by its word number `at`.
    fn expiry(&self, call: &Call, key: &[u8], unit: &[u8], at: usize) -> Option<Action> {
        match self.read_expiry(call, unit, at)? {
            // A SET leaves such a key to expire later, where the other commands delete it.
            Expiry::Passed if call.name == "set" => None,
            Expiry::Passed => Some(Action::Run(with_key(&["PEXPIRE", "0"], key))),
            Expiry::At(_) => Some(Action::Expire(None)),
            Expiry::After(time_ms) => Some(Action::Expire(Some(time_ms))),
        }
    }

    /// What `call`, which sets an `expiry` of fields, has done to the hash `name`.
    fn field_expiry(&self, call: &Call, name: &Name, expiry: FieldExpiry) -> Option<Vec<Action>> {
        let FieldExpiry { unit, at, names, store } = expiry;
        if names.is_empty() {
            return Some(Vec::new());
        }
        let (command, time_ms) = match self.read_expiry(call, &unit, at)? {
            Expiry::Passed => ("HPEXPIRE", 0),
            Expiry::At(time_ms) => ("HPEXPIREAT", time_ms),
            Expiry::After(time_ms) if time_ms < IMMINENT_MS => ("HPEXPIRE", time_ms),
            Expiry::After(time_ms) => {
                // The scripts may have read the exact time, which the fields show unless later calls have changed them all.
                let possible = self.period.start().saturating_add(time_ms)..=self.period.end().saturating_add(time_ms);
                let lasting = names.iter().filter_map(|field| self.hashes.get(name)?.after.expires_ms(field));
                lasting.filter(|time_ms| possible.contains(time_ms)).min().map_or(("HPEXPIRE", time_ms), |exact| ("HPEXPIREAT", exact))
            }
        };
        let expire = on_fields(&[command, &time_ms.to_string()], &name.1, &names);
        Some(store.into_iter().chain([expire]).map(Action::Run).collect())
    }

    /// The time in the word number `at` of `call`. `unit` is as in the options of SET. `None` if it may have passed during the run.
    fn read_expiry(&self, call: &Call, unit: &[u8], at: usize) -> Option<Expiry> {
        let unit = unit.to_ascii_lowercase();
        let number: i64 = str::from_utf8(call.arg(at)).ok()?.parse().ok()?;
        let time_ms = number.checked_mul(if unit.starts_with(b"p") { 1 } else { 1000 })?;
        let is_absolute = unit.ends_with(b"at");
        let has_passed = if is_absolute { time_ms < *self.period.start() } else { time_ms <= 0 };
        if has_passed {
            return Some(Expiry::Passed);
        }
        if is_absolute {
            return (time_ms > *self.period.end()).then_some(Expiry::At(time_ms));
        }
        (time_ms > self.period.end() - self.period.start()).then_some(Expiry::After(time_ms))
    }

    /// The keys of the commands that have several.
    fn joined(&self) -> BTreeSet<Name> {
        self.writes.iter().filter(|write| write.keys().count() > 1).flat_map(Write::keys).cloned().collect()
    }

    /// Leaves out the keys that a command computes from others, unless it will find those as in the run.
    fn leave_out_dependents(&mut self) {
        let joined = self.joined();
        let mut users: BTreeMap<&Name, Vec<&Write>> = BTreeMap::new();
        let mut pending = Vec::from_iter(&self.left_out);
        for write in &self.writes {
            write.keys().filter(|name| joined.contains(name)).for_each(|name| users.entry(name).or_default().push(write));
            if !self.is_repeatable(write, &joined) {
                pending.extend(&write.written);
            }
        }
        let mut left_out = BTreeSet::new();
        while let Some(name) = pending.pop() {
            left_out.insert(name.clone());
            pending.extend(users.remove(name).into_iter().flatten().flat_map(|write| &write.written));
        }
        self.left_out = left_out;
    }

    /// Whether `write` can run at commit, if all writes of its keys do.
    fn is_repeatable(&self, write: &Write, joined: &BTreeSet<Name>) -> bool {
        let items: Option<Vec<&Item>> = write.keys().map(|name| Some(self.keys.get(name)?.0)).collect();
        let Some(items) = items else { return false };
        let is_writable = write.written.iter().all(|name| self.keys[name].0.write);
        if !is_writable || items.iter().any(|item| item.place != items[0].place) {
            return false;
        }
        if !write.keys().any(|name| joined.contains(name)) {
            // A large value that vanishes before commit stays gone, as it does without subscribers.
            let is_whole = items[0].partial_copy.is_none() && !items[0].is_opaque;
            return !is_whole || self.is_there_at_commit(items[0]);
        }
        // A point in time may pass before commit, and another key would then be computed from an absent key or field.
        let has_expiring_fields = write.keys().any(|name| self.hashes.contains_key(name));
        !has_expiring_fields && !matches!(write.action, Action::Expire(None)) && items.iter().all(|item| self.is_there_at_commit(item))
    }

    fn is_there_at_commit(&self, item: &Item) -> bool {
        !self.may_vanish(item) || revival(item).is_some()
    }

    fn may_vanish(&self, item: &Item) -> bool {
        item.copy.is_some() && (self.evicts || item.expires_ms().is_some())
    }

    /// The commands for the keys that are not left out.
    async fn replay(mut self) -> Result<Replay, ExecError> {
        let joined = self.joined();
        self.writes.retain(|write| !write.written.iter().any(|name| self.left_out.contains(name)));
        let mut replay = Replay { keys: self.writes.iter().flat_map(Write::keys).cloned().collect(), commands: Vec::new() };
        for name in &replay.keys {
            give_way().await;
            let (item, after) = self.keys[name];
            let key = &item.key[..];
            if let Some(request) = revival(item).filter(|_| self.may_vanish(item)) {
                replay.commands.push((0, staged(item, request, false)?, Outcome::MayFail));
            }
            if item.write && may_hide_fields(item) {
                replay.commands.push((0, staged(item, with_key(&["UNLINK"], key), false)?, Outcome::MustSucceed));
            }
            if let Some(hash) = self.hashes.get(name) {
                for request in hash.before.revivals(key, &hash.written) {
                    replay.commands.push((0, staged(item, request, false)?, Outcome::MayFail));
                }
                for request in hash.after.expiries(key, &hash.written) {
                    replay.commands.push((usize::MAX, staged(item, request, false)?, Outcome::MayFail));
                }
            }
            if let Some(after) = after.filter(|after| after.expires_ms > 0) {
                let request = with_key(&["PEXPIREAT", &after.expires_ms.to_string(), "NX"], key);
                replay.commands.push((usize::MAX, staged(item, request, false)?, Outcome::MustSucceed));
            }
        }
        let mut last_writer = None;
        for Write { writer, action, written, .. } in self.writes {
            give_way().await;
            let (item, after) = self.keys[&written[0]];
            let expires_ms = after.map_or(0, |after| after.expires_ms);
            // A time that has passed by commit would delete the key, which then never sends `expired`.
            let is_imminent = (1..self.period.end() + IMMINENT_MS).contains(&expires_ms);
            let request = match action {
                Action::Run(request) => request,
                Action::Expire(Some(time_ms)) if is_imminent || joined.contains(&written[0]) => {
                    with_key(&["PEXPIRE", &time_ms.to_string()], &item.key)
                }
                // Only the last expiry lasts, and the scripts may have read it.
                Action::Expire(_) if expires_ms > 0 => with_key(&["PEXPIREAT", &expires_ms.to_string()], &item.key),
                Action::Expire(_) => with_key(&["PEXPIREAT", FAR_MS], &item.key),
            };
            // A full server judges a script by its first write.
            let is_first = last_writer.replace(writer) != Some(writer);
            let may_expire = expires_ms > 0 || item.expires_ms().is_some();
            replay.commands.push((
                writer,
                staged(item, request, is_first)?,
                if may_expire { Outcome::MayFail } else { Outcome::MustSucceed },
            ));
        }
        Ok(replay)
    }
}

impl Write {
    fn keys(&self) -> impl Iterator<Item = &Name> {
        self.written.iter().chain(&self.read)
    }
}

fn has_one_version(shards: &Shards) -> bool {
    let facts = shards.topology.facts();
    BTreeSet::from_iter(facts.values().map(|facts| (facts.version, facts.valkey_version))).len() == 1
}

/// Whether `call` gives a key a value that depends on other keys.
fn computes_from_keys(call: &Call) -> bool {
    call.touch.destination().is_some() && call.name != "restore" || call.is_among("georadius georadiusbymember pfmerge sort")
}

/// Whether `call` is a module's write whose result depends only on the value of its one key. weft need not know the command.
fn is_repeatable_module_write(call: &Call) -> bool {
    let name = call.arg(0).to_ascii_lowercase();
    let is_repeatable = REPEATABLE_MODULES.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
    is_repeatable && call.id.1 != CUT && call.written.iter().all(|(db, key)| *db == call.db && key == call.arg(1))
}

/// The command that brings `item` back without its expiry, if weft has the whole value and may write the key.
fn revival(item: &Item) -> Option<Request> {
    let payload = item.copy.as_ref()?.dump().filter(|_| item.write && item.partial_copy.is_none() && !item.is_opaque)?;
    Some(with_key(&[&b"RESTORE"[..], b"0", payload], &item.key))
}

/// `request` as a command at the place of `item`. A full server refuses it only if it `is_first` and needs memory.
fn staged(item: &Item, request: Request, is_first: bool) -> Result<Routed, ExecError> {
    let (command, is_deniable) = match command::lookup(&request) {
        Ok(spec) => (on_key(item, request)?, spec.flags.contains(Flags::DENYOOM)),
        // A module's write that weft has not learnt has its key where UNLINK has.
        Err(_) => (Routed { request, ..on_key(item, with_key(&["UNLINK"], &item.key))? }, true),
    };
    let needs_memory = is_first && is_deniable;
    with_reply_ignored(command, needs_memory)
}

/// A shorter time to live counts from the commit.
const IMMINENT_MS: i64 = 1000;

/// Further commands of one key whose result depends only on its value.
const REPEATABLE: &str = "delex delifeq getdel getset hpersist incrbyfloat persist pfadd setnx xackdel xdelex xsetid";

/// How the names of such commands of modules begin.
const REPEATABLE_MODULES: [&str; 5] = ["json.", "bf.", "vadd", "vrem", "vsetattr"];

/// The options of SET that compare the value.
const COMPARISONS: &str = "ifeq ifne ifdeq ifdne";
