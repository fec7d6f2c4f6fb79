//! Runs commands that write several databases of one static shard in one step, without a record (protocol §6).
//!
//! Records would not do. Each database commits and releases its locks by itself, so it could be free again before a command of another
//! database writes there. Instead one connection watches and checks the locks in all these databases, and then runs a MULTI.
//!
//! A failed MULTI consumes its watches. So an EXEC with a client's watch or with conditions holds its keys meanwhile. Its MULTI begins by
//! releasing them, because a script could see the locks, or take them to another database by SWAPDB.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;

use bytes::Bytes;
use tokio::time::Instant;
use weft_redis::resp::{EXEC, Info, MULTI, Proto, Request, is_error};
use weft_routing::route::{Place, Routed};
use weft_shards::upstream::{Leased, Node};

use super::Hold;
use crate::one_phase::{lost, native_replies, refused};
use crate::outcome::{ExecError, Executed, require};
use crate::protocol::hold::{has_all, looks};
use crate::protocol::internal_keys::{self, WILDCARD};
use crate::protocol::lock::named;
use crate::protocol::part::{Parts, divide, divide_if};
use crate::protocol::watch::Fate;
use crate::protocol::{Batch, Condition, KeyLock, LockKeys, LockMode, guarded};
use crate::shards::target::{Attempt, Redirect, Target};
use crate::single;
use crate::wait::{GiveUp, Waits};
use crate::watch::Watch;
use crate::watch::exec_start::ExecStart;

/// Runs `commands` of a single server, among which is a script that may write any of its `databases`.
pub(crate) async fn run(waits: &Rc<Waits>, commands: &[Routed], databases: u16, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
    let mut step = Step::new(waits, commands, divide(commands.to_vec()), proto)?;
    step.need_wildcards(databases).await?;
    let (replies, _) = step.run().await?;
    Ok(replies)
}

/// The same for the commands of an EXEC, if no key of `watch` has changed and the `conditions` hold. The watch may be empty.
pub(crate) async fn exec(
    waits: &Rc<Waits>,
    commands: &[Routed],
    conditions: &[Condition],
    mut watch: Watch,
    databases: u16,
    proto: Proto,
) -> Result<Executed, ExecError> {
    let mut parts = divide_if(commands.to_vec(), conditions.to_vec());
    for (place, keys) in watch.places() {
        parts.entry(*place).or_default().watched.extend(keys.iter().cloned());
    }
    let mut step = Step::new(waits, commands, parts, proto)?;
    step.need_wildcards(databases).await?;
    waits.shards.refuse_unconfirmable(std::iter::once(&step.home)).await?;
    let (executed, node) = if watch.is_empty() && conditions.is_empty() {
        let (replies, node) = step.run().await?;
        (Executed::Replies(replies), Some(node))
    } else {
        step.run_holding(conditions, &mut watch).await?
    };
    single::confirmed(waits, Ok(executed), node, &step.batches[&step.home].participant).await
}

/// Runs `command`, a MOVE whose key is at `destination` afterwards.
pub(crate) async fn move_key(waits: &Rc<Waits>, command: Routed, destination: Place, proto: Proto) -> Result<Bytes, ExecError> {
    let parts = divide(vec![command.clone(), Routed { place: destination, ..command.clone() }]);
    let commands = [command];
    let (mut replies, _) = Step::new(waits, &commands, parts, proto)?.run().await?;
    replies.pop().ok_or(ExecError::OutcomeUnknown)
}

/// Commands of one shard, and the locks that they have to respect.
struct Step<'a> {
    waits: &'a Rc<Waits>,
    commands: &'a [Routed],
    proto: Proto,
    /// The place of the first command. The connection is in its database between two calls.
    home: Place,
    /// The databases that have commands, conditions or watched keys.
    parts: Parts,
    /// The locks in these, and in each database that a script may select.
    batches: BTreeMap<Place, Batch>,
    deadline: Instant,
}

/// What a check of the locks has found.
enum Look {
    /// None is in the way, and this connection watches them.
    Free(Leased),
    /// Another transaction has one in this database.
    Locked(Place),
    /// The hold has lost one.
    HoldLost,
}

/// How the tries under one hold have ended.
enum Held {
    /// With the result of EXEC, and the node if that has run the commands.
    Over(Executed, Option<Rc<Node>>),
    /// The next hold has to include this database.
    Needs(Place),
    Lost,
}

impl<'a> Step<'a> {
    /// For `commands` whose keys are those of `parts`.
    fn new(waits: &'a Rc<Waits>, commands: &'a [Routed], parts: Parts, proto: Proto) -> Result<Self, ExecError> {
        let mut batches = BTreeMap::new();
        for (place, part) in &parts {
            batches.insert(*place, waits.shards.batch_of_part(*place, part, proto)?);
        }
        let home = commands[0].place;
        waits.shards.refuse_without_multi(&batches[&home].participant)?;
        let deadline = Instant::now() + waits.shards.config.lock_wait_timeout;
        Ok(Self { waits, commands, proto, home, parts, batches, deadline })
    }

    /// Adds the exclusive lock of the wildcard in each of so many `databases`.
    async fn need_wildcards(&mut self, databases: u16) -> Result<(), ExecError> {
        let shards = &self.waits.shards;
        let count = if shards.abilities().keep_to_one_slot() { 1 } else { databases.min(DATABASES_MAX) };
        let mut checked = Vec::from_iter(0..u32::from(count));
        if databases > DATABASES_MAX {
            let keyspace = shards.one_shard(self.home.shard, &Request::new(&["INFO", "keyspace"]), 0, Proto::Resp2).await?;
            checked.extend(Info::new(&keyspace).databases().map(|(db, _)| db));
        }
        for place in checked.into_iter().map(|db| Place { db, ..self.home }) {
            let empty = shards.batch_of(place, std::iter::empty(), &[], self.proto)?;
            self.batches.entry(place).or_insert(empty);
        }
        for Batch { keys, .. } in self.batches.values_mut() {
            keys.retain(|lock| lock.key != WILDCARD);
            keys.push(KeyLock { key: Bytes::from_static(WILDCARD), mode: LockMode::Exclusive });
            keys.sort_unstable();
        }
        Ok(())
    }

    /// Runs the commands when no lock is in their way. It queues in the database where it has last met one.
    async fn run(&self) -> Result<(Vec<Bytes>, Rc<Node>), ExecError> {
        let mut awaited = self.home;
        loop {
            let attempt = async |target: Target| match self.look(&target, None).await {
                Ok(Look::Free(leased)) => self.send(leased, None).await.map(|replies| Ok((replies, Rc::clone(target.node())))),
                Ok(Look::Locked(place)) if place != awaited => Attempt::Done(Err(place)),
                Ok(Look::Locked(_) | Look::HoldLost) => Attempt::Locked(None),
                Err(failure) => failure.map(|never| match never {}),
            };
            match self.waits.persist(&self.batches[&awaited], attempt).await? {
                Ok(ran) => return Ok(ran),
                Err(place) => awaited = place,
            }
            self.check_deadline()?;
        }
    }

    /// Runs the commands under a hold of their own databases. It holds another one only after it has met a lock there.
    async fn run_holding(&self, conditions: &[Condition], watch: &mut Watch) -> Result<(Executed, Option<Rc<Node>>), ExecError> {
        let exec_start = ExecStart::of(watch);
        let mut places = Vec::from_iter(self.parts.keys().copied());
        loop {
            let locks = Vec::from_iter(places.iter().map(|place| (*place, self.batches[place].keys.clone())));
            let mut hold = Hold::of_locks(self.waits, locks, self.deadline).await?;
            let ended = self.run_under(&mut hold, conditions, watch, &exec_start).await;
            if let Ok(Held::Over(Executed::Replies(_), _)) = ended {
                hold.batches = Rc::new([]);
            }
            hold.is_intact = false;
            hold.release().await;
            match ended? {
                Held::Over(executed, node) => return Ok((executed, node)),
                Held::Needs(place) => places.push(place),
                Held::Lost => {}
            }
            self.check_deadline()?;
        }
    }

    /// Tries the commands for as long as `hold` has all that they need.
    async fn run_under(&self, hold: &mut Hold, conditions: &[Condition], watch: &mut Watch, start: &ExecStart) -> Result<Held, ExecError> {
        let shards = &self.waits.shards;
        let is_watching = !watch.is_empty();
        loop {
            let look = async |target: Target| match self.look(&target, Some(hold)).await {
                Ok(look) => Attempt::Done(look),
                Err(failure) => failure.map(|never| match never {}),
            };
            let leased = match self.waits.persist(&self.batches[&self.home], look).await? {
                Look::Free(leased) => leased,
                Look::Locked(place) if holds(hold, place) => {
                    self.waits.wait_for_watchers(&self.batches[&place], self.deadline).await?;
                    self.check_deadline()?;
                    continue;
                }
                Look::Locked(place) => return Ok(Held::Needs(place)),
                Look::HoldLost => return Ok(Held::Lost),
            };
            // The connection watches the keys by now, so a later expiry fails its MULTI. A broken watch counts before the conditions.
            let Some(probed) = hold.probe(conditions).await? else { return Ok(Held::Lost) };
            match watch.ask(hold.tid(), true, |places| hold.locks_of(places)).await {
                Fate::Unchanged => require(conditions, &probed)?,
                Fate::Changed => return Ok(Held::Over(Executed::WatchBroken, None)),
                Fate::Lost => return Ok(Held::Over(start.lost(shards)?, None)),
            }
            let node = Rc::clone(leased.node());
            match self.send(leased, Some(hold)).await {
                Attempt::Done(replies) => return Ok(Held::Over(Executed::Replies(replies), Some(node))),
                Attempt::Failed(error) => return Err(error),
                Attempt::Locked(_) | Attempt::Redirected(_) => {}
            }
            if is_watching && watch.is_empty() {
                return Ok(Held::Over(start.lost(shards)?, None));
            }
            if watch.has_expired().await {
                return Ok(Held::Over(Executed::WatchBroken, None));
            }
            self.check_deadline()?;
        }
    }

    /// Watches and checks the locks in all databases, on a connection to `target`.
    async fn look(&self, target: &Target, hold: Option<&Hold>) -> Result<Look, Attempt<Infallible>> {
        let lease = target.node().lease(self.home.db, self.proto, self.waits.shards.config.lock_wait_timeout);
        let mut leased = lease.await.map_err(|error| lost(error, false))?;
        leased.set_watching(true);
        let others = self.batches.keys().copied().filter(|place| *place != self.home);
        let mut requests = self.checks(self.home, hold);
        let mut counts = vec![(self.home, requests.len())];
        for place in others {
            let checks = self.checks(place, hold);
            counts.push((place, 1 + checks.len()));
            requests.push(select(place));
            requests.extend(checks);
        }
        if counts.len() > 1 {
            requests.push(select(self.home));
        }
        let Ok(replies) = leased.call(&requests).await else { return Err(Attempt::Redirected(Redirect::TryAgain)) };

        let mut rest = &replies[..];
        let mut found = Vec::new();
        for (place, count) in counts {
            let own = rest.split_off(..count).unwrap_or_default();
            // No client can watch a key in a database that the server lacks, or denies to weft's user.
            if self.parts.contains_key(&place) || !is_unselectable(&own[0]) {
                found.push((place, own));
            }
        }
        if let Some(error) = rest.iter().find(|reply| is_error(reply) && found.len() > 1) {
            // The connection may be left in another database.
            leased.poison();
            return Err(refused(error.clone()));
        }
        Ok(obstacle(&found, hold).map_err(refused)?.unwrap_or(Look::Free(leased)))
    }

    /// The requests for one database. They watch, then read the locks of `hold`, and last count those of other transactions.
    fn checks(&self, place: Place, hold: Option<&Hold>) -> Vec<Request> {
        let batch = &self.batches[&place];
        let [watch_locks, count_locks] = LockKeys::lightly(batch).watch_and_look();
        let Some(hold) = hold.filter(|hold| holds(hold, place)) else { return vec![watch_locks, count_locks] };
        let mut requests = vec![watch_locks];
        if let Some(part) = self.parts.get(&place).filter(|part| !part.watched.is_empty() || !part.conditions.is_empty()) {
            let condition_keys = part.conditions.iter().map(|condition| &condition.key);
            requests.push(named(b"WATCH", part.watched.iter().chain(condition_keys)));
        }
        requests.extend(looks(hold.tid(), batch));
        // A client whose shared locks stand in for its watch would look for this write in a record.
        let shares = Vec::from_iter(guarded::shares(batch));
        requests.push(named(b"EXISTS", shares.iter()));
        requests
    }

    /// Releases `hold` and runs the commands on `leased`, unless something that it watches has changed.
    async fn send(&self, mut leased: Leased, hold: Option<&Hold>) -> Attempt<Vec<Bytes>> {
        let releases = hold.map_or_else(Vec::new, releases);
        let commands = self.commands.iter().map(|command| (command.place, command.request.clone()));
        let mut queued = Vec::new();
        let mut positions = Vec::new();
        let mut selected = self.home;
        for (place, request) in releases.into_iter().chain(commands) {
            if std::mem::replace(&mut selected, place) != place {
                queued.push(select(place).into_bytes());
            }
            positions.push(queued.len());
            queued.push(request.into_bytes());
        }
        positions.drain(..positions.len() - self.commands.len());
        if selected != self.home {
            queued.push(select(self.home).into_bytes());
        }
        let requests = Vec::from_iter([&MULTI].into_iter().chain(&queued).chain([&EXEC]));
        match leased.call(&requests).await {
            Ok(replies) => {
                leased.set_watching(false);
                native_replies(&replies, queued.len()).map(|all| positions.iter().map(|at| all[*at].clone()).collect())
            }
            Err(error) => lost(error, true),
        }
    }

    fn check_deadline(&self) -> Result<(), ExecError> {
        if Instant::now() < self.deadline { Ok(()) } else { Err(self.waits.unserved(GiveUp::TimedOut)) }
    }
}

/// What keeps the commands from running, by the `replies` to the [checks](Step::checks) of each database. The error is a server's refusal.
fn obstacle(replies: &[(Place, &[Bytes])], hold: Option<&Hold>) -> Result<Option<Look>, Bytes> {
    for (place, own) in replies {
        if let Some(error) = own.iter().find(|reply| is_error(reply)) {
            return Err(error.clone());
        }
        let Some((lock_count, earlier)) = own.split_last() else { continue };
        let held_locks = Vec::from_iter(earlier.iter().filter(|reply| *reply != "+OK\r\n").cloned());
        if hold.is_some_and(|hold| !has_all(hold.tid(), &held_locks)) {
            return Ok(Some(Look::HoldLost));
        }
        if lock_count != ":0\r\n" {
            return Ok(Some(Look::Locked(*place)));
        }
    }
    Ok(None)
}

/// The commands that release `hold`, if it has all of its locks.
fn releases(hold: &Hold) -> Vec<(Place, Request)> {
    let tid = hold.tid().name();
    let mut requests = Vec::new();
    for (place, Batch { participant: at, keys, .. }) in hold.batches.iter() {
        let leave = |command: &[u8], name: Bytes| (*place, Request::new(&[command, &name, tid.as_bytes()]));
        for lock in keys {
            requests.push(match lock.mode {
                LockMode::Shared => leave(b"HDEL", internal_keys::shared_lock(at, &lock.key)),
                _ => (*place, Request::new(&[&b"DEL"[..], &internal_keys::exclusive_lock(at, &lock.key)])),
            });
        }
        requests.extend([leave(b"SREM", internal_keys::lock_set(at)), leave(b"HDEL", internal_keys::holds(at))]);
    }
    requests
}

fn holds(hold: &Hold, place: Place) -> bool {
    hold.batches.iter().any(|(held, _)| *held == place)
}

fn select(place: Place) -> Request {
    Request::new(&["SELECT", &place.db.to_string()])
}

/// Whether the `reply` to a SELECT is a lasting refusal, unlike BUSY or LOADING.
fn is_unselectable(reply: &[u8]) -> bool {
    reply.starts_with(b"-ERR") || reply.starts_with(b"-NOPERM")
}

/// A server compares each key of a WATCH with all that the connection watches already. So further databases count only if they have keys.
const DATABASES_MAX: u16 = 64;
