//! Commands that compute over keys of several participants: RENAME, SINTERSTORE, ZUNION, BITOP, the users' scripts … They come alone, or in
//! a transaction that has one of them among its commands (protocol §8).
//!
//! No server has all the keys, so one of them gets copies of the others. Existing mechanisms make that atomic and isolated:
//!
//! - **A read-only computation** takes its copies as one snapshot ([`weft_txn::Snapshots::try_read`]) and computes on them.
//! - **A computation that writes** first [holds](weft_txn::hold) all its keys. Then it fetches the copies and computes. It applies the result
//!   as a transaction under these locks. So the copies are the keys' values at the transaction's place in the order. A WATCH of the keys
//!   would not do: XREADGROUP, XACK, XCLAIM, XAUTOCLAIM, XGROUP and XSETID change a stream, and no watch notices it.
//!
//! A small value is copied whole, and the copy of a large one is a `partial_copy`. `runs` repeats the computation until the partial copies
//! suffice. What goes back to either kind of key is the `effects` of the calls, as commands.
//!
//! The computation itself is one MULTI at one participant, the *compute shard*. It RESTOREs each copy under an internal name and runs the
//! commands on these names. Then it DUMPs the copies that the commands may have written, and UNLINKs all copies. Inside one MULTI no client
//! ever sees a copy, and no copy survives. Since the server itself computes, replies, errors and encodings are its own. Internal names in a
//! reply are replaced by the client's names.
//!
//! `written` tells which keys go back, by what the commands have done. `trial` has their servers try these values before the decision.
//! `as_sent` tells which plain commands of a transaction with scripts need no copies, and `replay` gives subscribers the events of the others.
//!
//! `compute_shard` builds that MULTI and reads its result. It also handles a server with full memory, which accepts the commands but no
//! MULTI. [`sandbox`] shows a script the clients' names of the keys, and confines the script to them. [`Search`] finds out what to
//! fetch of which keys.
//!
//! `sort` works differently: SORT with patterns has keys that the request does not name, and no server of a cluster computes it. Inside a
//! transaction, `steps` turns it into commands that a server can carry out.
//!
//! # What it costs
//!
//! Each copy travels to the proxy and to the compute shard, and a written one travels back; `compute_bytes_max` bounds that. A computation
//! that writes takes five round trips, a read-only one three. A partial copy that lacks something adds a fetch, and perhaps a run.

mod as_sent;
mod call;
pub mod computed;
mod copy;
mod effects;
mod group;
mod heard;
mod muted_errors;
mod partial_copy;
mod replay;
pub mod room;
mod runs;
pub mod sandbox;
mod search;
mod sort;
mod steps;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};
use weft_metrics::{Counter, Limit};
use weft_redis::command::script::{Analysis, KeyName, KeySet};
use weft_redis::command::{self, Access, CommandSpec, Flags, Handling, KeyRef, Keys};
use weft_redis::resp::{Proto, Request, Value, error_reply, is_error};
use weft_routing::plan::Placed;
use weft_routing::route::{Place, Reach, Routed};
use weft_settings::ways::Optimization;
use weft_shards::upstream::{give_way_after, reply_room};
use weft_txn::hold::Hold;
use weft_txn::protocol::denial::is_denial;
use weft_txn::protocol::lua_text::ARGUMENTS;
use weft_txn::watch::Watch;
use weft_txn::{Engine, ExecError, ExecStart, Executed, Shards};

use self::as_sent::AsSent;
use self::copy::image::{Image, Item, Name};
use self::copy::written::{self, Outcome, Staged};
use self::group::writes;
pub use self::group::{Ungrouped, share_keys};
use self::heard::Heard;
use self::replay::Replay;
use self::runs::Job;
use self::sandbox::Caller;
use self::sandbox::budget::Loader;
use self::sandbox::notes::Message;
use self::sandbox::sent::SentScripts;
use self::sandbox::source::Source;
use self::search::Need;
pub use self::search::{Lacking, Profile, Search};
use self::steps::Steps;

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
    /// The further keys that its script may use, if weft has [computed] them. Those that it is known to need are among its hidden keys.
    computed: Rc<[KeyName]>,
    /// What earlier calls of the script and the runs of this one have needed of their keys. Its clones share that.
    pub profile: Rc<RefCell<Profile>>,
    /// The keys whose content the script may use. `None` if it may be any key.
    opened: Option<Rc<KeySet>>,
    /// The keys that the script may write. `None` if it may be any key.
    writable: Option<Rc<KeySet>>,
    /// The script calls nothing but SET and the like, so no value decides what it writes.
    only_sets: bool,
    /// See [`Analysis::is_straight_line`].
    is_straight_line: bool,
    /// See [`Analysis::may_stop_early`].
    may_stop_early: bool,
    /// What its runs have drawn by chance and from the clock, for the next one to repeat. Its clones share that.
    draws: Rc<RefCell<Vec<u8>>>,
    /// Whether a client monitors what the script calls.
    pub is_monitored: bool,
    /// The script's questions about all keys, as the sandbox names them, and the answers.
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
            computed: Rc::default(),
            profile: Rc::default(),
            opened: None,
            writable: None,
            only_sets: false,
            is_straight_line: false,
            may_stop_early: false,
            draws: Rc::default(),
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

    /// The same script, after a refused run that has made these [`draws`](sandbox::Token::draws).
    pub fn repeating(self, draws: &[u8]) -> Self {
        Self { draws: Rc::new(draws.to_vec().into()), ..self }
    }

    /// Narrows what the script needs of its keys, by its `analysis`. A key that it only reads gets a shared lock.
    pub fn narrow_by(&mut self, analysis: &Analysis) {
        let sets = |spec: &&CommandSpec| matches!(spec.name, "set" | "setex" | "psetex" | "mset");
        self.only_sets = analysis.commands().is_some_and(|commands| commands.iter().all(sets));
        self.may_stop_early = analysis.may_stop_early();
        self.is_straight_line = analysis.is_straight_line();
        if !Optimization::Proofs.is_allowed() {
            return;
        }
        let words = Vec::from_iter(self.request.args_from(ARGUMENTS));
        let Some((keys, args)) = words.split_at_checked(self.keys.len()) else { return };
        let declared = &keys[..keys.len() - self.hidden];
        if let Some(written) = analysis.written(declared, args) {
            for ((key, _), _) in self.keys.iter_mut().zip(keys).filter(|(_, name)| !written.contains(name)) {
                key.access = Access::Read;
            }
            self.writable = Some(Rc::new(written));
        }
        self.opened = analysis.opened(declared, args).map(Rc::new);
    }

    /// Whether it may change the copy of `key`.
    fn may_write(&self, key: &[u8]) -> bool {
        self.writes() && self.writable.as_ref().is_none_or(|writable| writable.contains(key))
    }

    /// Whether it is a user's script.
    pub fn is_script(&self) -> bool {
        self.spec.handling == Handling::Script
    }

    /// How many of its keys, the first ones, its client has named.
    fn declared(&self) -> usize {
        self.keys.len() - self.hidden
    }

    fn key_names(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(key, _)| self.request.arg(key.index as usize))
    }

    /// The database and the name of its key at `position`.
    fn name_at(&self, position: usize) -> Name {
        let (key, place) = &self.keys[position];
        (place.db, self.request.arg_bytes(key.index as usize))
    }

    /// The number of names in its views.
    fn listed(&self) -> usize {
        self.views.iter().map(|(_, view)| view.len()).sum()
    }

    /// The places of its keys.
    pub fn places(&self) -> impl Iterator<Item = &Place> + Clone {
        self.keys.iter().map(|(_, place)| place)
    }

    /// Each of its keys with its place, and whether it may write the key.
    pub fn locked_keys(&self) -> impl Iterator<Item = (Place, Bytes, bool)> {
        let writes = self.writes();
        self.keys
            .iter()
            .map(move |(key, place)| (*place, self.request.arg_bytes(key.index as usize), key.access == Access::Write && writes))
    }

    /// The places of the keys that its client has named.
    pub fn declared_places(&self) -> impl Iterator<Item = &Place> {
        self.places().take(self.declared())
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

impl From<Placed> for CrossShardCommand {
    fn from(placed: Placed) -> Self {
        Self::new(placed.spec, placed.request, placed.db, placed.keys)
    }
}

impl From<Routed> for CrossShardCommand {
    fn from(routed: Routed) -> Self {
        Self::new(routed.spec, routed.request, routed.place.db, routed.keys.iter().map(|key| (*key, routed.place)).collect())
    }
}

/// The result of one try.
type Round<T> = Result<T, Setback>;

/// Why a try has no result. Unless it has failed, nothing was applied, and another try follows.
pub(crate) enum Setback {
    /// A slot is moving, or a connection was lost.
    Again,
    /// More has to be read.
    More,
    /// No snapshot serves: the next try holds the keys.
    UnderLocks,
    /// There is no memory for the copies now.
    NoRoom,
    Failed(ExecError),
}

impl From<ExecError> for Setback {
    fn from(error: ExecError) -> Self {
        Self::Failed(error)
    }
}

/// A worker's computations over several participants.
pub struct Computations {
    shards: Rc<Shards>,
    engine: Rc<Engine>,
    sent: SentScripts,
    loader: Loader,
    /// A permit for each round that has its keys. Only these rounds have large futures, and they wait for no other request.
    rounds: Semaphore,
    /// How many bytes of a script's writes may commit as they were called (`replay.rs`).
    noted_bytes_max: usize,
}

impl Computations {
    /// Creates the computations of the worker that owns `engine`. All clients together may hold `clients_bytes_max`.
    pub fn new(engine: Rc<Engine>, clients_bytes_max: usize) -> Self {
        Self {
            noted_bytes_max: room::for_notes(clients_bytes_max).min(engine.shards.config.compute_bytes_max),
            shards: Rc::clone(&engine.shards),
            engine,
            sent: SentScripts::default(),
            loader: Loader::default(),
            rounds: Semaphore::new(room::ROUNDS_MAX),
        }
    }

    /// Carries out `commands` in order as one transaction, if no key of `watch` has changed. Also returns the messages that their scripts
    /// have published, each with the index of its command. An error that names undeclared keys leaves the watch and the locks for the next
    /// try, which continues `search`.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn compute(
        &self,
        commands: Vec<CrossShardCommand>,
        search: &mut Search,
        watch: &mut Option<Watch>,
        proto: Proto,
    ) -> Result<(Executed, Vec<(usize, Message)>), ExecError> {
        let start = Instant::now();
        let mut steps = Steps::of(commands, search)?;
        if steps.search.is_for_scripts {
            steps.spare_copies(watch.as_ref(), self.shards.abilities().evicts);
        }
        let (mut holds, mut tries, mut rounds) = (watch.is_some() || steps.write() || steps.search.needs_locks(), 0, 0);
        loop {
            reply_room::start_over();
            let weight = steps.weight() + steps.sent_bytes();
            if !reply_room::can_afford(weight) {
                // Those who have the memory may wait for these locks.
                Box::pin(steps.search.release()).await;
                room::afford(weight).await?;
            }
            let commands = steps.commands(self)?;
            give_way_after(commands.iter().map(|command| command.keys.len()).sum()).await;
            let (items, job) = (items(&commands, watch.as_ref(), steps.search), Job { commands: &commands, proto, tries: tries as usize });
            give_way_after(items.len()).await;
            // Without keys there is nothing to hold.
            let has_keys = watch.is_some() || !steps.as_sent.is_empty() || commands.iter().any(|command| !command.keys.is_empty());
            let round = match holds && has_keys || !steps.search.conditions.is_empty() {
                true => self.compute_holding(&mut steps, job, items, watch).await,
                false => self.compute_reading(&mut steps, job, items).await,
            };
            match round {
                Ok(executed) => return Ok((executed, steps.messages)),
                // The scripts may not need all values that were fetched for them.
                Err(Setback::Failed(error)) if self.is_over_limit(&error) && steps.search.fetch_less() => {}
                Err(Setback::Failed(error)) => return Err(steps.own_error(error)),
                Err(Setback::More) => {}
                Err(Setback::UnderLocks) => holds = true,
                // No lock was in the way, so this is no reason for LOCKWAIT.
                Err(Setback::NoRoom) => continue,
                Err(Setback::Again) => {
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

    async fn compute_reading(&self, steps: &mut Steps<'_>, job: Job<'_>, mut items: Vec<Item>) -> Round<Executed> {
        let _permit = self.begin_round().await?;
        let (worked, _) = Box::pin(self.run(None, steps, job, &mut items)).await?;
        let replies = steps.replies(self, &worked, job.proto)?;
        self.count_muted_errors(&worked);
        Ok(Executed::Replies(replies))
    }

    async fn compute_holding(&self, steps: &mut Steps<'_>, job: Job<'_>, items: Vec<Item>, watch: &mut Option<Watch>) -> Round<Executed> {
        let exec_start = watch.as_ref().map(ExecStart::of);
        let watched = watch.iter().flat_map(Watch::places).flat_map(|(place, keys)| keys.iter().map(|key| (*place, key.clone(), false)));
        let mut keys = Vec::from_iter(job.commands.iter().flat_map(CrossShardCommand::locked_keys));
        keys.extend(steps.as_sent.iter().flat_map(AsSent::locked_keys));
        let checked = steps.search.conditions.iter().map(|condition| (condition.place, condition.key.clone(), false));
        keys.extend(watched.chain(checked));
        let group = steps.search.is_group.then_some(job.commands);
        let holding = Box::pin(Hold::of_more_keys(&self.engine.waits, steps.search.hold.take(), keys));
        let hold = group::unless_outage(group, &self.shards, holding).await??;
        let _permit = self.begin_round().await?;
        Box::pin(self.compute_held(hold, steps, job, items, (watch, exec_start))).await
    }

    /// Waits until this worker may run one more round.
    async fn begin_round(&self) -> Result<SemaphorePermit<'_>, ExecError> {
        let permit = timeout(self.shards.config.lock_wait_timeout, self.rounds.acquire()).await;
        permit.ok().and_then(Result::ok).ok_or(ExecError::LockWait)
    }

    /// Computes and commits under `hold`. The client's watch comes with its state before the hold.
    async fn compute_held(
        &self,
        mut hold: Hold,
        steps: &mut Steps<'_>,
        job: Job<'_>,
        mut items: Vec<Item>,
        (watch, exec_start): (&mut Option<Watch>, Option<ExecStart>),
    ) -> Round<Executed> {
        let group = steps.search.is_group.then_some(job.commands);
        hold.conditions.clone_from(&steps.search.conditions);
        let computing = Box::pin(self.compute_under(&mut hold, steps, job, &mut items));
        let (staged, mut replies) = match group::unless_outage(group, &self.shards, computing).await? {
            Ok(computed) => computed,
            Err(setback) => {
                match setback {
                    // What has led to the further keys must not change until they are locked too.
                    Setback::More | Setback::Failed(ExecError::Undeclared) => steps.search.hold = Some(hold),
                    _ => hold.release().await,
                }
                return Err(setback);
            }
        };
        let mut watched = watch.take();
        let commits = !staged.commands.is_empty();
        let executed = match hold.exec(staged.commands, watched.as_mut(), job.proto).await {
            Err(ExecError::Refused(error)) if is_denial(&error) && watched.is_none() && !replace(&mut steps.search.by_value, true) => None,
            executed => executed?,
        };
        match executed {
            None if let Some(exec_start) = exec_start.filter(|_| watched.iter().all(Watch::is_empty)) => Ok(exec_start.lost(&self.shards)?),
            None => {
                *watch = watched;
                Err(Setback::Again)
            }
            Some(Executed::WatchBroken) => Ok(Executed::WatchBroken),
            Some(Executed::Replies(applied)) => {
                if steps.search.is_group && commits {
                    // The coordinator has counted one of them.
                    self.shards.counts.add(Counter::TwoPhaseCommitted, steps.search.writers.saturating_sub(1) as u64);
                }
                for (reply, outcome) in applied.into_iter().zip(staged.outcomes) {
                    match outcome {
                        Outcome::Reply(index) => replies[index] = reply,
                        Outcome::MustSucceed if is_error(&reply) => {
                            tracing::error!(error = %String::from_utf8_lossy(&reply), "a shard did not take over a computed value");
                            return Err(ExecError::ValueNotStored.into());
                        }
                        Outcome::MustSucceed | Outcome::MayFail => {}
                    }
                }
                Ok(Executed::Replies(replies))
            }
        }
    }

    /// Returns the commands that apply the result to the keys that `hold` holds, and the replies to those of `job`.
    async fn compute_under(&self, hold: &mut Hold, steps: &mut Steps<'_>, job: Job<'_>, items: &mut [Item]) -> Round<(Staged, Vec<Bytes>)> {
        let is_group = steps.search.is_group;
        let may_replay = self.may_replay(steps.search, job);
        let asking =
            async { if is_group || may_replay { Box::pin(Heard::ask(&self.shards, job.commands)).await } else { Heard::default() } };
        let (ran, heard) = tokio::join!(Box::pin(self.run(Some(hold), steps, job, items)), asking);
        let (worked, review) = ran?;
        let mut replay = Replay::default();
        if may_replay && !heard.shards.is_empty() {
            replay = Box::pin(self.replay(steps.search, job, items, &worked, &review)).await?;
        }
        hold.has_harmless_writes = !review.needs_locks && steps.as_sent.is_empty();
        hold.has_client_commands = !steps.as_sent.is_empty();
        steps.search.writers = worked.notes.values().filter(|notes| !notes.calls.is_empty()).count();
        let replies = steps.replies(self, &worked, job.proto)?;
        give_way_after(items.len()).await;
        self.make_room(steps, worked.after.iter().flatten().flatten().map(Image::bytes))?;
        let shared = if is_group { writes::shared(items, &review) } else { Vec::new() };
        let mut changes = written::changes(items, &worked, review, steps.search.by_value || self.shards.abilities().evicts).await;
        if is_group {
            writes::refuse_hidden(steps.search, job.commands, &shared, &changes, &heard, &replay)?;
        }
        self.refuse_eviction(steps.search, changes.iter().map(|change| (change.item.place, change.staged_bytes()))).await?;
        self.try_out(&mut changes, &worked).await?;
        self.make_room(steps, changes.iter().flat_map(|change| &change.after).map(Image::bytes))?;
        let keeps_order = is_group || steps.search.is_for_scripts || !replay.keys.is_empty();
        let staged = written::stage(job.commands, changes, &steps.as_sent, replay, keeps_order).await?;
        // This goes beside the commit, so that the shard has counted the errors when clients get them.
        self.count_muted_errors(&worked);
        Ok((staged, replies))
    }

    /// Takes the memory for computing `steps` on copies of these `sizes`. If there is none now, the next round waits for it.
    fn make_room(&self, steps: &Steps<'_>, sizes: impl Iterator<Item = usize>) -> Round<()> {
        let bytes = sizes.sum();
        self.within_bytes(std::iter::once(bytes))?;
        reply_room::can_afford(steps.weight() + room::COPIES * bytes).ok_or(Setback::NoRoom)
    }

    /// Whether `error` says that the copies are too large.
    fn is_over_limit(&self, error: &ExecError) -> bool {
        matches!(error, ExecError::Rejected(text) if *text == error_reply::compute_limit(self.shards.config.compute_bytes_max))
    }

    fn within_bytes(&self, sizes: impl Iterator<Item = usize>) -> Result<(), ExecError> {
        let limit = self.shards.config.compute_bytes_max;
        if sizes.sum::<usize>() > limit {
            Limit::ComputeBytes.log();
            return Err(ExecError::Rejected(error_reply::compute_limit(limit)));
        }
        Ok(())
    }
}

/// The keys of `commands` to fetch, each once and in the order of their places.
fn items(commands: &[CrossShardCommand], watch: Option<&Watch>, search: &mut Search) -> Vec<Item> {
    let mut uses: BTreeMap<(Place, Bytes), (bool, Need)> = BTreeMap::new();
    for command in commands {
        for (position, (place, key, write)) in command.locked_keys().enumerate() {
            let need = search.needs.of(command, position, (place.db, key.clone()));
            let write = write && command.may_write(&key);
            let known = uses.entry((place, key)).or_default();
            *known = (known.0 || write, known.1.max(need));
        }
    }
    let mut watched: BTreeSet<_> = watch.iter().flat_map(|watch| watch.keys()).map(|(place, key)| (*place, key)).collect();
    watched.extend(search.conditions.iter().map(|condition| (condition.place, &condition.key[..])));
    let item = |((place, key), (write, need)): ((Place, Bytes), (bool, Need))| {
        let is_watched = watched.contains(&(place, &key[..]));
        (need > Need::Nothing).then(|| Item { is_opaque: need < Need::Value, ..Item::new(place, key.clone(), write, is_watched) })
    };
    uses.into_iter().filter_map(item).collect()
}

/// `request`, whose one key is that of `item`.
fn on_key(item: &Item, request: Request) -> Result<Routed, ExecError> {
    let (spec, mut keys) = (command::lookup(&request).map_err(|_| ExecError::Unreachable)?, Keys::new());
    command::keys(spec, &request, &mut keys).map_err(|_| ExecError::Unreachable)?;
    Ok(Routed { spec, request, place: item.place, keys, reach: Reach::Keys })
}

/// The number in an integer reply.
fn integer(frame: &Bytes) -> Option<i64> {
    Value::parse(frame).ok()?.integer()
}
