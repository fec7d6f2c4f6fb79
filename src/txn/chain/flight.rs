//! The requests that carry a chain to its participant, and what their replies mean (pure).
//!
//! ```text
//! a pipeline                                     a transaction
//! script A   checks its locks, passes baton 1    probe of A   checks all locks, passes baton 1
//! GET k                                          probe of B   awaits 1, passes 2
//! EXISTS     the lock of k                       script A     awaits 2
//! script B   awaits 1, checks its locks and k's  script B     awaits 2
//! DEL baton                                      DEL baton
//! ```

use std::ops::Range;

use bytes::Bytes;

use super::guarded::Stop;
use super::step::{Step, Work};
use super::{CLIENT_MARK, ChainKind, ChainTerms, Form, Guarded, Link};
use crate::resp::Request;
use crate::topology::SlotMap;
use crate::txn::protocol::fields::Fields;
use crate::txn::protocol::lock::named;
use crate::txn::protocol::lua_text::ARGUMENTS;
use crate::txn::protocol::{Batch, Participant, gate, guarded, internal_keys, migration_guard, part};

/// One round trip of a chain.
pub(super) struct Flight<'a> {
    /// What stands between MULTI and EXEC.
    pub(super) requests: Vec<Request>,
    /// The scripts whose texts are among the requests.
    pub(super) texts: Vec<&'a Guarded>,
    /// The scripts of the first requests, which decide whether a transaction runs.
    probes: Vec<&'a Guarded>,
    /// Each step, and where its requests are.
    steps: Vec<(Step<'a>, Range<usize>)>,
    /// All commands of a transaction.
    whole: Option<Batch>,
    participant: Participant,
    terms: ChainTerms,
    /// The participant's database, if scripts may select another one.
    db: Option<u32>,
    /// Marks the guard's own answers.
    token: String,
    /// The baton's value behind the requests so far.
    baton: Option<String>,
}

/// The call of a script, without what its guard needs.
struct Call<'a, 'b> {
    script: &'a Guarded,
    keys: Vec<&'b [u8]>,
    args: Vec<&'b [u8]>,
    is_read_only: bool,
    is_clients: bool,
}

/// What a guard does when it has found the baton, and its locks free.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Run,
    /// It also passes the baton on, unless the script fails.
    RunAndPass,
    /// It only passes the baton on.
    Probe,
}

impl<'a> Flight<'a> {
    /// `None` if no shard of `map` has the participant of `links`.
    pub(super) fn of(links: &'a [&'a Link], terms: ChainTerms, map: &SlotMap) -> Option<Self> {
        let place = links[0].commands[0].place;
        let participant = part::participant(map, place)?;
        let steps = Step::divide(links, &participant, map.affinity(), terms.proto);
        let mut flight = Self {
            requests: Vec::new(),
            texts: Vec::new(),
            probes: Vec::new(),
            steps: Vec::new(),
            whole: None,
            participant,
            terms,
            db: map.is_one_server().then_some(place.db),
            token: format!("{:016x}", fastrand::u64(..)),
            baton: None,
        };
        if terms.kind == ChainKind::Transaction {
            let commands = steps.iter().flat_map(Step::commands);
            let whole = part::batch(flight.participant.clone(), map.affinity(), commands, &[], terms.proto);
            flight.push_transaction(steps, &whole);
            flight.whole = Some(whole);
        } else {
            flight.push_pipeline(steps);
        }
        if flight.baton.is_some() {
            let baton = internal_keys::baton(&flight.participant);
            flight.push_behind_script(Request::new(&[b"DEL", &baton[..]]));
        }
        Some(flight)
    }

    /// What has to run for any progress.
    pub(super) fn first(&self) -> &Batch {
        self.whole.as_ref().unwrap_or(&self.steps[0].0.batch)
    }

    /// The replies of each link that has run, from the `replies` to all requests. Or why none has.
    pub(super) fn read(&self, replies: &[Bytes]) -> Result<Vec<Vec<Bytes>>, Stop> {
        for (script, reply) in self.probes.iter().zip(replies) {
            let answer = script.read(reply, &self.token)?;
            if answer.starts_with(b"-") {
                return Err(Stop::Refused(answer));
            }
        }
        let mut ran = Vec::new();
        for (step, requests) in &self.steps {
            let mut replies = match self.read_step(step, &replies[requests.clone()]) {
                Ok(replies) => replies.into_iter(),
                // The probes have let the other steps run.
                Err(_) if !self.probes.is_empty() => return Err(Stop::Unknown),
                Err(stop) if ran.is_empty() || self.terms.kind == ChainKind::Transaction => return Err(stop),
                Err(_) => break,
            };
            for link in step.links {
                ran.push(replies.by_ref().take(link.commands.len()).collect());
            }
        }
        Ok(ran)
    }

    fn read_step(&self, step: &Step<'_>, replies: &[Bytes]) -> Result<Vec<Bytes>, Stop> {
        let last = replies.len() - 1;
        match step.work {
            Work::Reads => step.read_reads(&replies[..last], &replies[last], self.terms.kind.holder().is_some()),
            Work::Writes(script) => step.read_writes(script.read(&replies[0], &self.token)?),
            Work::Script(script) => {
                let reply = script.read(&replies[0], &self.token)?;
                Ok(if last == 0 { vec![reply] } else { vec![reply, replies[last].clone()] })
            }
        }
    }

    /// Each step runs only if all steps before it have.
    fn push_pipeline(&mut self, steps: Vec<Step<'a>>) {
        let last_script = steps.iter().rposition(|step| step.script().is_some());
        // Reads pass no baton, so the next write checks their locks too.
        let mut locks_of_reads = Vec::new();
        for (index, step) in steps.into_iter().enumerate() {
            let mut locks = self.locks(&step);
            if step.writes() {
                locks.append(&mut locks_of_reads);
            } else {
                locks_of_reads.extend_from_slice(&locks);
            }
            let action = if step.writes() && Some(index) < last_script { Action::RunAndPass } else { Action::Run };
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
        let mut locks = guarded::locks(&self.participant, &whole.keys);
        for script in steps.iter().filter_map(Step::script) {
            if !self.probes.iter().any(|probed| probed.digest == script.digest) {
                self.push_call(Call::own(script, Vec::new(), Vec::new()), &std::mem::take(&mut locks), Action::Probe);
                self.probes.push(script);
            }
        }
        let mut words = Vec::new();
        for command in steps.iter().filter(|step| matches!(step.work, Work::Writes(_))).flat_map(Step::commands) {
            words.push(Bytes::from(command.request.argc().to_string()));
            words.extend((0..command.request.argc()).map(|index| command.request.arg_bytes(index)));
        }
        if !words.is_empty() {
            let args = words.iter().map(|word| &word[..]).collect();
            self.push_call(Call::own(Guarded::of_vet(), Vec::new(), args), &[], Action::RunAndPass);
            self.probes.push(Guarded::of_vet());
        }
    }

    /// The locks that must be free for `step`. Beside a holder's locks, only those that stand in for a watch can exist.
    fn locks(&self, step: &Step<'_>) -> Vec<Bytes> {
        match self.terms.kind {
            ChainKind::Pipeline | ChainKind::Transaction => guarded::locks(&self.participant, &step.batch.keys),
            ChainKind::Held(_) if step.writes() => guarded::shares(&step.batch).collect(),
            ChainKind::Held(_) => Vec::new(),
        }
    }

    fn push_step(&mut self, step: Step<'a>, locks: &[Bytes], action: Action) {
        let start = self.requests.len();
        match step.work {
            Work::Reads => {
                self.requests.extend(step.commands().map(|read| read.request.clone()));
                self.requests.push(match self.terms.kind.holder() {
                    Some(holder) => gate::names(&self.participant, holder),
                    None => named(b"EXISTS", locks.iter()),
                });
            }
            Work::Writes(script) => {
                let without_locks = Batch::new(self.participant.clone(), Vec::new(), step.batch.commands.clone());
                let request = guarded::request(&without_locks, self.terms.proto);
                let keys = step.batch.keys.iter().map(|lock| &lock.key[..]).collect();
                self.push_call(Call::own(script, keys, request.args_from(ARGUMENTS).collect()), locks, action);
            }
            Work::Script(script) => {
                let command = &step.links[0].commands[0];
                let keys = command.key_names().collect();
                let args = command.request.args_from(ARGUMENTS + command.keys.len()).collect();
                self.push_call(Call { script, keys, args, is_read_only: !command.writes(), is_clients: true }, locks, action);
                for notes in step.commands().skip(1) {
                    self.push_behind_script(notes.request.clone());
                }
            }
        }
        self.steps.push((step, start..self.requests.len()));
    }

    fn push_behind_script(&mut self, command: Request) {
        self.requests.extend(migration_guard::reminder(&self.participant));
        self.requests.push(command);
    }

    fn push_call(&mut self, call: Call<'a, '_>, locks: &[Bytes], action: Action) {
        let mut fields = Fields::default();
        fields.text(self.token.as_bytes()).text(if call.is_clients { CLIENT_MARK.as_bytes() } else { b"" });
        let guard_keys = self.instruct_guard(&mut fields, locks, action);
        let by_text = self.needs_text(call.script);
        if by_text {
            self.texts.push(call.script);
        }
        let verb: &[u8] = match (by_text, call.is_read_only) {
            (true, false) => b"EVAL",
            (true, true) => b"EVAL_RO",
            (false, false) => b"EVALSHA",
            (false, true) => b"EVALSHA_RO",
        };
        let name = if by_text { &call.script.text[..] } else { call.script.digest.as_bytes() };
        let key_count = (call.keys.len() + guard_keys.len()).to_string();
        let mut words = vec![verb, name, key_count.as_bytes()];
        words.extend(call.keys);
        words.extend(guard_keys.iter().map(|key| &key[..]));
        words.extend(call.args);
        words.push(fields.bytes());
        self.requests.push(Request::new(&words));
    }

    /// Adds the `fields` that `guard.lua` needs for the next call, and returns its keys. A lone call pays for no baton.
    fn instruct_guard(&mut self, fields: &mut Fields, locks: &[Bytes], action: Action) -> Vec<Bytes> {
        let holder = self.terms.kind.holder();
        let is_lone = holder.is_none() && self.baton.is_none() && action == Action::Run;
        if is_lone && locks.is_empty() {
            return Vec::new();
        }
        let mut list = Fields::default();
        list.list(locks.len());
        for lock in locks {
            list.text(lock);
        }
        fields.packed(&list);
        let lock_set = internal_keys::gate(&self.participant);
        if is_lone {
            return vec![lock_set];
        }
        let awaited = self.baton.clone();
        let mut passed = None;
        if action != Action::Run {
            passed = Some(format!("{}{}", self.token, self.requests.len()));
            self.baton.clone_from(&passed);
        }
        for field in [holder.map(|tid| tid.to_string()), awaited, passed, self.db.map(|db| db.to_string())] {
            match field {
                Some(text) => fields.text(text.as_bytes()),
                None => fields.flag(false),
            };
        }
        fields.flag(action == Action::Probe);
        vec![lock_set, internal_keys::baton(&self.participant)]
    }

    /// Whether the next call of `script` brings its text. In a pipeline, a later script may be one that a client has flushed.
    fn needs_text(&self, script: &Guarded) -> bool {
        let is_needed_now = self.requests.is_empty() || self.terms.kind == ChainKind::Transaction;
        self.terms.form != Form::Digest && is_needed_now && !self.texts.iter().any(|sent| sent.digest == script.digest)
    }
}

impl<'a, 'b> Call<'a, 'b> {
    /// A call that MONITOR does not show.
    fn own(script: &'a Guarded, keys: Vec<&'b [u8]>, args: Vec<&'b [u8]>) -> Self {
        Self { script, keys, args, is_read_only: false, is_clients: false }
    }
}
