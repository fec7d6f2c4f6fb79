//! Judges the replies to a step, and makes both sides equal again where they have parted.
//!
//! A difference is excused only by a [`Doubt`] about that step or its keys, and is then left unjudged. After an excused step, the target gets
//! the reference's state of its keys. So chance and clocks do not spread to later requests, and one fault is reported once.
//!
//! A key that gets the reference's state, and had no expiry at the target before, is not judged at the end. The keys of a script are those
//! that it declares, and those that it used in the recording. It may use others in the replay. So after such a script was not judged,
//! neither are differences in keys whose names begin like its undeclared ones.

use std::collections::{BTreeSet, HashMap};

use anyhow::Result;
use weft_redis::command::Categories;
use weft_redis::resp::{Request, Value};

use super::clients::Clients;
use super::compare::{Allowance, Outcome, Problem, leaves};
use super::scripts::Scripts;
use super::sides::{DUMPS_MAX, REFERENCE, Sides, TARGET};
use super::step::{Call, Doubt, Key, Step};
use super::tally::Tally;

pub(super) struct Judge<'a> {
    pub(super) sides: &'a mut Sides,
    pub(super) clients: &'a mut Clients,
    pub(super) scripts: &'a Scripts,
    pub(super) tally: &'a mut Tally,
    /// The milliseconds that keys with an expiry had left at the reference, before either side ran the step.
    pub(super) ttls: &'a HashMap<Key, i64>,
}

impl Judge<'_> {
    /// Judges `step` by the `replies` of both sides to each of its calls.
    pub(super) async fn step(&mut self, step: &Step, mut replies: Vec<[Value; 2]>) -> Result<()> {
        let ttls = Vec::from_iter(step.keys().filter_map(|(key, _)| self.ttls.get(key).copied()));
        let allowance = self.sides.allowance;
        // The doubt that a call leaves to the rest of its step.
        let mut doubt = ttls.iter().any(|ttl| allowance.is_due(*ttl)).then_some(Doubt::Expiry);
        if step.is_transaction() {
            doubt = self.clients.get(&step.client).watch_doubt.take().or(doubt);
        } else if step.calls[0].name() == "watch" && doubt.is_some() {
            self.clients.get(&step.client).watch_doubt = doubt;
        }
        let has_run_alike = !step.is_transaction() || distribute_results(&mut replies);

        let mut outcomes = Vec::with_capacity(replies.len());
        for (call, [expected, found]) in step.calls.iter().zip(&replies) {
            if !step.is_transaction()
                && doubt.is_none()
                && let Some(outcome) = self.follow_spop(call, expected, found).await?
            {
                outcomes.push(outcome);
                continue;
            }
            let allowance = Allowance { has_hashes: self.scripts.reads_hashes(call), ..allowance };
            let outcome = allowance.replies(call, expected, found, &ttls);
            outcomes.push(self.excused(call, outcome, doubt).await?);
            doubt = doubt.or(call.varying_write()).or(self.scripts.chance(call));
        }
        if !has_run_alike && let [queued @ .., exec] = &mut outcomes[1..] {
            let doubt = if let Outcome::Unjudged(doubt) = exec { *doubt } else { Doubt::EarlierDifference };
            withdraw_equal(queued, doubt);
        }
        if step.calls.iter().any(Call::may_publish) {
            let of_scripts =
                step.calls.iter().filter(|call| call.inner.iter().any(Call::may_publish)).find_map(|call| self.scripts.doubt(call));
            self.clients.message_doubt = self.clients.message_doubt.or(doubt).or(of_scripts);
        }
        self.align(step, &mut outcomes, doubt).await?;
        for (call, outcome) in step.calls.iter().zip(&outcomes) {
            // The two runs of the script may have found other names than the recorded one.
            if matches!(outcome, Outcome::Unjudged(Doubt::Expiry | Doubt::Clock | Doubt::Random | Doubt::Order | Doubt::EarlierScript)) {
                self.sides.parted_stems.extend(self.scripts.undeclared(call).cloned());
            }
        }
        for ((call, outcome), replies) in step.calls.iter().zip(outcomes).zip(&replies) {
            if step.is_recorded || matches!(outcome, Outcome::Different(_)) {
                self.tally.request(step, call, outcome, replies);
            }
        }
        Ok(())
    }

    /// `outcome`, unless `doubt` or another one can explain a difference.
    async fn excused(&mut self, call: &Call, outcome: Outcome, doubt: Option<Doubt>) -> Result<Outcome> {
        let Outcome::Different(problem @ (Problem::Reply | Problem::Error)) = outcome else { return Ok(outcome) };
        // No clock or chance makes a target refuse a script that the reference runs.
        let mut doubt = doubt.or(self.scripts.doubt(call)).filter(|_| problem == Problem::Reply || call.script.is_none());
        let reads_streams = call.spec.is_some_and(|spec| spec.categories().contains(Categories::STREAM));
        for (key, _) in std::iter::once(call).chain(&call.inner).flat_map(|call| &call.keys) {
            doubt = doubt.or(self.sides.lasting_doubt(key, reads_streams).await?);
        }
        if problem == Problem::Reply && matches!(call.name(), "dbsize" | "keys" | "randomkey") && self.sides.has_expiries().await? {
            doubt = Some(Doubt::Expiry);
        }
        Ok(doubt.map_or(outcome, Outcome::Unjudged))
    }

    /// If `call` is an SPOP, makes the reference lose the members that the target has drawn. It must have had all of them.
    async fn follow_spop(&mut self, call: &Call, expected: &Value, found: &Value) -> Result<Option<Outcome>> {
        if call.name() != "spop" || expected.error().is_some() || found.error().is_some() {
            return Ok(None);
        }
        let (own, drawn) = (leaves(expected), leaves(found));
        if own.len() != drawn.len() || own.is_empty() {
            return Ok(Some(if expected == found { Outcome::Equal } else { Outcome::Different(Problem::Reply) }));
        }
        let key = call.request.arg_bytes(1);
        let requests =
            [("SADD", own), ("SREM", drawn.clone())].map(|(command, members)| [vec![command.into(), key.clone()], members].concat());
        let replies = self.sides.links[REFERENCE].ask(requests.map(|words| (call.db, Request::new(&words)))).await?;
        let had_all = replies.last().and_then(Value::integer) == Some(drawn.len() as i64);
        Ok(Some(if had_all { Outcome::Equal } else { Outcome::Different(Problem::Reply) }))
    }

    /// Compares the keys of `step` if they may have parted, and aligns those that have.
    async fn align(&mut self, step: &Step, outcomes: &mut [Outcome], mut doubt: Option<Doubt>) -> Result<()> {
        let is_different = outcomes.iter().any(|outcome| matches!(outcome, Outcome::Different(_)));
        for (call, outcome) in step.calls.iter().zip(&*outcomes) {
            if let Outcome::Unjudged(reason) = outcome
                && (call.is_write() || call.script.is_some() || matches!(reason, Doubt::Trimming | Doubt::EarlierScript))
            {
                doubt = doubt.or(Some(*reason));
            }
        }
        if doubt.is_none() && !is_different {
            return Ok(());
        }
        let keys = Vec::from_iter(BTreeSet::from_iter(step.keys().map(|(key, _)| key.clone())));
        for keys in keys.chunks(DUMPS_MAX) {
            for compared in self.sides.compare(keys).await?.iter().filter(|compared| compared.outcome != Outcome::Equal) {
                self.sides.align(compared).await?;
                self.clients.note_touched(&compared.key, doubt.unwrap_or(Doubt::EarlierDifference));
                match doubt {
                    // The copy could hide a fault, so the step does not count as equal.
                    Some(doubt) if !is_different => withdraw_equal(outcomes, doubt),
                    _ => self.tally.key(compared, Some(step.calls[0].line)),
                }
            }
        }
        Ok(())
    }
}

fn withdraw_equal(outcomes: &mut [Outcome], doubt: Doubt) {
    for outcome in outcomes.iter_mut().filter(|outcome| **outcome == Outcome::Equal) {
        *outcome = Outcome::Unjudged(doubt);
    }
}

/// Replaces each QUEUED in the `replies` to a transaction by its result from EXEC. Returns whether both sides have run the same commands.
fn distribute_results(replies: &mut [[Value; 2]]) -> bool {
    let Some((exec, queued)) = replies.split_last_mut() else { return true };
    let is_queued = |reply: &Value| matches!(reply, Value::Simple(text) if text == "QUEUED");
    let places = Vec::from_iter(queued.iter_mut().filter(|pair| pair.iter().all(is_queued)));
    let (Value::Array(expected), Value::Array(found)) = (&exec[REFERENCE], &exec[TARGET]) else { return exec[REFERENCE] == exec[TARGET] };
    if expected.len() != places.len() || found.len() != places.len() {
        return false;
    }
    for ((place, expected), found) in places.into_iter().zip(expected).zip(found) {
        *place = [expected.clone(), found.clone()];
    }
    *exec = [Value::Array(Vec::new()), Value::Array(Vec::new())];
    true
}
