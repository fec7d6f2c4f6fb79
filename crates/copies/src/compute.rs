//! Repeats the rounds of a computation until one has a result, and commits that.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weft_metrics::Counter;
use weft_redis::resp::{Proto, error_reply, is_error};
use weft_routing::route::Place;
use weft_settings::threshold::Threshold;
use weft_shards::upstream::{give_way_after, reply_room};
use weft_txn::hold::Hold;
use weft_txn::protocol::denial::is_denial;
use weft_txn::watch::Watch;
use weft_txn::{ExecError, ExecStart, Executed};

use crate::as_sent::AsSent;
use crate::command::CrossShardCommand;
use crate::computations::Computations;
use crate::copy::image::{Image, Item};
use crate::copy::written::{self, Outcome, Replay, Staged};
use crate::group::{self, writes};
use crate::heard::Heard;
use crate::notes::Message;
use crate::profile::Need;
use crate::room;
use crate::round::{Job, Round, Setback};
use crate::search::Search;
use crate::steps::Steps;

impl Computations {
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
        if steps.search.is_for_scripts() {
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
            let job = Job { commands: &commands, proto, tries: tries as usize };
            let items = items(&commands, watch.as_ref(), steps.search, |place| self.clock_ahead_ms(place));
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
        // The rounds that have the permits may all wait for one key or shard. With locks, this one waits only for its own keys.
        let _permit = timeout(READING_PATIENCE.duration(), self.reading_rounds.acquire()).await.map_err(|_| Setback::UnderLocks)?;
        let (worked, _) = Box::pin(self.run(None, steps, job, &mut items)).await?;
        Ok(Executed::Replies(steps.replies(self, &worked, job.proto)?))
    }

    async fn compute_holding(&self, steps: &mut Steps<'_>, job: Job<'_>, items: Vec<Item>, watch: &mut Option<Watch>) -> Round<Executed> {
        let exec_start = watch.as_ref().map(ExecStart::of);
        let watched = watch.iter().flat_map(Watch::places).flat_map(|(place, keys)| keys.iter().map(|key| (*place, key.clone(), false)));
        let mut keys = Vec::from_iter(job.commands.iter().flat_map(CrossShardCommand::locked_keys));
        keys.extend(steps.as_sent.iter().flat_map(AsSent::locked_keys));
        let checked = steps.search.conditions.iter().map(|condition| (condition.place, condition.key.clone(), false));
        keys.extend(watched.chain(checked));
        let group = steps.search.is_group().then_some(job.commands);
        let holding = Box::pin(Hold::of_more_keys(&self.engine.waits, steps.search.hold.take(), keys));
        let hold = group::unless_outage(group, &self.shards, holding).await??;
        let _permit = timeout(self.shards.config.lock_wait_timeout, self.held_rounds.acquire()).await.map_err(|_| ExecError::LockWait)?;
        Box::pin(self.compute_held(hold, steps, job, items, (watch, exec_start))).await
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
        let group = steps.search.is_group().then_some(job.commands);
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
        hold.is_only_for_scripts = commits && steps.search.is_for_scripts();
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
                if steps.search.is_group() && commits {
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
        let is_group = steps.search.is_group();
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
        steps.search.writers = worked.notes.values().filter(|notes| !notes.calls.is_empty()).count();
        let replies = steps.replies(self, &worked, job.proto)?;
        give_way_after(items.len()).await;
        self.make_room(steps, worked.after.iter().flatten().flatten().map(Image::bytes))?;
        let shared = if is_group { writes::shared(items, &review) } else { Vec::new() };
        let mut changes = written::changes(items, &worked, review, steps.search.by_value || self.shards.abilities().evicts).await;
        if is_group {
            writes::refuse_hidden(steps.search, &shared, &changes, &heard, &replay)?;
        }
        if !heard.shards.is_empty() {
            Box::pin(heard.refuse_false_events(&self.shards, &changes, &replay)).await?;
        }
        self.refuse_eviction(steps.search, changes.iter().map(|change| (change.item.place, change.staged_bytes()))).await?;
        self.try_out(&mut changes, &worked).await?;
        self.make_room(steps, changes.iter().flat_map(|change| &change.after).map(Image::bytes))?;
        let keeps_order = is_group || steps.search.is_for_scripts() || !replay.keys.is_empty();
        let staged = written::stage(job.commands, changes, &steps.as_sent, replay, keeps_order).await?;
        Ok((staged, replies))
    }

    /// Whether `error` says that the copies are too large.
    fn is_over_limit(&self, error: &ExecError) -> bool {
        matches!(error, ExecError::Rejected(text) if *text == error_reply::compute_limit(self.shards.config.compute_bytes_max))
    }
}

/// The keys of `commands` to fetch, each once and in the order of their places.
fn items(commands: &[CrossShardCommand], watch: Option<&Watch>, search: &mut Search, clock_ahead_ms: impl Fn(Place) -> i64) -> Vec<Item> {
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
        (need > Need::Nothing).then(|| Item {
            is_opaque: need < Need::Value,
            clock_ahead_ms: clock_ahead_ms(place),
            ..Item::new(place, key.clone(), write, is_watched)
        })
    };
    uses.into_iter().filter_map(item).collect()
}

/// How long a round without locks waits for its permit.
const READING_PATIENCE: Threshold = Threshold::from_millis(250);
