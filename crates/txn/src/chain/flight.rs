//! Which step of a chain checks which locks, and which links have run by the replies (pure).
//!
//! ```text
//! a pipeline                                     a transaction
//! script A   checks its locks, passes baton 1    probe of A   checks all locks, passes baton 1
//! PTTL k                                         probe of B   awaits 1, passes 2
//! EXISTS     the lock of k                       script A     awaits 2
//! script B   awaits 1, checks its locks and k's  script B     awaits 2
//! DEL baton                                      DEL baton
//! ```

use std::ops::Range;

use bytes::Bytes;
use weft_redis::resp::{ServerError, is_error};
use weft_routing::slot_map::SlotMap;

use super::guarded::Stop;
use super::requests::{Action, Call, Requests};
use super::step::{Step, Work};
use super::{ChainKind, ChainTerms, Guarded, Link, LinkResult};
use crate::protocol::lock::named;
use crate::protocol::lua_text::ARGUMENTS;
use crate::protocol::{Batch, guarded, lock_set, part};

/// One round trip of a chain.
pub(super) struct Flight<'a> {
    /// What stands between MULTI and EXEC.
    pub(super) requests: Requests<'a>,
    /// The scripts of the first requests, which decide whether a transaction runs.
    probes: Vec<&'a Guarded>,
    steps: Vec<SentStep<'a>>,
    /// All commands of a transaction.
    whole: Option<Batch>,
    terms: ChainTerms,
}

struct SentStep<'a> {
    step: Step<'a>,
    /// Where its requests are, and so their replies.
    positions: Range<usize>,
}

impl<'a> Flight<'a> {
    /// `None` if no shard of `map` has the participant of `links`.
    pub(super) fn of(links: &'a [&'a Link], terms: ChainTerms, map: &SlotMap) -> Option<Self> {
        let place = links[0].commands[0].place;
        let participant = part::participant(map, place)?;
        let steps = Step::divide(links, &participant, map.affinity(), terms);
        let requests = Requests::new(participant, map.is_one_server().then_some(place.db), terms);
        let mut flight = Self { requests, probes: Vec::new(), steps: Vec::new(), whole: None, terms };
        if terms.kind == ChainKind::Transaction {
            let commands = steps.iter().flat_map(Step::commands);
            let whole = part::batch(flight.requests.participant.clone(), map.affinity(), commands, &[], terms.proto);
            flight.push_transaction(steps, &whole);
            flight.whole = Some(whole);
        } else {
            flight.push_pipeline(steps);
        }
        flight.requests.delete_baton();
        Some(flight)
    }

    /// What has to run for any progress.
    pub(super) fn first(&self) -> &Batch {
        self.whole.as_ref().unwrap_or(&self.steps[0].step.batch)
    }

    /// Whether it has several links under a hold, which could go one by one.
    pub(super) fn is_divisible(&self) -> bool {
        self.terms.kind.holder().is_some() && self.steps.iter().map(|sent| sent.step.links.len()).sum::<usize>() > 1
    }

    /// The replies of each link that has run, from the `replies` to all requests. Or why none has.
    pub(super) fn read(&self, replies: &[Bytes]) -> Result<Vec<LinkResult>, Stop> {
        for (script, reply) in self.probes.iter().zip(replies) {
            let answer = script.read(reply, &self.requests.token)?;
            if is_error(&answer) {
                return Err(Stop::Refused(answer));
            }
        }
        let mut ran = Vec::with_capacity(self.steps.iter().map(|sent| sent.step.links.len()).sum());
        for SentStep { step, positions } in &self.steps {
            let mut replies = match self.read_step(step, &replies[positions.clone()]) {
                Ok(Ok(replies)) => replies.into_iter(),
                // A link with conditions is a step of its own.
                Ok(Err(unmet)) => {
                    ran.push(Err(unmet));
                    continue;
                }
                // The probes have let the other steps run.
                Err(_) if !self.probes.is_empty() => return Err(Stop::Unknown),
                Err(stop) if ran.is_empty() || self.terms.kind == ChainKind::Transaction => return Err(stop),
                Err(_) => break,
            };
            for link in step.links {
                if replies.len() < link.commands.len() {
                    return Ok(ran);
                }
                ran.push(Ok(replies.by_ref().take(link.commands.len()).collect()));
            }
        }
        Ok(ran)
    }

    /// A script of weft's that the server lacks by these `replies`. If its step is not the first, no retry would bring its text.
    pub(super) fn missing_script(&self, replies: &[Bytes]) -> Option<&'a Guarded> {
        self.steps[1..].iter().find_map(|sent| match sent.step.work {
            Work::Commands { script, .. } if ServerError::NoScript.matches(&replies[sent.positions.start]) => Some(script),
            _ => None,
        })
    }

    fn read_step(&self, step: &Step<'_>, replies: &[Bytes]) -> Result<LinkResult, Stop> {
        let last = replies.len() - 1;
        match step.work {
            Work::Reads => step.read_reads(&replies[..last], &replies[last], self.terms.kind.holder().is_some()).map(Ok),
            Work::Commands { script, in_lua } => {
                let answer = script.read(&replies[0], &self.requests.token)?;
                let reads = step.batch.commands.len() - in_lua;
                step.read_commands(answer, &replies[replies.len() - reads..])
            }
            Work::Script(script) => {
                let reply = script.read(&replies[0], &self.requests.token)?;
                let notes = replies[1..].last().cloned();
                Ok(Ok([reply].into_iter().chain(notes).collect()))
            }
        }
    }

    /// Each step runs only if all steps before it have.
    fn push_pipeline(&mut self, steps: Vec<Step<'a>>) {
        let last_script = steps.iter().rposition(|step| step.script().is_some());
        // If reads pass no baton, the next step that does checks their locks too.
        let mut locks_of_reads = Vec::new();
        for (index, step) in steps.into_iter().enumerate() {
            let mut locks = self.locks(&step);
            if step.passes_baton() {
                locks.append(&mut locks_of_reads);
            } else {
                locks_of_reads.extend_from_slice(&locks);
            }
            let is_awaited = Some(index) < last_script || self.terms.kind.handover().is_some();
            let action = if step.passes_baton() && is_awaited { Action::RunAndPass } else { Action::Run };
            self.push_step(step, &locks, action);
        }
    }

    /// All steps run, or none writes.
    fn push_transaction(&mut self, steps: Vec<Step<'a>>, whole: &Batch) {
        if steps.len() > 1 && steps.iter().any(Step::writes) {
            self.push_probes(&steps, whole);
        }
        for step in steps {
            let locks = self.locks(&step);
            self.push_step(step, &locks, Action::Run);
        }
    }

    /// Passes the baton on only if all locks are free, and the server has each script and accepts each plain command.
    fn push_probes(&mut self, steps: &[Step<'a>], whole: &Batch) {
        let mut locks = guarded::locks(&self.requests.participant, &whole.keys);
        for script in steps.iter().filter_map(Step::script) {
            if !self.probes.iter().any(|probed| probed.digest == script.digest) {
                self.requests.push_call(Call::own(script, Vec::new(), Vec::new()), &std::mem::take(&mut locks), Action::Probe);
                self.probes.push(script);
            }
        }
        let mut words = Vec::new();
        for command in steps.iter().filter(|step| matches!(step.work, Work::Commands { .. })).flat_map(Step::commands) {
            words.push(Bytes::from(command.request.argc().to_string()));
            words.extend((0..command.request.argc()).map(|index| command.request.arg_bytes(index)));
        }
        if !words.is_empty() {
            let args = words.iter().map(|word| &word[..]).collect();
            self.requests.push_call(Call::own(Guarded::of_vet(), Vec::new(), args), &[], Action::RunAndPass);
            self.probes.push(Guarded::of_vet());
        }
    }

    /// The locks that must be free for `step`. Beside a holder's locks, only those that stand in for a watch can exist.
    fn locks(&self, step: &Step<'_>) -> Vec<Bytes> {
        match self.terms.kind {
            ChainKind::Held(_) if step.writes() => guarded::shares(&step.batch).collect(),
            ChainKind::Held(_) => Vec::new(),
            ChainKind::Pipeline | ChainKind::Continued(_) | ChainKind::Transaction => {
                guarded::locks(&self.requests.participant, &step.batch.keys)
            }
        }
    }

    fn push_step(&mut self, step: Step<'a>, locks: &[Bytes], action: Action) {
        let start = self.requests.all().len();
        match step.work {
            Work::Reads => {
                for read in step.commands() {
                    self.requests.push(read.request.clone());
                }
                let check = match self.terms.kind.holder() {
                    Some(holder) => lock_set::names(&self.requests.participant, holder),
                    None => named(b"EXISTS", locks.iter()),
                };
                self.requests.push(check);
            }
            Work::Commands { script, in_lua } => {
                let request = step.request(in_lua, self.terms.proto);
                let keys = step.batch.keys.iter().map(|lock| &lock.key[..]).collect();
                self.requests.push_call(Call::own(script, keys, request.args_from(ARGUMENTS).collect()), locks, action);
                self.requests.push_behind_script(step.commands().skip(in_lua).map(|read| read.request.clone()));
            }
            Work::Script(script) => {
                let command = &step.links[0].commands[0];
                let keys = command.key_names().collect();
                let args = command.request.args_from(ARGUMENTS + command.keys.len()).collect();
                self.requests.push_call(Call { script, keys, args, is_read_only: !command.writes(), is_clients: true }, locks, action);
                self.requests.push_behind_script(step.commands().skip(1).map(|notes| notes.request.clone()));
            }
        }
        self.steps.push(SentStep { step, positions: start..self.requests.all().len() });
    }
}
