//! An EXEC with scripts or functions among its commands.
//!
//! Inside MULTI, NOSCRIPT is one reply among others that have run, and a shard may lose its scripts at any moment. So only a
//! [chain](ChainKind::Transaction) calls by digest, which finds out in the same step that the shard has all scripts. Any other transaction
//! brings the texts, also into its records, from which a proxy of any version can finish it.
//!
//! A script cannot start again either: the other commands have run, and the sandbox's refusal would be its reply. So the whole transaction
//! runs on copies unless each call is certain to keep to its keys and their groups. Earlier calls of a script prove nothing about this one.
//! Plain commands that share no key with a script commit as they are, together with the result.
//! Only a script that is the whole transaction can start again, as it does outside MULTI.
//!
//! The keys of a script's own groups do not count towards a lower `transactions.undeclared_keys_max`. At a shard that evicts, copies of 256
//! KiB or more need three times their size in free memory, and a value counts as 8 KiB until weft has read it.

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use weft_metrics::Counter;
use weft_redis::command::CommandSpec;
use weft_redis::resp::Request;
use weft_routing::plan::Way;
use weft_routing::route::{self, Reach, Routed};
use weft_scripts::plan::{CallWay, Occasion};
use weft_txn::chain::{ChainKind, Form, Link};
use weft_txn::{ExecError, Executed, part};

use super::call::{Answer, Outcome, ScriptCall};
use super::chain::Chained;
use super::{as_unknown, may_work_in_place};
use crate::execute::{Exec, Executor};
use crate::scripts::{is_by_text, is_loaded_by};

/// A command of the transaction.
enum Member {
    /// A plain command, or a call for which weft has no text.
    Plain(Routed),
    Script(Box<ScriptCall>),
}

impl Member {
    fn call(&self) -> Option<&ScriptCall> {
        match self {
            Self::Plain(_) => None,
            Self::Script(call) => Some(call),
        }
    }

    fn routed(&self) -> &Routed {
        match self {
            Self::Plain(command) => command,
            Self::Script(call) => &call.routed,
        }
    }

    fn chained(&self) -> Chained<'_> {
        match self {
            Self::Plain(command) => Chained::Commands(Link::of_commands(vec![command.clone()], Vec::new())),
            Self::Script(call) => Chained::Script(call),
        }
    }
}

impl Executor {
    /// Runs a transaction whose plans each have one participant, or parts.
    pub(crate) async fn exec_with_scripts(&self, exec: &mut Exec<'_>) -> Result<Executed, ExecError> {
        let services = &self.services;
        let mut commands = Vec::new();
        for command in exec.work.plans.iter().flat_map(|plan| plan.commands()) {
            // Where shards evict, only a run on copies can show that a script's writes are harmless.
            let may_declare = command.is_script() && !services.engine.shards.abilities().evicts;
            let declared = if may_declare { self.declare_computed_keys(command) } else { None };
            commands.push(declared.unwrap_or_else(|| command.clone()));
        }
        let occasion = self.occasion(&commands, exec);
        let may_start_again = occasion == Occasion::WholeTransaction;
        let mut members = Vec::new();
        for command in &commands {
            members.push(self.member(command, occasion).await?);
        }
        if members.iter().filter_map(Member::call).any(|call| call.plan.way == CallWay::OnCopies) {
            let is_watching = exec.watch.is_some();
            let may_tear = may_tear(&members, exec);
            match Box::pin(self.exec_on_copies(exec, true)).await {
                // The computation may have used the watch up.
                Err(error) if may_work_in_place(&error) && !may_tear && exec.watch.is_some() == is_watching => {}
                Err(error @ (ExecError::Rejected(_) | ExecError::LockWait)) => {
                    Box::pin(self.share_new_texts(&members)).await;
                    return Err(error);
                }
                executed => return executed,
            }
        }
        let begun = Instant::now();
        match services.blocking.writing(&mut commands, async |_| self.exec_members(&mut members, exec).await).await? {
            Executed::Replies(replies) => Ok(Executed::Replies(self.read_members(&members, &replies, begun, may_start_again).await?)),
            Executed::WatchBroken => Ok(Executed::WatchBroken),
        }
    }

    async fn member(&self, command: &Routed, occasion: Occasion) -> Result<Member, ExecError> {
        if !command.is_script() {
            return Ok(Member::Plain(command.clone()));
        }
        if let Some(run) = self.first_run(command, occasion).await? {
            let plan = run.plan(self);
            if plan.way != CallWay::WithoutText {
                return Ok(Member::Script(Box::new(ScriptCall::of(self, run, plan)?)));
            }
        }
        Ok(Member::Plain(self.without_text(command).await))
    }

    /// What the calls among the `commands` of `exec` are a part of.
    fn occasion(&self, commands: &[Routed], exec: &Exec<'_>) -> Occasion {
        let map = self.services.upstreams.map();
        let is_grouped = |call: &Routed| !call.keys.is_empty() && call.key_names().all(|key| map.affinity().group(key).is_some());
        let is_lone_call = exec.work.plans.len() == 1 && matches!(commands, [call] if is_grouped(call));
        if is_lone_call && exec.is_unconditional() && !self.services.config.transactions.wait.is_required() {
            return Occasion::WholeTransaction;
        }
        let needs_records = exec.work.way != Way::OneShard || route::are_several(commands.iter().map(|command| &command.place));
        Occasion::Transaction { needs_records }
    }

    /// Makes the new scripts among `members` known, although weft has refused their transaction. One server would have run it, so clients
    /// such as ioredis go on with EVALSHA.
    async fn share_new_texts(&self, members: &[Member]) {
        let mut shared = BTreeSet::new();
        for call in members.iter().filter_map(Member::call) {
            if call.is_new && shared.insert(call.script.digest()) && self.introduce(call).await.is_ok() {
                self.services.scripts.share(call.routed.spec, &call.routed.request).await;
            }
        }
    }

    /// Runs `members` where their keys are. The replies are those of the shards.
    async fn exec_members(&self, members: &mut [Member], exec: &mut Exec<'_>) -> Result<Executed, ExecError> {
        let services = &self.services;
        let is_unconditional = exec.is_unconditional();
        if is_unconditional && self.noloop_client.is_some() {
            let commands = with_texts(members);
            if let Some(echo) = self.echo(&commands)
                && let Some(replies) = Box::pin(self.without_echo(echo, &commands, true)).await?
            {
                let unshared = services.scripts.find_unshared(requests(members)).await;
                services.scripts.share_again(unshared).await;
                self.load_own_sandboxes(members.iter().filter_map(Member::call)).await;
                return Ok(Executed::Replies(replies));
            }
        }
        if is_unconditional && self.suits_chain(members) {
            let chain = Vec::from_iter(members.iter().map(Member::chained));
            match self.send_chain(&chain, ChainKind::Transaction, Form::Digest).await {
                Ok(replies) if !replies.is_empty() => {
                    services.counts.count(Counter::OnePhaseCommitted);
                    return Ok(Executed::Replies(replies.into_iter().flatten().flatten().collect()));
                }
                // Nothing has run, and the server decides about the commands as the client has sent them.
                Ok(_) | Err(ExecError::Refused(_)) => {}
                Err(error) => {
                    let is_unknown = error == ExecError::OutcomeUnknown;
                    services.counts.count(if is_unknown { Counter::OnePhaseUnknown } else { Counter::OnePhaseRefused });
                    return Err(error);
                }
            }
        }
        self.drop_flushed(members).await;
        self.load_own_sandboxes(members.iter().filter_map(Member::call)).await;
        let transaction = exec.take_transaction(with_texts(members));
        let execute = Box::pin(services.engine.execute_with_scripts(transaction, self.proto));
        let (executed, unshared) = tokio::join!(execute, services.scripts.find_unshared(requests(members)));
        if matches!(executed, Ok(Executed::Replies(_))) {
            services.scripts.share_again(unshared).await;
        }
        executed
    }

    /// Whether `members` can be one chain, and cost their shard less that way.
    fn suits_chain(&self, members: &[Member]) -> bool {
        let calls = || members.iter().filter_map(Member::call);
        let writes = |member: &Member| member.call().map_or_else(|| member.routed().writes(), |call| call.link.writes());
        let needs_probes = members.len() > 1 && members.iter().any(writes);
        // A script that may write any key may also flush the database, and the baton with it.
        let keeps_baton = |call: &ScriptCall| !call.script.is_read_only() && call.plan.reach < Reach::All;
        let can_link = |member: &Member| match member {
            Member::Plain(command) => !command.is_script() && (!command.writes() || part::reply_survives_lua(command, self.proto)),
            Member::Script(call) => !call.is_new && (!needs_probes || keeps_baton(call)),
        };
        let place = members[0].routed().place;
        let is_there = |command: &Routed| command.place == place && !command.keys.is_empty();
        members.iter().all(|member| is_there(member.routed()) && can_link(member))
            && !self.services.config.transactions.wait.is_required()
            && (!needs_probes || calls().any(|call| call.shard_text().len() > SHORT_TEXT_BYTES))
    }

    /// Lets each EVALSHA answer NOSCRIPT whose script a client has flushed through another proxy.
    async fn drop_flushed(&self, members: &mut [Member]) {
        let flushed = self.find_flushed(members.iter().filter_map(Member::call)).await;
        for member in members {
            if member.call().is_some_and(|call| call.is_among(&flushed)) {
                *member = Member::Plain(as_unknown(member.routed().clone()));
            }
        }
    }

    /// The client's replies, from the `replies` of the shards. Publishes the scripts' messages. A script that needs other keys gets them
    /// if it `may_start_again`.
    async fn read_members(
        &self,
        members: &[Member],
        mut replies: &[Bytes],
        begun: Instant,
        may_start_again: bool,
    ) -> Result<Vec<Bytes>, ExecError> {
        let services = &self.services;
        let mut read = Vec::with_capacity(members.len());
        let mut messages = Vec::new();
        for member in members {
            let count = member.call().map_or(1, |call| call.link.commands().len());
            let own = replies.split_off(..count).ok_or(ExecError::OutcomeUnknown)?;
            let Routed { spec, request, .. } = member.routed();
            let Some(call) = member.call() else {
                if member.routed().is_script() {
                    self.note_call_without_text(member.routed(), &own[0], begun);
                }
                read.push(own[0].clone());
                continue;
            };
            let answer = match call.read(self, own, begun) {
                Outcome::Answered(answer) => answer,
                Outcome::Strayed(strayed) if may_start_again => {
                    Answer { reply: Box::pin(self.run_again(strayed)).await?, messages: Vec::new() }
                }
                Outcome::Strayed(strayed) => strayed.give_up(services),
            };
            if call.is_new && is_loaded_by(&answer.reply) {
                services.scripts.share(spec, request).await;
            }
            messages.extend(answer.messages.into_iter().map(|message| (read.len(), message)));
            read.push(answer.reply);
        }
        self.pass_on_or_defer(messages, &mut read).await;
        Ok(read)
    }
}

/// Whether the sandbox could refuse a script of `exec` where its keys are, while other commands take effect.
fn may_tear(members: &[Member], exec: &Exec<'_>) -> bool {
    let plans = exec.work.plans;
    let may_stray = members.iter().filter_map(Member::call).any(|call| call.plan.may_stray());
    may_stray && plans.len() > 1 && !plans.iter().all(|plan| plan.only_reads())
}

/// The commands as the client has sent them.
fn requests(members: &[Member]) -> impl Iterator<Item = (&'static CommandSpec, &Request)> {
    members.iter().map(Member::routed).map(|command| (command.spec, &command.request))
}

/// The commands for the shards. A participant runs its commands in one MULTI, so it needs a text only once.
fn with_texts(members: &[Member]) -> Vec<Routed> {
    let mut commands = Vec::new();
    let mut sent = BTreeSet::new();
    for member in members {
        match member {
            Member::Plain(command) => commands.push(command.clone()),
            Member::Script(call) => {
                let is_first = sent.insert((call.routed.place, call.shard_digest()));
                let needs_text = is_first || is_by_text(call.routed.spec) && !call.is_in_runner() || sent.len() > CACHED_TEXTS_MAX;
                commands.extend(if needs_text { call.by_text() } else { call.by_digest() });
            }
        }
    }
    commands
}

/// A shorter text costs a shard less than the probes of a chain.
const SHORT_TEXT_BYTES: usize = 1024;

/// A server keeps the last 500 texts that came by EVAL.
const CACHED_TEXTS_MAX: usize = 400;
