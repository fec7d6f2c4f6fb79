//! Runs the steps of a recording on both sides, with the effect of their recorded order.
//!
//! Each stage of a [`Round`] runs at the target first, and then at the reference, while the target runs the next one. So no key lives longer
//! at the target, and the TTLs that the reference tells before a round show every key that the clock could take from one side only.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use anyhow::Result;
use bytes::Bytes;
use weft_redis::resp::{Request, Value, is_option};
use weft_shards::topology::layout;

use super::clients::Clients;
use super::compare::{Outcome, Problem, leaves};
use super::judge::Judge;
use super::link::Link;
use super::measure::Overhead;
use super::pops::{Pop, Pops};
use super::round::Round;
use super::scripts::{Need, Scripts, libraries};
use super::sides::{REFERENCE, Sides, TARGET, page};
use super::step::{Call, Doubt, Key, Step};
use super::tally::Tally;

pub(super) struct Player<'a> {
    sides: &'a mut Sides,
    scripts: &'a mut Scripts,
    tally: &'a mut Tally,
    terms: Terms,
    clients: Clients,
    /// The keys of the latest requests. After an interruption, only the target may have them.
    unsettled: &'a mut Vec<Key>,
    round: Round,
    pops: Pops,
    /// What may have been published since the messages were compared, in bytes.
    unheard_bytes: usize,
    overhead: Overhead,
}

/// What is known about the log and the target beforehand.
#[derive(Clone, Copy)]
pub(super) struct Terms {
    /// False for a target that may close a connection at one request, and so lose the replies to others.
    pub(super) takes_pipelines: bool,
    /// False for a target that may have keys of others.
    pub(super) may_flush: bool,
    pub(super) has_expiries: bool,
    /// Whether XADD can get the time of the recording. The IDs that scripts add would be ahead of those.
    pub(super) keeps_stream_ids: bool,
}

impl<'a> Player<'a> {
    pub(super) fn new(
        sides: &'a mut Sides,
        scripts: &'a mut Scripts,
        tally: &'a mut Tally,
        unsettled: &'a mut Vec<Key>,
        terms: Terms,
    ) -> Self {
        let clients = Clients::new(sides.endpoints.clone());
        let (round, pops) = (Round::default(), Pops::default());
        Self { sides, scripts, tally, terms, clients, unsettled, round, pops, unheard_bytes: 0, overhead: Overhead::default() }
    }

    /// Runs `step`, or leaves it in the round.
    pub(super) async fn play(&mut self, mut step: Step) -> Result<()> {
        let is_transaction = step.is_transaction();
        let mut is_known = true;
        for mut call in std::mem::take(&mut step.calls) {
            self.adapt(&mut call, &step);
            // A subscription has any number of replies, which EXEC does not keep apart.
            if let Some(doubt) = call.omission.or((is_transaction && call.is_subscription()).then_some(Doubt::NotSent)) {
                self.tally.omit(&call, doubt);
                continue;
            }
            match self.scripts.need(&call) {
                Need::Nothing => {}
                Need::Load(text) => {
                    let load = Call::new(call.line, call.db, Request::new(&[&b"SCRIPT"[..], b"LOAD", &text]));
                    self.submit(step.substitute(load)).await?;
                }
                Need::Text => {
                    self.tally.note_missing(&call);
                    is_known = false;
                }
            }
            step.calls.push(call);
        }
        match (is_known, step.calls.is_empty()) {
            (_, true) => Ok(()),
            (true, _) => self.submit(step).await,
            (false, _) => self.substitute_writes(&step).await,
        }
    }

    /// Ends all that is under way.
    pub(super) async fn finish(mut self) -> Result<Overhead> {
        self.flush().await?;
        self.end_pops(|_| true).await?;
        self.compare_messages().await?;
        Ok(self.overhead)
    }

    /// Replaces what cannot be sent as it was recorded.
    fn adapt(&self, call: &mut Call, step: &Step) {
        match call.name() {
            // MONITOR hides the login.
            "hello" => call.request = Request::new(&Vec::from_iter(without_login(&call.request))),
            // This is nearly always the ID that the recorded server chose, so later requests such as XACK find their entry.
            "xadd" if self.terms.keeps_stream_ids => {
                let id = format!("{}-*", step.time.as_millis());
                let mut words = Vec::from_iter(call.request.args_from(0));
                let first_id = words.iter_mut().skip(2).find(|word| **word == b"*" || word.contains(&b'-'));
                if let Some(word) = first_id.filter(|word| **word == b"*") {
                    *word = id.as_bytes();
                    call.request = Request::new(&words);
                }
            }
            // The outbox's relay asks this to find out whether its server is a shard.
            "get" if call.request.arg(1) == layout::KEY.as_bytes() => call.omission = Some(Doubt::ServerState),
            "flushall" | "flushdb" if !self.terms.may_flush => call.omission = Some(Doubt::NotSent),
            // A cursor of the recorded server means nothing here. The first call of a scan runs all of it.
            "scan" | "sscan" | "hscan" | "zscan" if call.request.arg(cursor_position(call)) != b"0" => call.omission = Some(Doubt::Cursor),
            _ => {}
        }
    }

    /// Runs the writes and messages of a step that has an unknown script, one by one.
    async fn substitute_writes(&mut self, step: &Step) -> Result<()> {
        for call in &step.calls {
            self.tally.omit(call, Doubt::NoScript);
        }
        if step.is_transaction() {
            self.submit(step.substitute(Call::new(step.calls[0].line, step.calls[0].db, Request::new(&["UNWATCH"])))).await?;
        }
        for call in step.commands().filter(|call| call.script.is_none() && call.omission.is_none()) {
            if call.is_write() || call.may_publish() {
                let mut substitute = step.substitute(call.clone());
                self.adapt(&mut substitute.calls[0], step);
                self.submit(substitute).await?;
            }
        }
        Ok(())
    }

    async fn submit(&mut self, mut step: Step) -> Result<()> {
        self.admit_client(&mut step).await?;
        for call in step.commands() {
            self.sides.note(call);
        }
        if !step.is_transaction() && step.calls[0].may_wait() {
            return self.begin_pop(step).await;
        }
        let woken = self.pops.woken_by(&step);
        let is_alone = step.runs_alone() || step.calls.iter().any(|call| self.scripts.runs_alone(call)) || !woken.is_empty();
        if is_alone || !self.round.admits(&step, self.terms.takes_pipelines) {
            self.flush().await?;
        }
        if !woken.is_empty() {
            self.end_pops(|pop| pop.deadline <= step.time).await?;
        }
        if self.unheard_bytes > UNHEARD_BYTES_MAX || self.unheard_bytes > 0 && step.calls[0].is_subscription() {
            self.flush().await?;
            self.compare_messages().await?;
        }
        if step.calls.iter().any(Call::may_publish) {
            self.unheard_bytes += step.bytes().max(MESSAGE_BYTES_MIN);
        }
        let changes_functions = step.calls.iter().any(|call| call.name().starts_with("function|"));
        self.round.add(step);
        if is_alone {
            self.flush().await?;
        }
        if changes_functions {
            self.flush().await?;
            self.scripts.set_functions(&libraries(&mut self.sides.links[REFERENCE]).await?);
        }
        self.wake(woken).await
    }

    /// Makes the client of `step` ready for it, and follows what it watches.
    async fn admit_client(&mut self, step: &mut Step) -> Result<()> {
        let first = &step.calls[0];
        // Clients without an address share one connection, which must not become a subscriber's.
        if step.client.is_empty() && first.is_subscription() {
            step.client = "subscriber".into();
        }
        let is_for_subscribers = first.is_subscription() || matches!(first.name(), "ping" | "quit" | "reset");
        let is_subscribed = self.clients.all.get(&step.client).is_some_and(|client| client.links[REFERENCE].is_subscribed());
        // A subscriber could not have run this command, so another client has got its address.
        let is_replaced = is_subscribed && !is_for_subscribers;
        if let Some(leaving) = is_replaced.then(|| step.client.clone()).or_else(|| self.clients.in_the_way_of(&step.client)) {
            self.settle_client(&leaving).await?;
            self.clients.all.remove(&leaving);
        }
        if self.pops.has_client(&step.client) || matches!(first.name(), "quit" | "reset") {
            self.settle_client(&step.client).await?;
        }
        let watched = &mut self.clients.get(&step.client).watched;
        match first.name() {
            "multi" => step.watched = std::mem::take(watched),
            "watch" if watched.len() < WATCHED_MAX => watched.extend(first.keys.iter().map(|(key, _)| key.clone())),
            "unwatch" => watched.clear(),
            _ => {}
        }
        Ok(())
    }

    /// Ends all that the client `name` has under way.
    async fn settle_client(&mut self, name: &Bytes) -> Result<()> {
        self.flush().await?;
        self.end_pops(|pop| pop.step.client == name).await?;
        if self.unheard_bytes > 0 && self.clients.all.get(name).is_some_and(|client| client.subscription.is_some()) {
            self.compare_messages().await?;
        }
        Ok(())
    }

    /// Runs the round.
    async fn flush(&mut self) -> Result<()> {
        if self.round.stages.is_empty() {
            return Ok(());
        }
        let start = Instant::now();
        *self.unsettled = self.round.keys.keys().cloned().collect();
        let ttls = self.ttls(self.unsettled.clone()).await?;
        let stages = std::mem::take(&mut self.round).stages;
        for stage in &stages {
            self.queue_stage(stage, TARGET);
            self.clients.exchange().await?;
            self.queue_stage(stage, REFERENCE);
        }
        self.clients.exchange().await?;
        self.sides.note_lag(start);
        let steps = Vec::from_iter(stages.into_iter().flatten());
        for step in &steps {
            let links = &mut self.clients.get(&step.client).links;
            let replies = Vec::from_iter(step.calls.iter().map(|_| links.each_mut().map(Link::reply)));
            if !step.is_transaction() && step.calls[0].varying_reply() == Some(Doubt::Cursor) && self.judge_scan(step, &replies[0]).await? {
                continue;
            }
            self.judge(&ttls).step(step, replies).await?;
        }
        for step in &steps {
            self.drop_if_closed(step);
        }
        Ok(())
    }

    fn queue_stage(&mut self, stage: &[Step], side: usize) {
        for step in stage {
            let client = self.clients.get(&step.client);
            if step.calls[0].is_subscription() {
                client.subscription = Some(step.calls[0].line);
            }
            queue(&mut client.links[side], step);
        }
    }

    /// Forgets a client whose connections are no longer in the same state. Its next request opens new ones.
    fn drop_if_closed(&mut self, step: &Step) {
        let is_lost = self.clients.all.get(&step.client).is_some_and(|client| !client.links.iter().all(Link::is_connected));
        if is_lost || matches!(step.calls[0].name(), "quit" | "reset") {
            self.clients.all.remove(&step.client);
        }
    }

    /// What `keys` have left at the reference, of those that expire.
    async fn ttls(&mut self, keys: Vec<Key>) -> Result<HashMap<Key, i64>> {
        if !self.terms.has_expiries || keys.is_empty() {
            return Ok(HashMap::new());
        }
        self.overhead.add(keys.len());
        let replies = self.sides.for_each(REFERENCE, "PTTL", &keys).await?;
        Ok(keys.into_iter().zip(replies).filter_map(|(key, ttl)| Some((key, ttl.integer().filter(|ttl| *ttl >= 0)?))).collect())
    }

    fn judge<'b>(&'b mut self, ttls: &'b HashMap<Key, i64>) -> Judge<'b> {
        Judge { sides: self.sides, clients: &mut self.clients, scripts: self.scripts, tally: self.tally, ttls }
    }

    /// Follows the cursors in the `first` replies to their end, and compares all elements. Returns false if a side has no page.
    async fn judge_scan(&mut self, step: &Step, first: &[Value; 2]) -> Result<bool> {
        let call = &step.calls[0];
        let has_values = matches!(call.name(), "hscan" | "zscan") && !call.request.args_from(3).any(|word| is_option(word, "NOVALUES"));
        let mut elements = [BTreeSet::new(), BTreeSet::new()];
        for side in [TARGET, REFERENCE] {
            let mut reply = first[side].clone();
            for pages in 0.. {
                let Some((cursor, items)) = page(&reply).filter(|_| pages + elements[side].len() < SCANNED_MAX) else { return Ok(false) };
                elements[side]
                    .extend(items.chunks(1 + usize::from(has_values)).map(|element| Vec::from_iter(element.iter().flat_map(leaves))));
                if cursor == "0" {
                    break;
                }
                let mut words = Vec::from_iter(call.request.args_from(0));
                words[cursor_position(call)] = cursor;
                reply = self.clients.get(&step.client).links[side].call(call.db, &words).await?;
            }
        }
        let outcome = if elements[REFERENCE] == elements[TARGET] {
            Outcome::Equal
        } else if self.sides.has_expiries().await? {
            Outcome::Unjudged(Doubt::Expiry)
        } else {
            Outcome::Different(Problem::Reply)
        };
        self.tally.request(step, call, outcome, first);
        Ok(true)
    }

    async fn compare_messages(&mut self) -> Result<()> {
        self.unheard_bytes = 0;
        self.clients.compare_messages(self.sides.allowance, self.tally).await
    }

    async fn begin_pop(&mut self, step: Step) -> Result<()> {
        self.flush().await?;
        let woken = self.pops.woken_by(&step);
        let pop = Pop::new(step, self.sides).await?;
        // XREADGROUP creates its consumer even if it finds nothing.
        let attempt = if pop.step.calls[0].name() == "xreadgroup" { Attempt::Both } else { Attempt::Reference };
        if self.try_pop(&pop, attempt).await? {
            return self.wake(woken).await;
        }
        self.pops.insert(self.pops.len(), pop);
        Ok(())
    }

    /// Tries the requests that wait for the `woken` keys.
    async fn wake(&mut self, mut woken: Vec<Key>) -> Result<()> {
        let mut start = 0;
        while !woken.is_empty()
            && let Some((index, pop)) = self.pops.take(start, |pop| pop.keys().any(|key| woken.contains(key)))
        {
            let name = pop.step.calls[0].name();
            if self.try_pop(&pop, Attempt::Reference).await? {
                // BLMOVE may have served an earlier request.
                woken.extend(self.pops.woken_by(&pop.step));
                start = if pop.step.calls[0].is_write() { 0 } else { index };
                continue;
            }
            if !name.starts_with('x') {
                let sources = if matches!(name, "blmove" | "brpoplpush") { 1 } else { usize::MAX };
                woken.retain(|key| !pop.keys().take(sources).any(|empty| empty == key));
            }
            self.pops.insert(index, pop);
            start = index + 1;
        }
        Ok(())
    }

    async fn end_pops(&mut self, has_ended: impl Fn(&Pop) -> bool) -> Result<()> {
        while let Some((_, pop)) = self.pops.take(0, &has_ended) {
            self.try_pop(&pop, Attempt::Last).await?;
        }
        Ok(())
    }

    /// Returns whether `pop` has ended. The reference goes first here, which is safe because a pop sets no expiry.
    async fn try_pop(&mut self, pop: &Pop, attempt: Attempt) -> Result<bool> {
        let start = Instant::now();
        let ttls = self.ttls(pop.keys().cloned().collect()).await?;
        let db = pop.step.calls[0].db;
        let client = self.clients.get(&pop.step.client);
        // A server ends a wait only ten times a second. In a transaction it does not wait, but EXEC would end a watch.
        let request = pop.requests[REFERENCE].clone();
        let requests =
            if client.watched.is_empty() { vec![Request::new(&["MULTI"]), request, Request::new(&["EXEC"])] } else { vec![request] };
        let expected = match &client.links[REFERENCE].ask(requests.into_iter().map(|request| (db, request))).await?[..] {
            [_, _, Value::Array(results)] if results.len() == 1 => results[0].clone(),
            replies => replies.last().cloned().unwrap_or(Value::Null),
        };
        if expected == Value::Null && attempt == Attempt::Reference {
            self.overhead.add(3);
            return Ok(false);
        }
        self.overhead.commands += 2;
        let found = client.links[TARGET].call(db, &Vec::from_iter(pop.requests[TARGET].args_from(0))).await?;
        self.sides.note_lag(start);
        if expected == Value::Null && found == Value::Null && attempt != Attempt::Last {
            return Ok(false);
        }
        self.judge(&ttls).step(&pop.step, vec![[expected, found]]).await?;
        self.drop_if_closed(&pop.step);
        Ok(true)
    }
}

/// Which sides get a blocking request that finds nothing.
#[derive(Clone, Copy, PartialEq)]
enum Attempt {
    Reference,
    Both,
    /// Both, and nil is its reply.
    Last,
}

fn queue(link: &mut Link, step: &Step) {
    let first = &step.calls[0];
    if !link.is_subscribed() {
        link.select(first.db);
    }
    if first.is_subscription() {
        return link.queue_with_ping(Some(&first.request));
    }
    for call in &step.calls {
        link.queue(&call.request);
        if call.name() == "select" && (step.is_transaction() || call.request.arg(1) != call.db.to_string().as_bytes()) {
            link.db = None;
        }
    }
}

/// The words of a HELLO without its option AUTH.
fn without_login(hello: &Request) -> impl Iterator<Item = &[u8]> {
    hello.args_from(0).filter(|word| !is_option(word, "AUTH") && *word != b"(redacted)")
}

fn cursor_position(scan: &Call) -> usize {
    if scan.name() == "scan" { 1 } else { 2 }
}

/// A server drops a subscriber that is some megabytes behind.
const UNHEARD_BYTES_MAX: usize = 1 << 20;
/// What a request counts at least, since a script may publish more than its arguments.
const MESSAGE_BYTES_MIN: usize = 8 << 10;

const WATCHED_MAX: usize = 100_000;
const SCANNED_MAX: usize = 500_000;
