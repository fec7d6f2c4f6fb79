//! Commits the writes of a run as they were called, so that subscribers get the keyspace notifications of one server.
//!
//! A key that gets the value of its copy causes only a `restore` or a `del`. That is cheapest, and no client can tell unless it has
//! subscribed. If one has, each key instead gets all of its writes, in the order of the calls. They find the value that the run began with,
//! because the key is locked. Only an expiry or an eviction can change that, so these commands surround the writes:
//!
//! - Before them, a RESTORE without REPLACE brings back a small value that has vanished. It fails while the key exists.
//! - After them, a PEXPIREAT with NX gives such a key its expiry. It changes nothing if the key has one.
//!
//! Neither causes a notification unless the key has vanished. [`fields`] does the same for the fields of a hash. Each write has one key: a
//! command that computes on others is [`derived`] from its result, and SPOP and MOVE get a [`stand_in`]. If weft cannot repeat a write, its
//! key is left out. That key then [commits as usual](crate::copy::written), unless a client [would hear that](crate::heard).

pub(crate) mod derived;
mod fields;
mod modules;
mod stand_in;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::ops::RangeInclusive;

use bytes::Bytes;
use futures::future::join_all;
use weft_redis::command::{self, Access, Effect, Flags, KeyRef, Keys, Part, ValueType};
use weft_redis::dump::{self, Format};
use weft_redis::resp::{Request, parse_number};
use weft_routing::route::{self, Place, Routed};
use weft_routing::slot_map::ShardId;
use weft_shards::upstream::{give_way, reply_room};
use weft_txn::ExecError;

use self::derived::Derivation;
use self::fields::{ExpiringFields, FieldExpiry, on_fields};
use self::stand_in::{Event, MOVE_FROM, MOVE_TO, Notices, SPOP};
use crate::call::{Call, Calls, HUGE};
use crate::clocks::Conversion;
use crate::command::CrossShardCommand;
use crate::computations::Computations;
use crate::copy::image::{Image, Item, Name, digits, with_key};
use crate::copy::written::{Change, FAR_MS, Outcome, Replay, may_hide_fields, with_reply_ignored};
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
    /// The keys that may have expiring elements which weft cannot read.
    unreadable: BTreeSet<Name>,
    /// The keys with an expiry that may have passed during the run, or may pass before commit without a way to bring them back.
    fleeting: BTreeSet<Name>,
    /// The client's command that has first given a key such an expiry. No key expires during a script.
    shortened_by: BTreeMap<Name, usize>,
    writes: Vec<Write>,
    /// The keys that the calls may have written, and those among them that commit as usual.
    written: BTreeSet<Name>,
    left_out: BTreeSet<Name>,
    /// The run has not noted a value that a call has derived.
    lacks_values: bool,
}

struct Hash {
    before: ExpiringFields,
    after: ExpiringFields,
    /// The fields that the calls have written.
    written: BTreeSet<Bytes>,
}

/// What one call has done to one key.
struct Write {
    /// The index of the client's command.
    writer: usize,
    action: Action,
    key: Name,
    /// A full server refuses the call.
    needs_memory: bool,
}

enum Action {
    Run(Request),
    /// Sets a time to live. It has the milliseconds, unless the call has named a point in time after the run.
    Expire(Option<i64>),
    Derive(Box<Derivation>),
    /// Ends the key as the source of a RENAME.
    RenameAway,
    /// Does what a write with this event has done.
    StandIn(Event, Vec<Request>),
}

impl Action {
    /// The event of its call, if its commands have others.
    fn replaced_event(&self) -> Option<Event> {
        match self {
            Self::StandIn(event, _) => Some(*event),
            Self::Derive(derivation) if derivation.name == "move" => Some(MOVE_TO),
            _ => None,
        }
    }
}

/// A time to live, as a call has set it.
#[derive(Clone, Copy)]
enum Expiry {
    /// The call has deleted the key or the field.
    Passed,
    /// At this time, which is after the run.
    At(i64),
    /// After so many milliseconds.
    After(i64),
}

impl Computations {
    /// Whether it is worth asking the shards of `job` for subscribers. Scripts that need no other participant must have the events that
    /// they would have in place, also if notifications were switched on since the last probe.
    pub(super) fn may_replay(&self, search: &Search, job: Job<'_>) -> bool {
        if search.is_for_scripts() || search.has_subscribers || self.shards.abilities().may_notify {
            return true;
        }
        let places = job.commands.iter().flat_map(CrossShardCommand::places);
        job.commands.iter().any(CrossShardCommand::is_script) && !route::are_several(places)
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
        let Some((began_ms, now_ms)) = worked.began_ms.zip(worked.now_ms).filter(|_| !search.by_value) else {
            return Ok(Replay::default());
        };
        // The notes and the values are in memory once already.
        let bytes = worked.written_bytes() + items.iter().map(Item::bytes).sum::<usize>();
        reply_room::can_afford((1 + room::COPIES) * bytes).ok_or(Setback::NoRoom)?;
        let mut log = Log::new(items, worked, began_ms..=now_ms, self.shards.abilities().evicts);
        let mut calls = Calls::of(job.commands, job.proto, Some(worked), &worked.looks);
        while let Some(mut call) = calls.next(|_| false).await? {
            // A write to another database has lost its name, because its words alone do not tell where its keys are.
            if let name @ ("copy" | "move") = job.commands[call.id.0].spec.name {
                call.name = name;
            }
            if !job.commands[call.id.0].is_unheard && log.add(&call, review).is_none() {
                log.left_out.extend(call.written.iter().cloned());
                log.fleeting.extend(call.written.iter().filter(|_| call.touch.part == Part::Expiry).cloned());
            }
            log.written.extend(call.written);
        }
        if (log.lacks_values || worked.has_cut_notes()) && !search.is_group() && !replace(&mut search.notes_all_writes, true) {
            return Err(Setback::More);
        }
        let soon_ms = self.shards.config.latest_commit().as_millis() as i64;
        for item in items.iter().filter(|item| log.written.contains(&item.name())) {
            let left_ms = item.expires_ms().zip(worked.now_at(item)).map_or(i64::MAX, |(expires_ms, now_ms)| expires_ms - now_ms);
            if left_ms <= 0 && job.tries < EXPIRY_TRIES_MAX {
                return Err(Setback::Again);
            }
            // A large value that vanishes before commit stays gone, as it does without subscribers.
            let is_whole = item.partial_copy.is_none() && !item.is_opaque;
            if left_ms <= 0 || left_ms < soon_ms && is_whole && revival(item).is_none() {
                log.left_out.insert(item.name());
                log.fleeting.insert(item.name());
            }
        }
        log.writes.retain(|write| !log.left_out.contains(&write.key));
        self.try_derived(&mut log, Conversion::of(job.commands, items, worked), worked).await?;
        let notices = self.notices_for(&log).await;
        Ok(log.replay(worked, &notices, |place| self.unused_name(place)).await?)
    }

    /// The notices at the shards where other commands stand in for writes of `log`.
    async fn notices_for(&self, log: &Log<'_>) -> BTreeMap<ShardId, Notices> {
        let replaced = log.writes.iter().filter(|write| write.action.replaced_event().is_some());
        let shards = BTreeSet::from_iter(replaced.map(|write| log.keys[&write.key].0.place.shard));
        let asked = shards.into_iter().map(async |shard| Some((shard, Notices::at(&self.shards, shard).await?)));
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Prepares the values that the writes of `log` have derived for their shards, and asks those whether they can take them.
    async fn try_derived(&self, log: &mut Log<'_>, conversion: Option<Conversion>, worked: &Worked) -> Round<()> {
        let (mut changes, mut derivations) = (Vec::new(), Vec::new());
        for Write { action, key, .. } in &mut log.writes {
            let Action::Derive(derivation) = action else { continue };
            let (item, _) = log.keys[&*key];
            if let Some((conversion, value)) = conversion.as_ref().zip(derivation.value.as_mut()) {
                conversion.apply(value, item);
            }
            changes.push(Change { item, after: derivation.value.take(), effects: None, writers: Vec::new() });
            derivations.push(derivation);
        }
        self.try_out(&mut changes, worked).await?;
        for (derivation, change) in derivations.into_iter().zip(changes) {
            derivation.value = change.after;
        }
        Ok(())
    }
}

impl<'a> Log<'a> {
    /// For the run on `items` that has `worked` in this `period`, before any of its calls.
    fn new(items: &'a [Item], worked: &'a Worked, period: RangeInclusive<i64>, evicts: bool) -> Self {
        let mut log = Self {
            keys: BTreeMap::new(),
            period,
            evicts,
            hashes: BTreeMap::new(),
            unreadable: BTreeSet::new(),
            fleeting: BTreeSet::new(),
            shortened_by: BTreeMap::new(),
            writes: Vec::new(),
            written: BTreeSet::new(),
            left_out: BTreeSet::new(),
            lacks_values: false,
        };
        for (item, after) in items.iter().zip(&worked.after).filter(|(item, _)| item.write) {
            let after = after.as_ref().and_then(Option::as_ref);
            if log.add_fields(item, after).is_none() {
                log.unreadable.insert(item.name());
            }
            log.keys.insert(item.name(), (item, after));
        }
        log
    }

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
        let is_write = |name: &Name| command::effect(&call.request, &call.frame, &name.1) > Effect::Nothing;
        // A cut note also stands for calls with other replies.
        if !call.written.iter().any(|name| call.id.1 == CUT || is_write(name)) {
            return Some(());
        }
        if derived::is_derivation(call.name) {
            return self.add_derivation(call);
        }
        if call.arg(0) == REPEATED_POP_GOES_ON
            && let Some(Write { action: Action::StandIn(_, requests), key, .. }) = self.writes.last_mut()
            && call.written.contains(key)
        {
            requests.push(call.request.clone());
            return Some(());
        }
        if let Some(requests) = modules::requests(call) {
            return requests.into_iter().try_for_each(|request| self.push(call, (call.db, request.arg_bytes(1)), Action::Run(request)));
        }
        let mut keys = Vec::from_iter(call.keys.iter().map(|at| (*at, (call.db, call.request.arg_bytes(*at)))));
        // weft may not know where the keys of a call are, or one may be in another database.
        if !call.written.is_subset(&keys.iter().map(|(_, name)| name.clone()).collect()) {
            return None;
        }
        if (call.touch.kind, call.touch.part) == (ValueType::List, Part::Move) {
            // A server notifies of the push first.
            keys.reverse();
        }
        let mut seen = BTreeSet::new();
        for (at, name) in keys {
            // Only MSET does more for a key that it names twice.
            let is_new = seen.insert(name.clone()) || call.is_among("mset msetex msetnx");
            if !is_new || !call.written.contains(&name) || !is_write(&name) {
                continue;
            }
            if self.unreadable.contains(&name) && matches!(call.touch.kind, ValueType::Hash | ValueType::Set) {
                return None;
            }
            for action in self.actions(call, at, &name, review)? {
                self.push(call, name.clone(), action)?;
            }
            if let (ValueType::Hash, Some(hash)) = (call.touch.kind, self.hashes.get_mut(&name)) {
                hash.written.extend(call.elements()?.map(Bytes::copy_from_slice));
            }
        }
        Some(())
    }

    /// Adds `call`, which has derived a key from others.
    fn add_derivation(&mut self, call: &Call) -> Option<()> {
        let source = (call.db, call.request.arg_bytes(1));
        let (key, end_of_source) = match call.name {
            "move" => {
                let unlink = Action::StandIn(MOVE_FROM, vec![with_key(&["UNLINK"], &source.1)]);
                (call.written.iter().find(|name| **name != source)?.clone(), Some(unlink))
            }
            _ if call.touch.part == Part::Rename => ((call.db, call.request.arg_bytes(2)), Some(Action::RenameAway)),
            _ if call.written.len() > 1 => return None,
            _ => (call.written.last()?.clone(), None),
        };
        // The run has noted the source only after the search has overwritten it.
        if call.name.starts_with("geo") && call.keys.iter().all(|at| call.arg(*at) == key.1) {
            return self.push(call, key, Action::Run(call.request.clone()));
        }
        let derivation = Derivation::of(call);
        self.lacks_values |= derivation.is_none();
        if let Some(action) = end_of_source {
            self.push(call, source, action)?;
        }
        self.push(call, key, Action::Derive(Box::new(derivation?)))
    }

    /// Adds what `call` has done to `key`. `None` if it is unknown what the call has found there.
    fn push(&mut self, call: &Call, key: Name, action: Action) -> Option<()> {
        let may_have_expired = self.shortened_by.get(&key).is_some_and(|writer| *writer != call.id.0);
        if !self.keys.contains_key(&key) || may_have_expired {
            return None;
        }
        if matches!(action, Action::Expire(Some(time_ms)) if time_ms <= self.period.end() - self.period.start()) {
            self.fleeting.insert(key.clone());
            self.shortened_by.insert(key.clone(), call.id.0);
        }
        // weft may not have learnt the write of a module.
        let needs_memory = command::named(call.name.as_bytes()).is_none_or(|spec| spec.flags.contains(Flags::DENYOOM));
        self.writes.push(Write { writer: call.id.0, action, key, needs_memory });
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
            "set" => return self.set(call, key, call.arg(2), 3),
            "msetex" => return self.set(call, key, call.arg(at + 1), 2 + 2 * call.keys.len()),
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
            "spop" => Action::StandIn(SPOP, Effects::of_call(call, key, None, false)?),
            "srem" if call.arg(0) == REPEATED_POP => Action::StandIn(SPOP, vec![call.request.clone()]),
            _ if call.is_among(REPEATABLE) => Action::Run(call.request.clone()),
            "xclaim" if call.integer(4)? > 0 => {
                // No reply tells which deliveries of deleted entries it has ended. A claim for which no entry is idle enough ends just those.
                let idle = digits(HUGE);
                let head = [&b"XCLAIM"[..], call.arg(2), call.arg(3), &idle];
                let ending = run(&Vec::from_iter(head.into_iter().chain(call.args(5).take(call.claim()? - 5))));
                return Some([ending].into_iter().chain(Effects::of_call(call, key, None, false)?.into_iter().map(Action::Run)).collect());
            }
            _ => {
                let trims_to = review.effects.get(name).and_then(|effects| effects.trims_to.get(&call.id));
                let is_whole = self.keys.get(name)?.0.partial_copy.is_none();
                let commands = Effects::of_call(call, key, trims_to.copied(), is_whole)?;
                return Some(commands.into_iter().map(Action::Run).collect());
            }
        };
        Some(vec![action])
    }

    /// What `call`, a SET or MSETEX of `value` with its options from position `at` on, has done to `key`.
    fn set(&self, call: &Call, key: &[u8], value: &[u8], mut at: usize) -> Option<Vec<Action>> {
        let is_stored = command::effect(&call.request, &call.frame, key) == Effect::Written;
        if !is_stored {
            // With GET, the reply does not tell whether a comparison of values has succeeded. It has the same result at commit.
            let has = |options| (3..call.argc()).any(|at| call.is(at, options));
            return Some(Vec::from_iter((has("get") && has(COMPARISONS)).then(|| Action::Run(call.request.clone()))));
        }
        let mut words = vec![&b"SET"[..], value];
        let mut expiry = None;
        while at < call.argc() {
            if call.is(at, "keepttl") {
                words.push(call.arg(at));
            } else if call.is(at, "ex px exat pxat") {
                match self.read_expiry(call, call.arg(at), at + 1)? {
                    // Some servers leave such a key to expire later, and others delete it.
                    Expiry::Passed => words.extend([&b"PXAT"[..], b"1"]),
                    _ => expiry = Some(self.expiry(call, key, call.arg(at), at + 1)?),
                }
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
            Expiry::After(time_ms) if time_ms <= self.period.end() - self.period.start() => return None,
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

    /// The time in the word number `at` of `call`. `unit` is as in the options of SET. `None` if it is a point during the run.
    fn read_expiry(&self, call: &Call, unit: &[u8], at: usize) -> Option<Expiry> {
        let unit = unit.to_ascii_lowercase();
        let number: i64 = parse_number(call.arg(at))?;
        let time_ms = number.checked_mul(if unit.starts_with(b"p") { 1 } else { 1000 })?;
        let is_absolute = unit.ends_with(b"at");
        let has_passed = if is_absolute { time_ms <= *self.period.start() } else { time_ms <= 0 };
        if has_passed {
            return Some(Expiry::Passed);
        }
        if is_absolute {
            return (time_ms > *self.period.end()).then_some(Expiry::At(time_ms));
        }
        Some(Expiry::After(time_ms))
    }

    /// The commands for the keys that are not left out. `spare` makes an internal name at a place.
    async fn replay(
        self,
        worked: &Worked,
        notices: &BTreeMap<ShardId, Notices>,
        spare: impl Fn(Place) -> Result<Bytes, ExecError>,
    ) -> Result<Replay, ExecError> {
        let ends_soon = |(item, after): &(&Item, Option<&Image>)| {
            after.zip(worked.now_at(item)).is_some_and(|(after, now_ms)| (1..now_ms + IMMINENT_MS).contains(&after.expires_ms))
        };
        let expiring = self.left_out.iter().filter(|name| self.fleeting.contains(*name) || self.keys.get(*name).is_some_and(ends_soon));
        let mut replay = Replay { keys: &self.written - &self.left_out, expiring: expiring.cloned().collect(), commands: Vec::new() };
        for name in BTreeSet::from_iter(self.writes.iter().map(|write| &write.key)) {
            give_way().await;
            let (item, after) = self.keys[name];
            let key = &item.key[..];
            if let Some(request) = revival(item).filter(|_| self.evicts || item.expires_ms().is_some()) {
                replay.commands.push((0, staged(item, request, false)?, Outcome::MayFail));
            }
            if may_hide_fields(item) {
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
        for Write { writer, action, key: name, needs_memory } in self.writes {
            give_way().await;
            let (item, after) = self.keys[&name];
            let (key, expires_ms) = (&item.key[..], after.map_or(0, |after| after.expires_ms));
            let now_ms = worked.now_at(item).ok_or(ExecError::Unreachable)?;
            // A time that has passed by commit would delete the key, which then never sends `expired`.
            let is_imminent = (1..now_ms + IMMINENT_MS).contains(&expires_ms) || self.fleeting.contains(&name);
            let event = action.replaced_event();
            let mut requests = match action {
                Action::Run(request) => vec![request],
                Action::StandIn(_, requests) => requests,
                Action::Expire(Some(time_ms)) if is_imminent => vec![with_key(&["PEXPIRE", &time_ms.to_string()], key)],
                // Only the last expiry lasts, and the scripts may have read it.
                Action::Expire(_) if expires_ms > 0 => vec![with_key(&["PEXPIREAT", &expires_ms.to_string()], key)],
                Action::Expire(_) => vec![with_key(&["PEXPIREAT", FAR_MS], key)],
                Action::Derive(derivation) => derivation.requests(key, &spare(item.place)?, now_ms),
                Action::RenameAway => {
                    let spare = spare(item.place)?;
                    vec![derived::transfer("rename", key, &spare), with_key(&["UNLINK"], &spare)]
                }
            };
            if let Some((event, notices)) = event.zip(notices.get(&item.place.shard)) {
                requests = notices.enclose(requests, event, &name);
            }
            let outcome = if expires_ms > 0 || item.expires_ms().is_some() { Outcome::MayFail } else { Outcome::MustSucceed };
            for request in requests {
                // A full server judges a script by its first write.
                let is_first = last_writer.replace(writer) != Some(writer);
                replay.commands.push((writer, staged(item, request, is_first && needs_memory)?, outcome));
            }
        }
        Ok(replay)
    }
}

/// The command that brings `item` back without its expiry, if weft has the whole value and may write the key.
fn revival(item: &Item) -> Option<Request> {
    let payload = item.copy.as_ref()?.dump().filter(|_| item.write && item.partial_copy.is_none() && !item.is_opaque)?;
    Some(with_key(&[&b"RESTORE"[..], b"0", payload], &item.key))
}

fn staged(item: &Item, request: Request, needs_memory: bool) -> Result<Routed, ExecError> {
    with_reply_ignored(with_spare(item.place, &item.key, request)?, needs_memory)
}

/// `request` as a command at `place`, whose keys are at most `key` and an internal name there. Only `key` needs a lock.
pub(crate) fn with_spare(place: Place, key: &[u8], request: Request) -> Result<Routed, ExecError> {
    let position = (1..request.argc()).find(|at| request.arg(*at) == key);
    let keys = Keys::from_iter(position.map(|at| KeyRef { index: at as u32, access: Access::Write }));
    // weft may not have learnt the write of a module.
    let spec = command::lookup(&request).ok().or_else(|| command::named(b"restore")).ok_or(ExecError::Unreachable)?;
    Ok(Routed::new(spec, request, place, keys))
}

/// A key that expires during a run is gone for the next one, as soon as its own shard's clock has caught up.
const EXPIRY_TRIES_MAX: usize = 8;

/// A shorter time to live counts from the commit.
const IMMINENT_MS: i64 = 1000;

/// How `chance.lua` spells the first SREM, and each further one, by which a run repeats the SPOP of an earlier run.
const REPEATED_POP: &[u8] = b"sREM";
const REPEATED_POP_GOES_ON: &[u8] = b"srEM";

/// Further commands of one key whose result depends only on its value.
const REPEATABLE: &str = "delifeq getdel getset hpersist incrbyfloat persist pfadd setnx xsetid zremrangebylex";

/// The options of SET that compare the value.
const COMPARISONS: &str = "ifeq ifne ifdeq ifdne";
