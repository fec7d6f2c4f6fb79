//! Commands that compute over keys of several participants: RENAME, SINTERSTORE, ZUNION, BITOP, the users' scripts … They come alone, or in
//! a transaction that has one of them among its commands (protocol §8).
//!
//! No server has all the keys, so one of them gets copies of the others. Existing mechanisms make that atomic and isolated:
//!
//! - **A read-only computation** takes its copies as one snapshot ([`Snapshots::read`]) and computes on them.
//! - **A computation that writes** first [holds](crate::txn::hold) all its keys. Then it fetches the copies and computes. It applies the result
//!   (a RESTORE or an UNLINK of each key that was written) as a transaction under these locks. So the copies are the keys' values at the
//!   transaction's place in the order. A WATCH of the keys would not do: XREADGROUP, XACK, XCLAIM, XAUTOCLAIM, XGROUP and XSETID change a
//!   stream, and no watch notices it.
//!
//! The computation itself is one MULTI at one participant, the *home*. It RESTOREs each copy under an internal name and runs the commands
//! on these names. Then it DUMPs the copies that the commands may have written, and UNLINKs all copies. Inside one MULTI no client ever
//! sees a copy, and no copy survives. Since the server itself computes, replies, errors and encodings are its own. Internal names in a
//! reply are replaced by the client's names.
//!
//! `written` tells which keys go back, by what the commands have done. `trial` has their servers try these values before the decision.
//!
//! `home` builds that MULTI and reads its result. It also handles a server with full memory, which accepts the commands but no MULTI.
//! [`shim`] shows a script the clients' names of the keys, and confines the script to them. [`Search`] tells whether a run
//! that has guessed at undeclared keys may count.
//!
//! `sort` works differently: SORT with patterns has keys that the request does not name, and no server of a cluster computes it. Inside a
//! transaction, `steps` turns it into commands that a server can carry out.
//!
//! # What it costs
//!
//! Each value travels to the proxy and to the home, and written values travel twice more; `compute_bytes_max` bounds that. A computation
//! that writes takes six round trips, a read-only one three. The home is the participant that has most of the bytes.

mod home;
pub mod notes;
mod payload;
pub mod room;
mod search;
pub mod shim;
mod sort;
pub mod source;
mod steps;
mod trial;
mod written;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use self::home::{Image, Item, Worked};
pub use self::search::Search;
use self::shim::Caller;
use self::source::Source;
use self::steps::Steps;
use crate::command::{self, Access, CommandSpec, Flags, Handling, KeyRef, Keys};
use crate::metrics::Counter;
use crate::resp::{Proto, Request, Value, error_reply};
use crate::route::{Place, Reach, Routed};
use crate::txn::hold::Hold;
use crate::txn::outcome::{ExecError, Executed};
use crate::txn::protocol::part;
use crate::txn::shards::Shards;
use crate::txn::shards::target::Redirect;
use crate::txn::snapshot::Snapshots;
use crate::txn::wait::Waits;
use crate::txn::watch::Watch;
use crate::txn::watch::outset::Outset;
use crate::upstream::{UpstreamError, give_way, give_way_after, read_node, reply_room};

/// A command whose keys may be on several participants.
#[derive(Clone, Debug)]
pub struct CrossShardCommand {
    /// Its row in the command table.
    pub spec: &'static CommandSpec,
    /// The request, as the client sent it.
    pub request: Request,
    /// The database that it was sent to.
    pub db: u32,
    /// Its keys, each with its place. MOVE names one argument twice, in two databases.
    pub keys: Vec<(KeyRef, Place)>,
    /// The text of the script that it calls. `None` if it calls none, or one that no server knows.
    pub source: Option<Source>,
    /// How many of its keys, the last ones, the script has not declared.
    pub hidden: usize,
    /// How many more undeclared keys the script may find in one run.
    pub guesses_max: usize,
    /// How many of these may get the value of a key that was found before, instead of counting as absent.
    pub stand_ins: usize,
    /// The seed of the script's random numbers, the same in each run.
    pub seed: u32,
    /// The random elements that its last run has picked, for the next one to pick again.
    pub picks: Rc<[Bytes]>,
    /// Whether a client monitors what the script calls.
    pub is_monitored: bool,
    /// The script's questions about all keys, as the shim names them, and the answers.
    pub views: Vec<(Bytes, Rc<[Bytes]>)>,
    /// The caller of the script, if that client may not do everything.
    pub caller: Option<Arc<Caller>>,
}

impl CrossShardCommand {
    /// `request` in database `db`, before anything is known of a script that it calls.
    pub fn new(spec: &'static CommandSpec, request: Request, db: u32, keys: Vec<(KeyRef, Place)>) -> Self {
        Self {
            spec,
            request,
            db,
            keys,
            source: None,
            hidden: 0,
            guesses_max: 0,
            stand_ins: 0,
            seed: shim::seed(),
            picks: Rc::default(),
            is_monitored: false,
            views: Vec::new(),
            caller: None,
        }
    }

    /// Whether it may change data. PFCOUNT writes its cached count to a single key only; of several keys it makes a temporary union.
    pub fn writes(&self) -> bool {
        self.spec.is_write() || (self.is_script() && !self.spec.flags.contains(Flags::READONLY))
    }

    /// The same script, with the last `hidden` keys undeclared.
    pub fn hiding(self, hidden: usize) -> Self {
        Self { hidden, ..self }
    }

    /// Whether it is a user's script.
    pub fn is_script(&self) -> bool {
        self.spec.handling == Handling::Script
    }

    /// The keys that it may write, each with its place.
    pub fn written(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        let written = self.keys.iter().filter(|(key, _)| key.access == Access::Write && self.writes());
        written.map(|(key, place)| (place, self.request.arg(key.index as usize)))
    }

    /// A change of the protocol version, for the replies to the commands after it.
    pub fn hello(request: &Request, spec: &'static CommandSpec) -> Self {
        // Without credentials: those on this connection are weft's.
        Self::new(spec, Request::new(&[b"HELLO", request.arg(1)]), 0, Vec::new())
    }
}

impl From<Routed> for CrossShardCommand {
    fn from(routed: Routed) -> Self {
        Self::new(routed.spec, routed.request, routed.place.db, routed.keys.iter().map(|key| (*key, routed.place)).collect())
    }
}

/// The result of one try.
enum Round<T> {
    Done(T),
    /// A slot is moving, or a connection was lost: nothing was applied.
    Again,
    /// The try has shown that more has to be read: nothing was applied.
    More,
    /// There is no memory for the copies now: nothing was applied.
    NoRoom,
}

impl<T> Round<T> {
    fn map<U>(self, change: impl FnOnce(T) -> U) -> Round<U> {
        match self {
            Self::Done(value) => Round::Done(change(value)),
            Self::Again => Round::Again,
            Self::More => Round::More,
            Self::NoRoom => Round::NoRoom,
        }
    }
}

/// `$round?` for rounds: yields the value of `Done`, and returns the other variants.
macro_rules! done {
    ($round:expr) => {
        match $round? {
            Round::Done(value) => value,
            Round::Again => return Ok(Round::Again),
            Round::More => return Ok(Round::More),
            Round::NoRoom => return Ok(Round::NoRoom),
        }
    };
}

/// A worker's computations over several participants.
pub struct Computations {
    shards: Rc<Shards>,
    waits: Rc<Waits>,
    snapshots: Rc<Snapshots>,
}

impl Computations {
    pub(super) fn new(waits: Rc<Waits>, snapshots: Rc<Snapshots>) -> Self {
        Self { shards: Rc::clone(&waits.shards), waits, snapshots }
    }

    /// Carries out `commands` in order as one transaction, if no key of `watch` has changed. Also returns the messages that their scripts
    /// have published. An error that names undeclared keys leaves the watch for the next try, which continues `search`.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn compute(
        &self,
        commands: Vec<CrossShardCommand>,
        search: &mut Search,
        watch: &mut Option<Watch>,
        proto: Proto,
    ) -> Result<(Executed, Vec<[Bytes; 3]>), ExecError> {
        let start = Instant::now();
        let mut steps = Steps::of(commands, search)?;
        let (writes, mut tries, mut rounds) = (watch.is_some() || steps.write(), 0, 0);
        loop {
            room::begin_round(steps.weight()).await?;
            let commands = steps.commands(self)?;
            give_way_after(commands.iter().map(|command| command.keys.len()).sum()).await;
            let items = items(&commands, watch.as_ref());
            give_way_after(items.len()).await;
            // Without keys there is nothing to hold.
            let round = match writes && !(items.is_empty() && watch.is_none()) {
                true => self.compute_holding(&mut steps, &commands, items, watch, tries, proto).await,
                false => self.compute_reading(&mut steps, &commands, items, tries, proto).await,
            };
            match round.map_err(|error| steps.own_error(error))? {
                Round::Done(executed) => return Ok((executed, steps.messages)),
                Round::More => {}
                // No lock was in the way, so this is no reason for LOCKWAIT.
                Round::NoRoom => continue,
                Round::Again => {
                    self.shards.pause(tries).await;
                    self.shards.counts.count(Counter::ComputeAgain);
                    tries += 1;
                }
            }
            rounds += 1;
            if rounds > steps.rounds_owed() && start.elapsed() >= self.shards.config.lock_wait_timeout {
                self.shards.counts.count(Counter::LockTimeouts);
                return Err(ExecError::LockWait);
            }
        }
    }

    async fn compute_reading(
        &self,
        steps: &mut Steps<'_>,
        commands: &[CrossShardCommand],
        mut items: Vec<Item>,
        tries: u32,
        proto: Proto,
    ) -> Result<Round<Executed>, ExecError> {
        let replies = self.snapshots.read(reads(&items).await?, Proto::Resp2).await?;
        fill(&mut items, &replies).await?;
        done!(self.make_room(steps, items.iter().filter_map(|item| item.copy.as_ref())));
        let worked = done!(self.run(steps.search, commands, &items, tries, proto).await);
        steps.messages = worked.messages();
        Ok(steps.replies(self, &worked.replies, proto)?.map_or(Round::More, |replies| Round::Done(Executed::Replies(replies))))
    }

    async fn compute_holding(
        &self,
        steps: &mut Steps<'_>,
        commands: &[CrossShardCommand],
        mut items: Vec<Item>,
        watch: &mut Option<Watch>,
        tries: u32,
        proto: Proto,
    ) -> Result<Round<Executed>, ExecError> {
        let outset = watch.as_ref().map(Outset::of);
        let watched = watch.iter().flat_map(Watch::places).flat_map(|(place, keys)| keys.iter().map(|key| (*place, key.clone(), false)));
        let hold = Hold::of_keys(&self.waits, items.iter().map(|item| (item.place, item.key.clone(), item.write)).chain(watched)).await?;
        let (staged, replies) = match self.compute_under(&hold, steps, commands, &mut items, tries, proto).await {
            Ok(Round::Done(computed)) => computed,
            other => {
                // The next round would meet these locks.
                hold.release().await;
                return other.map(|round| round.map(|_| Executed::WatchBroken));
            }
        };
        let mut watched = watch.take();
        match hold.exec(staged, watched.as_mut(), proto, None).await? {
            None if let Some(outset) = outset.filter(|_| watched.iter().all(Watch::is_empty)) => outset.lost(&self.shards).map(Round::Done),
            None => {
                *watch = watched;
                Ok(Round::Again)
            }
            Some(Executed::WatchBroken) => Ok(Round::Done(Executed::WatchBroken)),
            Some(Executed::Replies(applied)) => match applied.into_iter().find(|reply| reply.first() == Some(&b'-')) {
                None => Ok(Round::Done(Executed::Replies(replies))),
                Some(error) => {
                    tracing::error!(error = %String::from_utf8_lossy(&error), "a shard did not take over a computed value");
                    Err(ExecError::Rejected(error_reply::COMPUTED_NOT_TAKEN.to_owned()))
                }
            },
        }
    }

    /// Returns the commands that apply the result to the keys that `hold` holds, and the replies to `commands`.
    async fn compute_under(
        &self,
        hold: &Hold,
        steps: &mut Steps<'_>,
        commands: &[CrossShardCommand],
        items: &mut [Item],
        tries: u32,
        proto: Proto,
    ) -> Result<Round<(Vec<Routed>, Vec<Bytes>)>, ExecError> {
        let Some(replies) = hold.read(&reads(items).await?).await? else { return Ok(Round::Again) };
        fill(items, &replies).await?;
        done!(self.make_room(steps, items.iter().filter_map(|item| item.copy.as_ref())));
        let worked = done!(self.run(steps.search, commands, items, tries, proto).await);
        steps.messages = worked.messages();
        let Some(replies) = steps.replies(self, &worked.replies, proto)? else { return Ok(Round::More) };
        give_way_after(items.len()).await;
        done!(self.make_room(steps, worked.after.iter().flatten().flatten()));
        let changes = written::changes(commands, items, &worked).await?;
        done!(self.try_out(&changes).await);
        Ok(Round::Done((written::stage(commands, &changes).await?, replies)))
    }

    /// The result of `commands` on `items`: that of the last run of `search` if it still holds, or else that of a new one.
    async fn run(
        &self,
        search: &mut Search,
        commands: &[CrossShardCommand],
        items: &[Item],
        tries: u32,
        proto: Proto,
    ) -> Result<Round<Worked>, ExecError> {
        if let Some(worked) = search.confirm(items) {
            return Ok(Round::Done(worked));
        }
        let worked = done!(self.work(commands, items, tries, proto).await);
        if worked.has_missed_watched {
            // The next round finds the key expired, or computes at another home.
            return Ok(Round::Again);
        }
        search.judge(commands, items, worked).map(Round::Done)
    }

    /// Computes at the home. Any participant can be the home, so a retry picks another one: the slot of the first may be moving.
    async fn work(&self, commands: &[CrossShardCommand], items: &[Item], tries: u32, proto: Proto) -> Result<Round<Worked>, ExecError> {
        let map = self.shards.upstreams.map();
        // The commands may consist of a script without keys.
        let places = home::places(items);
        let place = places.get(tries as usize % places.len().max(1)).copied();
        let place = place.or_else(|| Place::of(&map, 0, b"")).ok_or(ExecError::Unreachable)?;
        let participant = part::participant(&map, place).ok_or(ExecError::Unreachable)?;
        let node = self.shards.upstreams.primary(place.shard).ok_or(ExecError::Unreachable)?;
        if let Err(error) = trial::within_bulk_limit(&node, items.iter().filter_map(|item| item.copy.as_ref())).await {
            return if (tries as usize) + 1 < places.len() { Ok(Round::Again) } else { Err(error) };
        }
        let script = home::Script::new(&participant, place.db, proto, commands, items).await;
        give_way_after(items.len()).await;
        let replies = match commands.iter().any(CrossShardCommand::is_script) {
            false => read_node(&node, place.db, proto, script.requests()).await,
            // A script may run for long and reply anything, so it gets a connection of its own. A lost call is not retried: a script that
            // did not end once would not end again.
            true => match node.lease(place.db, proto, self.shards.config.lock_wait_timeout).await {
                Ok(mut leased) => leased.call(script.requests()).await.map_err(|_| UpstreamError::NotSent),
                Err(error) => Err(error),
            },
        };
        let replies = match replies {
            Ok(replies) => replies,
            Err(UpstreamError::NotSent) if !node.is_closed() => return Err(ExecError::Unreachable),
            // Whatever was applied was applied to copies.
            Err(_) => return Ok(Round::Again),
        };
        if let Some(requests) = script.apart(&replies) {
            let leased = node.lease(place.db, proto, self.shards.config.lock_wait_timeout).await;
            let replies = leased.map_err(|_| ExecError::Unreachable)?.call(&requests).await;
            let Ok(replies) = replies else { return Ok(Round::Again) };
            return match script.read_apart(&replies) {
                Err(ExecError::Refused(error)) if Redirect::parse(&error).is_some() => Ok(Round::Again),
                worked => Ok(worked?.map_or(Round::Again, Round::Done)),
            };
        }
        if let Some(redirect) = replies.iter().find_map(|reply| Redirect::parse(reply)) {
            self.shards.follow(redirect, 0).await;
            return Ok(Round::Again);
        }
        give_way_after(replies.len()).await;
        let worked = script.read(&replies);
        give_way_after(replies.len()).await;
        worked.map(Round::Done)
    }

    /// Takes the memory for computing `steps` on `copies`. If there is none now, the next round waits for it.
    fn make_room<'a>(&self, steps: &Steps<'_>, copies: impl Iterator<Item = &'a Image>) -> Result<Round<()>, ExecError> {
        let bytes = copies.map(|copy| copy.payload.len()).sum();
        self.within_bytes(std::iter::once(bytes))?;
        Ok(if reply_room::can_afford(steps.weight() + room::COPIES * bytes) { Round::Done(()) } else { Round::NoRoom })
    }

    fn within_bytes(&self, sizes: impl Iterator<Item = usize>) -> Result<(), ExecError> {
        let limit = self.shards.config.compute_bytes_max;
        if sizes.sum::<usize>() > limit { Err(ExecError::Rejected(error_reply::compute_limit(limit))) } else { Ok(()) }
    }
}

/// Every key of `commands` once, with whether one of them may write it.
fn items(commands: &[CrossShardCommand], watch: Option<&Watch>) -> Vec<Item> {
    let mut written: BTreeMap<(Place, Bytes), bool> = BTreeMap::new();
    for command in commands {
        for (key, place) in &command.keys {
            let write = key.access == Access::Write && command.writes();
            *written.entry((*place, command.request.arg_bytes(key.index as usize))).or_default() |= write;
        }
    }
    let watched: BTreeSet<_> = watch.iter().flat_map(|watch| watch.keys()).map(|(place, key)| (*place, key)).collect();
    written
        .into_iter()
        .map(|((place, key), write)| Item { is_watched: watched.contains(&(place, &key[..])), place, key, write, copy: None })
        .collect()
}

/// The commands that read `items`; [`fill`] takes the replies.
async fn reads(items: &[Item]) -> Result<Vec<Routed>, ExecError> {
    let mut reads = Vec::with_capacity(items.len() * 2);
    for item in items {
        give_way().await;
        reads.extend([on_key(item, &[b"DUMP", &item.key])?, on_key(item, &[b"PEXPIRETIME", &item.key])?]);
    }
    Ok(reads)
}

async fn fill(items: &mut [Item], replies: &[Bytes]) -> Result<(), ExecError> {
    for (item, pair) in items.iter_mut().zip(replies.chunks_exact(2)) {
        give_way().await;
        item.copy = Image::of(&pair[0], &pair[1])?;
    }
    Ok(())
}

/// A command on the one key of `item`.
fn on_key(item: &Item, args: &[&[u8]]) -> Result<Routed, ExecError> {
    let request = Request::new(args);
    let Ok(spec) = command::lookup(&request) else { return Err(ExecError::Unreachable) };
    let access = if spec.is_write() { Access::Write } else { Access::Read };
    Ok(Routed { spec, request, place: item.place, keys: Keys::from_slice(&[KeyRef { index: 1, access }]), reach: Reach::Keys })
}

/// The number in an integer reply.
fn integer(frame: &Bytes) -> Option<i64> {
    Value::parse(frame).ok()?.integer()
}
