//! The requests that carry a chain to its participant, and what their replies mean (pure).

use std::ops::Range;

use bytes::Bytes;

use super::{CLIENT_MARK, Form, Guarded, Link};
use crate::affinity::Affinity;
use crate::resp::{Proto, Request};
use crate::txn::one_phase::{guarded_answer, refused};
use crate::txn::outcome::ExecError;
use crate::txn::protocol::lock::named;
use crate::txn::protocol::lua_text::ARGUMENTS;
use crate::txn::protocol::{Batch, Participant, TxnId, denial, gate, guarded, internal_keys, migration_guard, part};
use crate::txn::shards::target::Attempt;

/// Where and how a chain runs.
pub(super) struct Course<'a> {
    pub(super) participant: Participant,
    pub(super) affinity: &'a Affinity,
    /// The transaction that holds the keys.
    pub(super) holder: Option<TxnId>,
    /// The participant's database, if scripts may select another one.
    pub(super) db: Option<u32>,
    pub(super) proto: Proto,
    pub(super) form: Form,
}

/// One round trip of a chain.
pub(super) struct Flight<'a> {
    /// What stands between MULTI and EXEC.
    pub(super) requests: Vec<Request>,
    steps: Vec<Step<'a>>,
    token: String,
    is_held: bool,
}

/// Links that run together or not at all: a client's script, or adjacent plain commands.
struct Step<'a> {
    links: &'a [&'a Link],
    batch: Batch,
    /// `None` for plain reads. They run in any case, and a check beside them tells whether they count.
    script: Option<&'a Guarded>,
    writes: bool,
    requests: Range<usize>,
}

impl<'a> Step<'a> {
    fn of(links: &'a [&'a Link], course: &Course<'_>) -> Self {
        let commands = links.iter().flat_map(|link| &link.commands);
        let batch = part::batch(course.participant.clone(), course.affinity, commands, &[], course.proto);
        let writes = links.iter().any(|link| link.writes);
        let script = links[0].script.as_deref().or_else(|| writes.then(|| Guarded::of_commands(&batch)));
        Self { links, batch, script, writes, requests: 0..0 }
    }

    /// The call of its `script`, with the guard's `keys` and `argument`.
    fn call(&self, script: &Guarded, by_text: bool, keys: &[Bytes], argument: &str, proto: Proto) -> Request {
        let (Batch { participant, keys: locks, commands, .. }, first) = (&self.batch, &self.links[0].commands[0]);
        let (inner, mut names, inner_keys): (_, Vec<&[u8]>, _) = match first.is_script() {
            true => (first.request.clone(), first.key_names().collect(), first.keys.len()),
            false => (
                guarded::request(&Batch::new(participant.clone(), Vec::new(), commands.clone()), proto),
                locks.iter().map(|lock| &lock.key[..]).collect(),
                0,
            ),
        };
        names.extend(keys.iter().map(|key| &key[..]));
        let verb: &[u8] = match (by_text, first.is_script() && !first.writes()) {
            (true, false) => b"EVAL",
            (true, true) => b"EVAL_RO",
            (false, false) => b"EVALSHA",
            (false, true) => b"EVALSHA_RO",
        };
        let (name, count) = (if by_text { &script.text[..] } else { script.digest.as_bytes() }, names.len().to_string());
        let words = [verb, name, count.as_bytes()].into_iter().chain(names).chain(inner.args_from(ARGUMENTS + inner_keys));
        Request::new(&Vec::from_iter(words.chain([argument.as_bytes()])))
    }
}

impl<'a> Flight<'a> {
    pub(super) fn of(links: &'a [&'a Link], course: &Course<'_>) -> Self {
        let (at, proto) = (&course.participant, course.proto);
        let joins = |link: &Link| link.script.is_none() && link.commands.iter().all(|command| part::reply_survives_lua(command, proto));
        let mut steps = Vec::from_iter(links.chunk_by(|one, next| joins(one) && joins(next)).map(|links| Step::of(links, course)));
        let (token, baton) = (format!("{:016x}", fastrand::u64(..)), internal_keys::baton(at));
        let (tid, db) =
            (course.holder.map(|tid| tid.to_string()).unwrap_or_default(), course.db.map(|db| db.to_string()).unwrap_or_default());
        let last_script = steps.iter().rposition(|step| step.script.is_some());
        let (mut requests, mut awaited, mut locks) = (Vec::new(), String::new(), Vec::new());
        for (index, step) in steps.iter_mut().enumerate() {
            let (start, before) = (requests.len(), locks.len());
            match course.holder {
                None => locks.extend(guarded::locks(at, &step.batch.keys)),
                Some(_) if step.writes => locks.extend(guarded::shares(&step.batch)),
                Some(_) => {}
            }
            let own = step.batch.commands.iter().map(|command| command.request.clone());
            if let Some(script) = step.script {
                // Reads pass no baton, so the next write checks their locks too.
                let checked = if step.writes { std::mem::take(&mut locks) } else { locks[before..].to_vec() };
                let keys = Vec::from_iter(course.holder.map(|_| internal_keys::gate(at)).into_iter().chain(checked).chain([baton.clone()]));
                let passed = if step.writes && Some(index) < last_script { format!("{token}{index}") } else { String::new() };
                let is_clients = step.links[0].script.is_some();
                let argument = format!("{} {tid} {awaited} {passed} {db} {token}{}", keys.len(), if is_clients { CLIENT_MARK } else { "" });
                requests.push(step.call(script, index == 0 && course.form != Form::Digest, &keys, &argument, proto));
                if is_clients {
                    requests.extend(own.skip(1).flat_map(|notes| migration_guard::reminder(at).into_iter().chain([notes])));
                }
                if !passed.is_empty() {
                    awaited = passed;
                }
            } else {
                let check = course.holder.map_or_else(|| named(b"EXISTS", locks[before..].iter()), |tid| gate::names(at, tid));
                requests.extend(own.chain([check]));
            }
            step.requests = start..requests.len();
        }
        if !awaited.is_empty() {
            requests.extend(migration_guard::reminder(at).into_iter().chain([named(b"DEL", [&baton].into_iter())]));
        }
        Self { requests, steps, token, is_held: course.holder.is_some() }
    }

    /// What has to run for any progress.
    pub(super) fn first(&self) -> &Batch {
        &self.steps[0].batch
    }

    /// The script of that.
    pub(super) fn first_script(&self) -> Option<&Guarded> {
        self.steps[0].script
    }

    /// The replies of each link that has run, from the `replies` to all requests. Empty if the server lacks the first script.
    pub(super) fn read(&self, replies: &[Bytes]) -> Attempt<Vec<Vec<Bytes>>> {
        let mut ran = Vec::new();
        for step in &self.steps {
            match self.read_step(step, replies) {
                Attempt::Done(replies) if !replies.is_empty() => {
                    let mut replies = replies.into_iter();
                    ran.extend(step.links.iter().map(|link| replies.by_ref().take(link.commands.len()).collect::<Vec<_>>()));
                }
                stopped if ran.is_empty() => return stopped.map(|_| Vec::new()),
                _ => break,
            }
        }
        Attempt::Done(ran)
    }

    /// The replies to the commands of `step`. Empty if the server lacks its script.
    fn read_step(&self, step: &Step<'_>, replies: &[Bytes]) -> Attempt<Vec<Bytes>> {
        let own = &replies[step.requests.clone()];
        let (first, last) = (&own[0], &own[own.len() - 1]);
        // A chain whose locks were taken away cannot wait: later requests of its client may have run elsewhere.
        let stopped = |has_lost_keys| if has_lost_keys { Attempt::Failed(ExecError::LockWait) } else { Attempt::Locked(None) };
        let Some(script) = step.script else {
            let mut reads = own.iter().zip(step.links.iter().flat_map(|link| &link.commands));
            return match reads.find(|(reply, read)| denial::test_for(read)(reply)) {
                Some((denial, _)) => refused(denial.clone()),
                None if last == if self.is_held { ":1\r\n" } else { ":0\r\n" } => Attempt::Done(own[..own.len() - 1].to_vec()),
                None if last.starts_with(b"-") => refused(last.clone()),
                None => stopped(self.is_held),
            };
        };
        // A script may make up that error. The guard marks one that it returns, and the server names the script in one that it raises.
        let is_missing = || ![&self.token, &script.digest].iter().any(|mark| memchr::memmem::find(first, mark.as_bytes()).is_some());
        if let Some(rest) = first.strip_prefix(b"+").and_then(|status| status.strip_prefix(self.token.as_bytes())) {
            stopped(rest.ends_with(b"-\r\n"))
        } else if first.starts_with(b"-NOSCRIPT") && is_missing() {
            Attempt::Done(Vec::new())
        } else if step.links[0].script.is_some() {
            Attempt::Done([script.unguarded(first, &self.token), last.clone()].into_iter().take(step.batch.commands.len()).collect())
        } else {
            guarded_answer(first, &step.batch)
        }
    }
}
