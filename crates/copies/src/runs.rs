//! Fetches values and runs the commands at the compute shard, until a run has had all that it needs of its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use weft_metrics::Counter;
use weft_redis::resp::{Proto, ServerError};
use weft_routing::route::Place;
use weft_shards::upstream::{UpstreamError, give_way_after, read_node, reply_room};
use weft_txn::hold::Hold;
use weft_txn::protocol::part;
use weft_txn::{ExecError, Redirect};

use crate::command::CrossShardCommand;
use crate::computations::Computations;
use crate::copy::compute_shard::{self, Given};
use crate::copy::image::{Image, Item};
use crate::copy::trial;
use crate::partial_copy::hint::Hints;
use crate::partial_copy::wanted::Wants;
use crate::partial_copy::{self, Review, Run};
use crate::round::{Job, Round, Setback};
use crate::search::Search;
use crate::steps::Steps;
use crate::worked::Worked;
use crate::{clocks, group, room};

impl Computations {
    /// The run of `job` that counts, and its review. The values come from under the `hold`, or else from snapshots.
    pub(super) async fn run(
        &self,
        hold: Option<&Hold>,
        steps: &mut Steps<'_>,
        job: Job<'_>,
        items: &mut [Item],
    ) -> Round<(Worked, Review)> {
        let (config, start) = (&self.shards.config, Instant::now());
        let soon_ms = config.latest_commit().as_millis() as i64;
        self.refuse_eviction(steps.search, sizes_to_fetch(items, &steps.search.wants)).await?;
        self.fetch(hold, items, &mut steps.search.wants).await?;
        let mut last = steps.search.confirm(job.commands, items);
        let (mut is_current, mut runs, mut foreseen) = (last.is_some(), 0, BTreeMap::new());
        let mut sure = job.commands.iter().position(CrossShardCommand::is_script).map_or(0, |first| first + 1);
        loop {
            self.make_room(steps, items.iter().map(Item::bytes).chain(last.as_ref().map(Worked::noted_bytes)))?;
            let search = &mut *steps.search;
            let looks = last.as_ref().map_or(&foreseen, |last| &last.looks);
            let run =
                Run { commands: job.commands, proto: job.proto, worked: last.as_ref(), looks, is_current, misses: search.misses, soon_ms };
            let review = partial_copy::review(run, items, &mut search.wants).await?;
            if search.is_group() {
                group::refuse_large(search, job.commands, items, &review)?;
            }
            // This comes before any other round, whose first fetch would not know the sizes.
            self.refuse_eviction(search, sizes_to_fetch(items, &search.wants)).await?;
            let is_stale = items.iter().any(|item| search.wants.is_stale(item));
            // A script that was stopped after a guess may have looped on it. It needs the keys, and no more steps.
            let is_over = |last: &Worked| !last.was_stopped() || last.has_guessed();
            let is_final = |last: &Worked| !is_stale && last.hints == review.hints && is_over(last);
            // Without a new run, the search has confirmed the guesses.
            let has_all_keys = is_current && last.as_ref().is_some_and(|last| is_final(last) && (runs == 0 || !last.has_guessed()));
            if has_all_keys && search.time.renew_at_end(job.commands) {
                is_current = false;
            }
            if let Some(worked) = last.take_if(|last| is_current && is_final(last)) {
                if review.has_partial_copies {
                    self.shards.counts.count(Counter::ComputedOnPartialCopies);
                }
                let mut worked = if runs == 0 { worked } else { search.judge(job.commands, items, worked)? };
                clocks::convert_copies(job.commands, items, &mut worked);
                search.check_expiries(job.commands, items, &worked, soon_ms)?;
                search.check_one_instant(items, &worked, soon_ms)?;
                self.outlast_last_millisecond(items).await;
                return Ok((worked, review));
            }
            if runs >= SNAPSHOT_RUNS_MAX && start.elapsed() > config.patience {
                return Err(Setback::Again);
            }
            if is_stale {
                // Values that change between two snapshots may lead each run to other elements, and so may the time of each.
                if hold.is_none() && (runs >= SNAPSHOT_RUNS_MAX || runs > 0 && search.time.is_kept()) {
                    return Err(Setback::UnderLocks);
                }
                is_current &= !self.fetch(hold, items, &mut search.wants).await?;
                continue;
            }
            if last.is_none() && foreseen.is_empty() {
                foreseen = self.foresee(&review.hints, items).await;
                if !foreseen.is_empty() {
                    continue;
                }
            }
            self.refuse_eviction(search, sizes_to_copy(items)).await?;
            // Each call of a script gets its own copy of an answer.
            reply_room::can_afford(room::COPIES * review.answered_bytes()).ok_or(Setback::NoRoom)?;
            (runs, search.runs, search.misses) = (runs + 1, search.runs + 1, search.misses + i64::from(last.is_some()));
            search.time.prepare_run(job.commands, items, hold);
            let notes_use = search.stops == 0 && search.needs.is_profiling;
            let has_partial_copies = items.iter().any(|item| item.partial_copy.is_some());
            let given = Given {
                hints: &review.hints,
                sent: &self.sent,
                needs_texts: false,
                // No server would kill a script after its note of a used key.
                sure: if notes_use || has_partial_copies || search.is_group() { 0 } else { sure },
                meters_straight_lines: has_partial_copies || !search.is_group(),
                steps_max: if search.is_group() { group::STEPS_MAX } else { STEPS[(search.stops as usize).min(STEPS.len() - 1)] },
                notes_use,
                is_group: search.is_group(),
                is_timed: hold.is_some() && self.may_replay(search, job),
                clock_ahead_ms: 0,
                noted_bytes_max: search.notes_all_writes.then_some(self.noted_bytes_max),
                limits: search.limits(job.commands, items),
            };
            let worked = match self.work(job, items, given).await {
                // The compute shard has forgotten a script. The run has changed only copies.
                Err(Setback::More) => Box::pin(self.work(job, items, Given { needs_texts: true, ..given })).await,
                round => round,
            }?;
            if let Some((_, error)) = worked.refused.first() {
                self.ask_for_commands(&worked, error, job, items, &mut search.wants)?;
                continue;
            }
            if worked.has_missed_watched(items) {
                // The next round finds the key expired, or computes at another compute shard.
                return Err(Setback::Again);
            }
            if search.is_group() {
                group::refuse_unfinished(search, &worked)?;
            }
            search.learn(job.commands, items, &worked);
            search.time.note_run(job.commands, items, hold);
            // If the first script that has ended early had real data, it is just long.
            let first = worked.notes.iter().find(|(_, notes)| notes.was_stopped || notes.scan.is_some() || notes.lacks_any());
            sure = first.filter(|_| !has_partial_copies).map_or(sure, |(index, _)| index + 1);
            (last, is_current) = (Some(worked), true);
        }
    }

    /// The compute shard has refused values of `items` in `worked`, the first with `error`. So the next fetch brings them as commands. If
    /// they have come as such, another participant may be the compute shard.
    fn ask_for_commands(&self, worked: &Worked, error: &Bytes, job: Job<'_>, items: &[Item], wants: &mut Wants) -> Round<()> {
        let spelt = worked.refused.iter().filter(|(index, _)| !replace(&mut wants.of_mut(&items[*index]).as_commands, true));
        if spelt.count() == 0 {
            let has_other_place = job.tries + 1 < compute_shard::places(items).len();
            return Err(if has_other_place { Setback::Again } else { trial::refusal(error).into() });
        }
        self.shards.counts.count(Counter::CopiedByCommands);
        Ok(())
    }

    /// Takes the memory for computing `steps` on copies of these `sizes`. If there is none now, the next round waits for it.
    pub(crate) fn make_room(&self, steps: &Steps<'_>, sizes: impl Iterator<Item = usize>) -> Round<()> {
        let bytes = sizes.sum();
        self.within_bytes(std::iter::once(bytes))?;
        reply_room::can_afford(steps.weight() + room::COPIES * bytes).ok_or(Setback::NoRoom)
    }

    /// A key lives through the millisecond of its expiry time, but RESTORE makes no copy in that millisecond. So a run may have missed a key
    /// that its client could still find afterwards. This waits until such a key has expired.
    async fn outlast_last_millisecond(&self, items: &[Item]) {
        let expires_now =
            |item: &Item| item.expires_ms().is_some_and(|time| time.abs_diff(self.shards.unix_ms_at(item.place)) <= CLOCK_ERROR_MS);
        if items.iter().any(expires_now) {
            Box::pin(sleep(Duration::from_millis(1))).await;
        }
    }

    /// What the looks of `hints` at whole values will probably find, by their command. That saves an intersection its first run. These
    /// reads need no lock, because the run that counts looks again.
    async fn foresee(&self, hints: &Hints, items: &[Item]) -> BTreeMap<usize, Bytes> {
        let looks = hints.iter().map(async |((index, _), hint)| {
            let (key, _) = hint.look.as_ref()?;
            let Item { place, .. } = items.iter().find(|item| item.key == key && item.partial_copy.is_none())?;
            let reply = self.shards.one_shard(place.shard, &hint.look(b"")?, place.db, Proto::Resp2).await.ok()?;
            reply.starts_with(b"*").then_some((*index, reply))
        });
        join_all(looks).await.into_iter().flatten().collect()
    }

    /// Computes at the compute shard. [`Setback::More`]: it needs the texts of the scripts.
    async fn work(&self, job: Job<'_>, items: &[Item], given: Given<'_>) -> Round<Worked> {
        let (Job { commands, proto, tries }, map) = (job, self.shards.upstreams.map());
        // The commands may consist of a script that uses no key.
        let (places, declared) = (compute_shard::places(items), commands.iter().find_map(|command| Some(command.keys.first()?.1)));
        let place = match places.get(tries % places.len().max(1)).copied().or(declared) {
            Some(place) => place,
            None => Box::pin(self.shards.place_without_keys(Place::of(&map, 0, b"").ok_or(ExecError::Unreachable)?)).await,
        };
        let participant = part::participant(&map, place).ok_or(ExecError::Unreachable)?;
        let node = self.shards.upstreams.primary(place.shard).ok_or(ExecError::Unreachable)?;
        let given = Given { clock_ahead_ms: self.clock_ahead_ms(place), ..given };
        let script = compute_shard::Script::new(&participant, place, job, items, given).await;
        for call in commands.iter().filter_map(|command| command.script.as_ref()) {
            self.load_own_sandbox(&call.sandboxed, place.shard).await;
        }
        let is_taken = trial::within_bulk_limit(&node, items.iter().map(Item::bytes)).await;
        let is_taken = is_taken.and(self.shards.refuse_without_multi(&participant));
        if let Err(error) = is_taken.and(trial::within_memory(&node, script.memory).await) {
            return if tries + 1 < places.len() { Err(Setback::Again) } else { Err(error.into()) };
        }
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
            Err(UpstreamError::NotSent) if !node.is_closed() => return Err(ExecError::Unreachable.into()),
            // Whatever was applied was applied to copies.
            Err(_) => return Err(Setback::Again),
        };
        // A shard that takes no writes cannot have the copies, but another one can.
        let takes_no_writes = replies.iter().any(|reply| ServerError::Misconf.matches(reply) || ServerError::NoReplicas.matches(reply));
        if tries + 1 < places.len() && takes_no_writes {
            return Err(Setback::Again);
        }
        let worked = if let Some(requests) = script.apart(&replies) {
            let leased = node.lease(place.db, proto, self.shards.config.lock_wait_timeout).await;
            let replies = leased.map_err(|_| ExecError::Unreachable)?.call(&requests).await.map_err(|_| Setback::Again)?;
            match script.read_apart(&replies) {
                Err(ExecError::Refused(error)) if Redirect::parse(&error).is_some() => Ok(None),
                worked => worked,
            }
        } else if let Some(redirect) = replies.iter().find_map(|reply| Redirect::parse(reply)) {
            self.shards.follow(redirect, 0).await;
            Ok(None)
        } else {
            give_way_after(replies.len()).await;
            script.read(&replies).map(Some)
        };
        give_way_after(replies.len()).await;
        let is_forgotten = |reply: &Bytes| !given.needs_texts && ServerError::NoScript.matches(reply);
        match worked {
            Err(ExecError::Refused(error)) if is_forgotten(&error) => {
                for db in BTreeSet::from_iter(commands.iter().map(|command| command.db)) {
                    // If this fails, the sweeper deletes them.
                    let _ = read_node(&node, db, Proto::Resp2, &[script.clearing()]).await;
                }
                Err(Setback::More)
            }
            Ok(Some(worked)) if worked.lacks_room => Err(Setback::NoRoom),
            Ok(Some(worked))
                if commands.iter().zip(&worked.replies).any(|(command, reply)| command.script.is_some() && is_forgotten(reply)) =>
            {
                Err(Setback::More)
            }
            worked => worked?.ok_or(Setback::Again),
        }
    }
}

impl Search {
    /// Keeps what the run `worked` of `commands` on `items` has shown, for the next one.
    fn learn(&mut self, commands: &[CrossShardCommand], items: &[Item], worked: &Worked) {
        for (index, notes) in &worked.notes {
            let command = &commands[*index];
            command.draws.borrow_mut().extend_from_slice(&notes.draws);
            self.needs.profile(command, notes);
            if let Some([key, scan]) = &notes.scan
                && let Some(item) = items.iter().find(|item| item.place.db == command.db && item.key == key)
            {
                self.wants.of_mut(item).scans.insert(scan.clone());
            }
        }
        if worked.notes.values().any(|notes| notes.was_stopped) && (self.stops < GUESSED_STOPS_MAX || !worked.has_guessed()) {
            self.stops += 1;
        }
        if self.stops >= STOPS_MAX {
            items.iter().filter(|item| item.partial_copy.is_some()).for_each(|item| self.wants.of_mut(item).whole());
        }
    }
}

/// How much the next fetch may read of each of `items`. A value of unknown size counts as a usual one, because a large one stays behind.
fn sizes_to_fetch(items: &[Item], wants: &Wants) -> impl Iterator<Item = (Place, usize)> {
    let stale = items.iter().filter(|item| !item.is_opaque && wants.is_stale(item));
    stale.map(|item| (item.place, if item.revision.is_some() { item.memory() } else { USUAL_VALUE_BYTES }))
}

/// The size of all copies of `items`, once for each of their shards. Any of these may be the compute shard.
fn sizes_to_copy(items: &[Item]) -> impl Iterator<Item = (Place, usize)> {
    let bytes: usize = items.iter().filter_map(|item| item.copy.as_ref()).map(Image::memory).sum();
    let shards = BTreeMap::from_iter(items.iter().map(|item| (item.place.shard, item.place)));
    shards.into_values().map(move |place| (place, bytes))
}

/// With a larger guess, a full cache would refuse scripts on a few counters.
const USUAL_VALUE_BYTES: usize = 128;

/// By how much weft may misjudge the clock of a shard in the same network.
const CLOCK_ERROR_MS: u64 = 3;

/// A computation that only reads takes locks after so many runs.
const SNAPSHOT_RUNS_MAX: u32 = 3;

/// A script may loop for ever on made-up data. So a run ends after so many steps, by the number of such ends before it.
const STEPS: [usize; 3] = [100_000, 400_000, 1_600_000];

/// Only so many ends after a guessed key raise the budget.
const GUESSED_STOPS_MAX: u32 = 1;

/// After so many such ends it gets the whole values. If it only reads, SCRIPT KILL can end it there.
const STOPS_MAX: u32 = STEPS.len() as u32;
