//! Cross-shard commands: finds their keys, and runs them.
//!
//! [`weft_scripts`] computes their results. This module decides which commands need that:
//!
//! - commands that have keys on several participants and are not split among them;
//! - COPY .. DB and MOVE, which have keys in two databases;
//! - SORT with patterns, which reads keys that its arguments do not name.
//!
//! Scripts are among them if weft has their text. An EVALSHA whose script weft does not have gets a server's answer to an unknown script.
//! The text of a function comes from a shard.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use weft_redis::command::{self, Access, CommandSpec, KeyRef, Keys};
use weft_redis::resp::{Proto, Request, error_reply};
use weft_scripts::sandbox::notes::Notes;
use weft_scripts::sandbox::{self, Caller};
use weft_scripts::{CrossShardCommand, Search};
use weft_shards::config::MultiKey;
use weft_shards::route::{self, Place};
use weft_shards::topology::{ShardId, SlotMap};
use weft_txn::watch::Watch;
use weft_txn::{ExecError, Executed};

use crate::catalogue;
use crate::commands::local;
use crate::execute::Executor;
use crate::scripts::running::Guard;
use crate::scripts::{is_by_text, is_function, is_loaded_by};
use crate::session::Context;

impl Executor {
    /// Runs a command, or answers why it cannot run.
    pub(crate) async fn compute(&self, spread: Result<CrossShardCommand, String>) -> Result<Bytes, ExecError> {
        match self.context.compute(vec![spread.map_err(ExecError::Rejected)?], &mut None, self.proto, self.caller.clone()).await? {
            Executed::Replies(mut replies) => replies.pop().ok_or(ExecError::Unreachable),
            // Nothing is watched.
            Executed::WatchBroken => Err(ExecError::LockWait),
        }
    }

    /// Runs a SORT whose patterns may match keys on any shard.
    pub(crate) async fn sort(&self, spec: &'static CommandSpec, request: &Request) -> Result<Bytes, ExecError> {
        let Self { context, db, proto, .. } = self;
        let mut sort = context.spread_sort(spec, request, *db).map_err(ExecError::Rejected)?;
        context.blocking.writing(&mut sort, async |_| context.computations.sort(spec, request, *db, *proto).await).await
    }
}

impl Context {
    /// Runs `commands` as one transaction, and wakes the clients that wait for the keys that they write. Scripts are held to the rights of
    /// `caller`.
    pub(crate) async fn compute(
        &self,
        commands: Vec<CrossShardCommand>,
        watch: &mut Option<Watch>,
        proto: Proto,
        caller: Option<Arc<Caller>>,
    ) -> Result<Executed, ExecError> {
        self.compute_from(Search::default(), commands, watch, proto, caller).await
    }

    /// Like [`compute`](Self::compute), with what `search` has already.
    pub(crate) async fn compute_from(
        &self,
        search: Search,
        mut commands: Vec<CrossShardCommand>,
        watch: &mut Option<Watch>,
        proto: Proto,
        caller: Option<Arc<Caller>>,
    ) -> Result<Executed, ExecError> {
        for command in &mut commands {
            let shard = command.keys.first().map(|(_, place)| place.shard);
            command.source = self.scripts.source(command.spec, &command.request, shard).await?;
            if let Some(source) = &command.source {
                command.used = self.scripts.cache.usages.used(&command.request);
                if command.used.is_none() {
                    // A read of a module's value goes to its shard only if weft knows the command.
                    catalogue::learn_all(&self.engine.shards, self.scripts.cache.analysis(source.text()).questions()).await;
                }
                if command.hidden == 0 {
                    self.scripts.note_proof(command.spec, &command.request);
                }
            }
            command.is_monitored = self.monitor.is_any();
            command.caller = caller.clone().filter(|_| command.is_script());
        }
        let running = self.running(&commands);
        let evals = commands.iter().filter(|command| is_by_text(command.spec));
        let evals = Vec::from_iter(evals.map(|command| (command.spec, command.request.clone())));
        let run = async |commands: &mut Vec<_>| self.compute_finding_keys(search, commands, watch, proto, caller.as_deref()).await;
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
        proto: Proto,
        caller: Option<&Caller>,
    ) -> Result<Executed, ExecError> {
        let (begun, patience) = (Instant::now(), self.config.transactions.patience);
        let mut runs = 0;
        let watched = Vec::from_iter(watch.iter().flat_map(Watch::places).map(|(place, _)| *place));
        let computed = loop {
            // A run with stand-ins cannot count, so every other run has none.
            self.allow_guesses(commands, runs >= PLAIN_RUNS && runs % 2 == 0);
            runs += 1;
            match self.computations.compute(commands.to_vec(), &mut search, watch, proto).await {
                Err(ExecError::Undeclared) if runs > RUNS_OWED && begun.elapsed() >= patience => {
                    break Err(ExecError::Rejected(error_reply::undeclared_time_limit(patience)));
                }
                Err(ExecError::Undeclared) => {
                    for (at, notes) in std::mem::take(&mut search.lacking) {
                        let command = commands.get_mut(at).ok_or(ExecError::Unreachable)?;
                        // A view takes long, and may wait for transactions. Only a script that goes on asking keeps its locks meanwhile.
                        if command.views.is_empty() && !notes.views.is_empty() {
                            search.release().await;
                        }
                        self.give(command, notes).await?;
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
                self.pass_on(messages, caller).await;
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

    /// Sets how many more undeclared keys each script among `commands` may use. One more than the limit shows that there are too many.
    ///
    /// Stand-ins may lead a script to keys that it does not need. So they at most double the keys, and use at most half of the limit.
    fn allow_guesses(&self, commands: &mut [CrossShardCommand], with_stand_ins: bool) {
        let hidden: usize = commands.iter().map(|command| command.hidden).sum();
        let max = self.undeclared_keys_max();
        for command in commands {
            command.guesses_max = if max == 0 { 0 } else { (max + 1).saturating_sub(hidden) };
            command.stand_ins = if with_stand_ins { command.hidden.min((max / 2).saturating_sub(hidden)) } else { 0 };
        }
    }

    /// How many keys scripts may use that they do not declare.
    pub(crate) fn undeclared_keys_max(&self) -> usize {
        match self.config.transactions.multi_key.scripts {
            MultiKey::Reject => 0,
            MultiKey::Atomic | MultiKey::Split => self.config.transactions.undeclared_keys_max,
        }
    }

    /// Gives a script the keys and answers that it turned out to need, according to its `notes`.
    async fn give(&self, command: &mut CrossShardCommand, notes: Notes) -> Result<(), ExecError> {
        let max = self.undeclared_keys_max();
        if command.hidden + notes.keys.len() > max {
            return Err(ExecError::Rejected(error_reply::undeclared_limit(max)));
        }
        let mut keys = Keys::new();
        let request = sandbox::with_hidden(&command.request, command.keys.len(), &notes.keys);
        command::keys(command.spec, &request, &mut keys).map_err(|_| ExecError::Unreachable)?;
        let (map, new) = (self.upstreams.map(), &keys[command.keys.len()..]);
        for (key, name) in new.iter().zip(&notes.keys) {
            command.keys.push((*key, Place::of(&map, command.db, name).ok_or(ExecError::Unreachable)?));
        }
        self.tracker.remember_given(&notes.keys);
        command.request = request;
        command.hidden += notes.keys.len();
        for name in notes.views {
            let view = self.view(command.db, &name).await?;
            command.views.push((name, view.into()));
        }
        Ok(())
    }

    /// Notes that the scripts among `commands` run. Each may run on any of its shards, so it counts for all of them.
    fn running(&self, commands: &[CrossShardCommand]) -> Vec<Guard<'_>> {
        let scripts = commands.iter().filter(|command| command.is_script());
        let function = commands.iter().find(|command| is_function(command.spec)).map(|command| &command.request);
        let shards: BTreeSet<ShardId> = scripts.flat_map(|command| command.keys.iter().map(|(_, place)| place.shard)).collect();
        shards.into_iter().map(|shard| self.scripts.cache.running.begin(shard, true, function)).collect()
    }

    /// The cross-shard command for `request`, sent to database `db`, whose `keys` are at the given places. Or the error to answer with.
    pub(crate) fn spread(
        &self,
        spec: &'static CommandSpec,
        request: &Request,
        db: u32,
        keys: &[(KeyRef, Place)],
    ) -> Result<CrossShardCommand, String> {
        if spec.needs_one_shard() {
            return Err(error_reply::learnt_over_shards(spec.name));
        }
        if self.multi_key(spec) == MultiKey::Reject {
            return Err(error_reply::CROSSSLOT.to_owned());
        }
        Ok(CrossShardCommand::new(spec, request.clone(), db, keys.to_vec()))
    }

    /// The same for a SORT with patterns.
    pub(crate) fn spread_sort(&self, spec: &'static CommandSpec, request: &Request, db: u32) -> Result<CrossShardCommand, String> {
        let map = self.upstreams.map();
        let mut keys = Keys::new();
        // Ignore the error. It says that there are other keys, which are not known yet.
        let _ = command::keys(spec, request, &mut keys);
        let keys = keys.into_iter().map(|key| Ok((key, place(&map, request.arg(key.index as usize), db)?)));
        let keys = keys.collect::<Result<Vec<_>, String>>()?;
        self.spread(spec, request, db, &keys)
    }

    /// The same for a COPY or MOVE sent to database `db` that names another database.
    pub(crate) fn spread_over_databases(
        &self,
        spec: &'static CommandSpec,
        request: &Request,
        db: u32,
    ) -> Result<CrossShardCommand, String> {
        let other = self.other_database(spec, request)?;
        if spec.name == "move" && other == db {
            return Err(error_reply::SAME_OBJECT.to_owned());
        }
        let map = self.upstreams.map();
        let mut keys = Keys::new();
        // Ignore the error. It says that there is another database, which is known here.
        let _ = command::keys(spec, request, &mut keys);
        let destination = keys.last().copied().map(|key| (KeyRef { access: Access::Write, ..key }, other));
        let source = keys.first().copied().map(|key| (key, db));
        let keys = source.into_iter().chain(destination);
        let keys =
            keys.map(|(key, db)| Ok((key, place(&map, request.arg(key.index as usize), db)?))).collect::<Result<Vec<_>, String>>()?;
        self.spread(spec, request, db, &keys)
    }

    /// The database that a COPY or MOVE names. If there are several, the last one counts. Errors come in the order in which a server finds
    /// them.
    fn other_database(&self, spec: &CommandSpec, request: &Request) -> Result<u32, String> {
        let database = |index: usize| local::database(request.arg(index), self.settings.databases.get()).map_err(str::to_owned);
        if spec.name == "move" {
            return database(2);
        }
        let (mut found, mut index) = (0, 3);
        while index < request.argc() {
            let word = request.arg(index);
            match () {
                () if word.eq_ignore_ascii_case(b"REPLACE") => {}
                () if word.eq_ignore_ascii_case(b"DB") && index + 1 < request.argc() => {
                    index += 1;
                    found = database(index)?;
                }
                () => return Err(error_reply::SYNTAX.to_owned()),
            }
            index += 1;
        }
        Ok(found)
    }
}

/// The place of the client's key `name` in database `db`, or the error to answer with.
fn place(map: &SlotMap, name: &[u8], db: u32) -> Result<Place, String> {
    if route::is_internal(name) {
        return Err(error_reply::INTERNAL_KEY.to_owned());
    }
    Place::of(map, db, name).ok_or_else(|| error_reply::CLUSTERDOWN_SLOT.to_owned())
}

/// Most scripts have found their keys after so many runs. The others get stand-ins.
const PLAIN_RUNS: u32 = 2;

/// So many runs find as many keys as the default limit allows. They are made however long they take.
const RUNS_OWED: u32 = 8;
