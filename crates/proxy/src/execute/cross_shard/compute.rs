//! Runs commands and scripts on copies of their keys. [`weft_copies`] computes the result. This module finds the texts of the scripts, and
//! gives them the undeclared keys that they turn out to need.
//!
//! An EVALSHA whose script weft does not have gets a server's answer to an unknown script. The text of a function comes from a shard.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_copies::notes::Message;
use weft_copies::{CrossShardCommand, Mode, ScriptOnCopies, Search, share_keys};
use weft_metrics::Limit;
use weft_redis::resp::{Proto, error_reply};
use weft_routing::route;
use weft_routing::slot_map::ShardId;
use weft_scripts::plan::{CopiesPlan, Occasion};
use weft_settings::config::MultiKey;
use weft_txn::hold::Turn;
use weft_txn::watch::Watch;
use weft_txn::{ExecError, Executed};

use super::script_group::Calls;
use super::waiting::Waiting;
use crate::catalogue;
use crate::execute::script::views::is_about_subscribers;
use crate::execute::{Executor, Services};
use crate::scripts::running::Guard;
use crate::scripts::{is_by_text, is_function, is_loaded_by};

/// What scripts have published, called or been denied, each with the index of its command.
pub(super) type Notes = Vec<(usize, Message)>;

/// The result of a computation.
pub(super) type Computed = Result<(Executed, Notes), ExecError>;

impl Executor {
    /// Runs one `command` on copies.
    pub(crate) async fn compute(&self, command: CrossShardCommand) -> Result<Bytes, ExecError> {
        match self.services.compute(Search::default(), vec![command], &mut None, self).await? {
            Executed::Replies(mut replies) => replies.pop().ok_or(ExecError::Unreachable),
            // Nothing is watched.
            Executed::WatchBroken => Err(ExecError::LockWait),
        }
    }
}

impl Services {
    /// Runs `commands` as one transaction, and wakes the clients that wait for the keys that they write. Scripts run for the client of
    /// `executor`.
    pub(crate) async fn compute(
        &self,
        mut search: Search,
        mut commands: Vec<CrossShardCommand>,
        watch: &mut Option<Watch>,
        executor: &Executor,
    ) -> Result<Executed, ExecError> {
        let _waiting = Waiting::take(&self.waiting_calls, &commands)?;
        let mut may_group = !search.is_exec();
        for command in &mut commands {
            may_group &= Box::pin(self.prepare(command, executor)).await?;
        }
        if !may_group && !search.is_exec() && commands.len() > 1 {
            // A script has changed since the scheduler looked at it. Each call runs again.
            return Err(ExecError::LockWait);
        }
        if may_group {
            search.mode = if commands.len() > 1 { Mode::Group { has_pipeline: true } } else { Mode::MayJoin };
        }
        let running = self.running(&commands);
        let evals = commands.iter().filter(|command| is_by_text(command.spec));
        let evals = Vec::from_iter(evals.map(|command| (command.spec, command.request.clone())));
        let run = async |commands: &mut Vec<_>| {
            let (mut executed, notes) = self.compute_in_turn(&mut search, commands, watch, executor).await?;
            if let Executed::Replies(replies) = &mut executed {
                Box::pin(executor.pass_on_or_defer(notes, replies)).await;
            }
            Box::pin(self.share_new_scripts(commands, &executed)).await;
            Ok(executed)
        };
        // What does not last through the wait for the keys is boxed, because thousands of requests may wait.
        let finding = async { Box::pin(self.scripts.find_unshared(evals.iter().map(|(spec, request)| (*spec, request)))).await };
        let (executed, unshared) = tokio::join!(self.blocking.writing(&mut commands, run), finding);
        drop(running);
        if matches!(executed, Ok(Executed::Replies(_))) {
            Box::pin(self.scripts.share_again(unshared)).await;
        }
        executed
    }

    /// Finds the script that `command` calls, and what that needs of which keys. Returns whether it is a call that may join a group.
    async fn prepare(&self, command: &mut CrossShardCommand, executor: &Executor) -> Result<bool, ExecError> {
        if !command.is_valid_call() {
            return Ok(false);
        }
        let cache = &self.scripts.cache;
        let shard = command.keys.first().map(|(_, place)| place.shard);
        let Some(mut script) = self.scripts.find(command.spec, &command.request, shard).await? else { return Ok(false) };
        let profile = cache.usages.profile(&command.request);
        if profile.is_none() {
            // A read of a module's value goes to its shard only if weft knows the command.
            catalogue::learn_all(&self.engine.shards, script.questions()).await;
        }
        if script.is_outdated() {
            script = cache.table.of(script.source());
        }
        let map = self.upstreams.map();
        let planner = executor.call_planner(&map, Occasion::Alone);
        if command.hidden == 0 {
            cache.usages.note_proof(&command.request, &planner.plan(Some(&script), &command.call()));
        }
        let plan = CopiesPlan::new(&script, &command.call(), &planner.circumstances);
        let mut on_copies = ScriptOnCopies::new(script, plan, executor.caller.clone());
        on_copies.profile = profile.unwrap_or_default().into();
        on_copies.is_monitored = self.monitor.is_any();
        let computed = command.set_script(on_copies, &self.engine.shards);
        self.tracker.remember_given(&computed);
        let obstacle = command.plan().and_then(|plan| plan.ungrouped);
        Ok(cache.usages.with_backoff(&command.request, |backoff| backoff.admit(executor.client_id, obstacle)))
    }

    /// Computes `commands` when they have their keys. If `search` says that they may group, other calls that wait for the same keys may go
    /// with them.
    async fn compute_in_turn(
        &self,
        search: &mut Search,
        commands: &mut Vec<CrossShardCommand>,
        watch: &mut Option<Watch>,
        executor: &Executor,
    ) -> Computed {
        let begun = Instant::now();
        let proto = executor.proto;
        search.watched = watch.iter().flat_map(Watch::places).map(|(place, _)| *place).collect();
        // Each further pass has more of their computed keys, of which there are few.
        let computed = loop {
            if search.may_group() && commands.iter().any(|command| !command.keys.is_empty()) {
                let services = Rc::clone(&executor.services);
                let calls = Rc::new(Calls { services, client_id: executor.client_id, commands: commands.clone(), proto });
                match self.script_groups.admit(&calls, proto).await {
                    Ok(Turn::Alone(hold)) => search.begin_with(*hold),
                    Ok(Turn::InGroup(outcome)) => {
                        *commands = outcome.commands;
                        let Some(answers) = outcome.answers else { continue };
                        return Ok((Executed::Replies(answers.replies), answers.notes));
                    }
                    // Their group has counted them.
                    Err(error) if error.may_be_applied() => return Err(error),
                    Err(error) => break Err(error),
                }
            }
            if let Some(computed) = Box::pin(self.compute_finding_keys(search, commands, watch, proto)).await {
                break computed;
            }
        };
        self.note_computed(commands, search, &computed, begun);
        // A pipeline is a group even if no other client has joined it.
        self.note_unfit_calls(commands, search, |_| None);
        computed
    }

    /// Runs `commands` again and again, until their scripts have all keys that they use.
    ///
    /// Returns `None`, with nothing applied or locked, if they may group and have found a key that other calls of this process use. They
    /// then have to queue for it, and can share a commit with those calls.
    pub(super) async fn compute_finding_keys(
        &self,
        search: &mut Search,
        commands: &mut [CrossShardCommand],
        watch: &mut Option<Watch>,
        proto: Proto,
    ) -> Option<Computed> {
        let (begun, patience) = (Instant::now(), self.config.transactions.patience);
        let _running = Waiting::run(&self.waiting_calls);
        let mut runs = 0;
        search.has_subscribers = self.pubsub.has_notification_subscribers();
        search.undeclared_max = self.hidden_keys_max(search, commands);
        let computed = loop {
            runs += 1;
            let unshared = search.is_group().then(|| commands.to_vec());
            if search.is_group() {
                match share_keys(commands, &self.upstreams.map()) {
                    Ok(added) => self.tracker.remember_given(&added),
                    Err(error) => break Some(Err(error)),
                }
            }
            match self.computations.compute(commands.to_vec(), search, watch, proto).await {
                Err(ExecError::Undeclared) if runs > RUNS_OWED && begun.elapsed() >= patience => {
                    Limit::UndeclaredTime.log();
                    break Some(Err(ExecError::Rejected(error_reply::undeclared_time_limit(patience))));
                }
                Err(ExecError::Undeclared) => {}
                computed => break Some(computed),
            }
            // A call that queues again must not wait for a key that only another one has needed.
            if let Some(unshared) = unshared {
                commands.clone_from_slice(&unshared);
            }
            let has_found_keys = search.lacking.iter().any(|(_, lacking)| !lacking.keys.is_empty());
            if let Err(error) = Box::pin(self.give_all(search, commands)).await {
                break Some(Err(error));
            }
            if search.may_group() && has_found_keys && !search.try_latch(commands).await {
                break None;
            }
        };
        Box::pin(search.release()).await;
        computed
    }

    /// Records how `commands` have fared: for the counters, for WAIT, and for the next calls of their scripts.
    pub(super) fn note_computed(&self, commands: &[CrossShardCommand], search: &Search, computed: &Computed, begun: Instant) {
        let cache = &self.scripts.cache;
        if search.is_group() {
            self.note_group(commands, search, computed.is_ok());
            // These calls run again, and count as calls then.
            if computed.as_ref().is_err_and(|error| !error.may_be_applied()) {
                for (index, command) in commands.iter().enumerate() {
                    let runs = search.runs - u64::from(search.skipped.contains(&index));
                    cache.usages.note(&command.request, 0, runs, Duration::ZERO);
                }
                return;
            }
        }
        // After an error the caller may run the commands again.
        if computed.is_ok() {
            self.count_undeclared_crossings(commands, search);
        }
        for (index, command) in commands.iter().enumerate() {
            let Some(ScriptOnCopies { script, .. }) = command.script.as_deref() else { continue };
            match computed {
                Ok((Executed::Replies(replies), _)) if is_loaded_by(&replies[index]) => {
                    script.note_run(command.has_left_its_groups(&replies[index], self.upstreams.map().affinity()));
                }
                Ok(_) => {}
                // It may work on the keys themselves, so its next call begins there.
                Err(_) => script.note_run(false),
            }
            for (_, place) in command.keys.iter().rev().take(command.hidden) {
                self.upstreams.rerouted.note_target(place.shard);
            }
            cache.usages.note_computed(command, search, begun.elapsed());
        }
    }

    /// Makes the texts of the EVALs among `commands` known, unless the server has rejected them.
    async fn share_new_scripts(&self, commands: &[CrossShardCommand], executed: &Executed) {
        let Executed::Replies(replies) = executed else { return };
        for (command, reply) in commands.iter().zip(replies) {
            if command.is_script() && is_loaded_by(reply) {
                self.scripts.share(command.spec, &command.request).await;
            }
        }
    }

    /// Counts the requests that cross shards only by the undeclared keys of their scripts. Routing has shown the others, which count there.
    fn count_undeclared_crossings(&self, commands: &[CrossShardCommand], search: &Search) {
        let mut checked = search.watched.clone();
        checked.extend(search.conditions.iter().map(|condition| condition.place));
        let count = |name: &'static str, request: &[CrossShardCommand]| {
            let declared = request.iter().flat_map(|command| command.declared_places());
            let all = request.iter().flat_map(|command| command.places());
            if !route::are_several(declared.chain(&checked)) && route::are_several(all.chain(&checked)) {
                self.counts.count_cross_shard(name);
            }
        };
        if search.is_exec() {
            return count("exec", commands);
        }
        for command in commands {
            count(command.spec.name, std::slice::from_ref(command));
        }
    }

    /// How many keys scripts may use that they do not declare.
    pub(crate) fn undeclared_keys_max(&self) -> usize {
        match self.config.transactions.multi_key.scripts {
            MultiKey::Reject => 0,
            MultiKey::Atomic | MultiKey::Split => self.config.transactions.undeclared_keys_max,
        }
    }

    /// How many keys `search` may find for `commands`. A transaction, or a script that counts receivers, runs on copies even if it keeps
    /// to its groups, and the setting does not limit the keys of these.
    fn hidden_keys_max(&self, search: &Search, commands: &[CrossShardCommand]) -> usize {
        let map = self.upstreams.map();
        let needs_copies = |command: &&CrossShardCommand| search.is_exec() || command.plan().is_some_and(|plan| plan.counts_receivers);
        let has_groups = commands.iter().filter(needs_copies).any(|command| command.has_groups(map.affinity()));
        self.undeclared_keys_max().max(if has_groups { GROUP_KEYS_MAX } else { 0 })
    }

    /// Gives `commands` what the last run of `search` has lacked.
    async fn give_all(&self, search: &mut Search, commands: &mut [CrossShardCommand]) -> Result<(), ExecError> {
        // Subscribers are counted under the locks of all keys. So a client that subscribes and then reads a key is counted, or sees the write.
        // A script that finds new keys in each run may name them after a new ID, which no other client knows yet.
        let counts_later = search.runs <= RUNS_BEFORE_COUNTING && search.lacking.iter().any(|(_, lacking)| !lacking.keys.is_empty());
        search.has_guessed_views = !counts_later;
        if counts_later {
            for command in commands.iter_mut() {
                command.views.retain(|(name, _)| !is_about_subscribers(name));
            }
        }
        for (at, mut lacking) in std::mem::take(&mut search.lacking) {
            let command = commands.get_mut(at).ok_or(ExecError::Unreachable)?;
            lacking.views.retain(|name| !counts_later || !is_about_subscribers(name));
            // A view of keys takes long, and may wait for transactions. Only a script that goes on asking keeps its locks meanwhile.
            let has_listed = command.views.iter().any(|(name, _)| !is_about_subscribers(name));
            if !has_listed && lacking.views.iter().any(|name| !is_about_subscribers(name)) {
                search.release().await;
            }
            self.give_keys(command, &lacking.keys, search.undeclared_max)?;
            search.has_guessed_views &= self.give_views(command, lacking.views).await?;
        }
        let map = self.upstreams.map();
        let max = self.undeclared_keys_max();
        if search.undeclared_max > max && commands.iter().flat_map(|command| command.foreign_keys(map.affinity())).count() > max {
            return Err(too_many_keys(max));
        }
        Ok(())
    }

    /// Gives a script the `keys` that it lacks, unless it would have more than `max` hidden keys then.
    fn give_keys(&self, command: &mut CrossShardCommand, keys: &[Bytes], max: usize) -> Result<(), ExecError> {
        if command.hidden + keys.len() > max {
            return Err(too_many_keys(max));
        }
        command.add_hidden_keys(keys, &self.upstreams.map())?;
        self.tracker.remember_given(keys);
        Ok(())
    }

    /// Notes that the scripts among `commands` run. Each may run on any of its shards, so it counts for all of them.
    fn running(&self, commands: &[CrossShardCommand]) -> Vec<Guard> {
        let scripts = commands.iter().filter(|command| command.is_script());
        let function = commands.iter().find(|command| is_function(command.spec)).map(|command| &command.request);
        let shards: BTreeSet<ShardId> = scripts.flat_map(|command| command.keys.iter().map(|(_, place)| place.shard)).collect();
        shards.into_iter().map(|shard| self.scripts.cache.running.begin(shard, true, function)).collect()
    }
}

fn too_many_keys(max: usize) -> ExecError {
    Limit::UndeclaredKeys.log();
    ExecError::Rejected(error_reply::undeclared_limit(max))
}

/// After so many runs, subscribers are counted although a script still lacks keys.
const RUNS_BEFORE_COUNTING: u64 = 8;

/// How many keys of their groups the scripts of a transaction may use, however few undeclared keys the setting allows.
const GROUP_KEYS_MAX: usize = 100_000;

/// So many runs find as many keys as the default limit allows. They are made however long they take.
const RUNS_OWED: u32 = 10;
