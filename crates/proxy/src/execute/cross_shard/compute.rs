//! Runs commands and scripts on copies of their keys. [`weft_scripts`] computes the result. This module finds the texts of the scripts, and
//! gives them the undeclared keys that they turn out to need.
//!
//! An EVALSHA whose script weft does not have gets a server's answer to an unknown script. The text of a function comes from a shard.

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use weft_metrics::Limit;
use weft_redis::command::{self, Keys};
use weft_redis::resp::error_reply;
use weft_routing::route::{self, Place};
use weft_routing::slot_map::ShardId;
use weft_scripts::{CrossShardCommand, Lacking, Search, sandbox};
use weft_settings::config::MultiKey;
use weft_txn::watch::Watch;
use weft_txn::{ExecError, Executed};

use crate::catalogue;
use crate::execute::{Executor, Services};
use crate::scripts::running::Guard;
use crate::scripts::{is_by_text, is_function, is_loaded_by};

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
        search: Search,
        mut commands: Vec<CrossShardCommand>,
        watch: &mut Option<Watch>,
        executor: &Executor,
    ) -> Result<Executed, ExecError> {
        for command in &mut commands {
            let shard = command.keys.first().map(|(_, place)| place.shard);
            command.source = self.scripts.source(command.spec, &command.request, shard).await?;
            if let Some(source) = &command.source {
                match self.scripts.cache.usages.profile(&command.request) {
                    Some(profile) => *command.profile.borrow_mut() = profile,
                    // A read of a module's value goes to its shard only if weft knows the command.
                    None => catalogue::learn_all(&self.engine.shards, self.scripts.cache.analysis(source.text()).questions()).await,
                }
                if command.hidden == 0 {
                    self.scripts.note_proof(command.spec, &command.request);
                }
                command.narrow_by(&self.scripts.cache.analysis(source.text()));
            }
            command.is_monitored = self.monitor.is_any();
            command.caller = executor.caller.clone().filter(|_| command.is_script());
        }
        let running = self.running(&commands);
        let evals = commands.iter().filter(|command| is_by_text(command.spec));
        let evals = Vec::from_iter(evals.map(|command| (command.spec, command.request.clone())));
        let run = async |commands: &mut Vec<_>| self.compute_finding_keys(search, commands, watch, executor).await;
        let (executed, unshared) = tokio::join!(
            self.blocking.writing(&mut commands, run),
            self.scripts.find_unshared(evals.iter().map(|(spec, request)| (*spec, request))),
        );
        drop(running);
        if matches!(executed, Ok(Executed::Replies(_))) {
            self.scripts.share_again(unshared).await;
        }
        executed
    }

    /// Runs `commands` again and again, until their scripts have all keys that they use.
    async fn compute_finding_keys(
        &self,
        mut search: Search,
        commands: &mut [CrossShardCommand],
        watch: &mut Option<Watch>,
        executor: &Executor,
    ) -> Result<Executed, ExecError> {
        let (begun, patience) = (Instant::now(), self.config.transactions.patience);
        let mut runs = 0;
        let watched = Vec::from_iter(watch.iter().flat_map(Watch::places).map(|(place, _)| *place));
        search.undeclared_max = self.undeclared_keys_max();
        let computed = loop {
            runs += 1;
            match self.computations.compute(commands.to_vec(), &mut search, watch, executor.proto).await {
                Err(ExecError::Undeclared) if runs > RUNS_OWED && begun.elapsed() >= patience => {
                    Limit::UndeclaredTime.log();
                    break Err(ExecError::Rejected(error_reply::undeclared_time_limit(patience)));
                }
                Err(ExecError::Undeclared) => {
                    for (at, lacking) in std::mem::take(&mut search.lacking) {
                        let command = commands.get_mut(at).ok_or(ExecError::Unreachable)?;
                        // A view takes long, and may wait for transactions. Only a script that goes on asking keeps its locks meanwhile.
                        if command.views.is_empty() && !lacking.views.is_empty() {
                            search.release().await;
                        }
                        self.give(command, lacking).await?;
                    }
                }
                computed => break computed,
            }
        };
        search.release().await;
        // After an error the caller may run the commands again.
        if computed.is_ok() {
            self.count_undeclared_crossings(commands, &search, watched);
        }
        for command in commands.iter().filter(|command| command.source.is_some()) {
            if computed.is_err() {
                self.scripts.cache.note_failure_on_copies(command);
            }
            for (_, place) in command.keys.iter().rev().take(command.hidden) {
                self.upstreams.rerouted.note_target(place.shard);
            }
            self.scripts.cache.usages.note_computed(command, &search, begun.elapsed());
        }
        let executed = match computed {
            Ok((Executed::Replies(replies), messages)) => {
                executor.pass_on_or_defer(messages).await;
                Ok(Executed::Replies(replies))
            }
            Ok((executed, _)) => Ok(executed),
            Err(error) => Err(error),
        };
        if let Ok(Executed::Replies(replies)) = &executed {
            let called = commands.iter().zip(replies).filter(|(command, reply)| command.is_script() && is_loaded_by(reply));
            for (command, _) in called {
                self.scripts.cache.note_run_on_copies(command, self.upstreams.map().affinity());
                self.scripts.share(command.spec, &command.request).await;
            }
        }
        executed
    }

    /// Counts the requests that cross shards only by the undeclared keys of their scripts. Routing has shown the others, which count there.
    fn count_undeclared_crossings(&self, commands: &[CrossShardCommand], search: &Search, watched: Vec<Place>) {
        let mut checked = watched;
        checked.extend(search.conditions.iter().map(|condition| condition.place));
        let count = |name: &'static str, request: &[CrossShardCommand]| {
            let declared = request.iter().flat_map(|command| command.declared_places());
            let all = request.iter().flat_map(|command| command.places());
            if !route::are_several(declared.chain(&checked)) && route::are_several(all.chain(&checked)) {
                self.counts.count_cross_shard(name);
            }
        };
        if search.is_exec {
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

    /// Gives a script the keys and answers that it is `lacking`.
    async fn give(&self, command: &mut CrossShardCommand, lacking: Lacking) -> Result<(), ExecError> {
        let max = self.undeclared_keys_max();
        if command.hidden + lacking.keys.len() > max {
            Limit::UndeclaredKeys.log();
            return Err(ExecError::Rejected(error_reply::undeclared_limit(max)));
        }
        let mut keys = Keys::new();
        let request = sandbox::with_hidden(&command.request, command.keys.len(), &lacking.keys);
        command::keys(command.spec, &request, &mut keys).map_err(|_| ExecError::Unreachable)?;
        let (map, new) = (self.upstreams.map(), &keys[command.keys.len()..]);
        for (key, name) in new.iter().zip(&lacking.keys) {
            command.keys.push((*key, Place::of(&map, command.db, name).ok_or(ExecError::Unreachable)?));
        }
        self.tracker.remember_given(&lacking.keys);
        command.request = request;
        command.hidden += lacking.keys.len();
        for name in lacking.views {
            let view = self.view(command.db, &name).await?;
            command.views.push((name, view.into()));
        }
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

/// So many runs find as many keys as the default limit allows. They are made however long they take.
const RUNS_OWED: u32 = 10;
