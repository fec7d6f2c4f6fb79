//! The request that runs plain commands under a [shared hold](crate::hold::shared) and releases their locks, and its answer (`held.lua`).

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::command::is_plain_set;
use weft_redis::resp::{Pieces, Proto, Value};
use weft_routing::route::Routed;

use super::batch::Command;
use super::fields::{Fields, VALUES_MAX};
use super::internal_keys::{EXCLUSIVE, HOLDS, LOCK_SET, RECORD, SHARED};
use super::{KeyLock, Participant, Script, TxnId, batch, part};

/// The commands of one chain, as the script takes them.
pub(crate) struct Chain {
    fields: Fields,
    /// How many fields that are.
    pub(crate) values: usize,
    form: Form,
}

enum Form {
    /// So many SETs without options, which join one MSET.
    Sets(usize),
    Links(Vec<Command>),
}

/// What one call does at one participant.
pub(crate) struct Step<'a> {
    pub(crate) at: &'a Participant,
    pub(crate) chains: SmallVec<&'a Chain, 2>,
    /// The keys that the chains have locked exclusively.
    pub(crate) written: SmallVec<&'a [u8], 1>,
    /// The locks to release if all chains run.
    pub(crate) released: SmallVec<&'a KeyLock, 2>,
    /// The hold has no other lock there.
    pub(crate) is_last: bool,
}

/// What the script has done at one participant.
pub(crate) struct Done {
    /// For each chain, the replies to its first commands. These form whole links.
    pub(crate) replies: Vec<Vec<Bytes>>,
    pub(crate) has_released: bool,
}

impl Chain {
    /// The chain of `links`, each of which is a list of commands that survive Lua.
    pub(crate) fn of<'a>(links: impl Iterator<Item = &'a [Routed]> + Clone, proto: Proto) -> Self {
        let size = links.clone().flatten().map(|command| command.request.bytes().len()).sum();
        let mut fields = Fields::with_capacity(size);
        let count = links.clone().flatten().count();
        if links.clone().flatten().all(|command| is_plain_set(command.spec, &command.request)) {
            for Routed { request, .. } in links.flatten() {
                fields.text(request.arg(1)).text(request.arg(2));
            }
            return Self { fields, values: 2 * count, form: Form::Sets(count) };
        }
        let mut commands = Vec::with_capacity(count);
        let mut values = 0;
        for link in links {
            fields.number(link.len() as u64).flag(link.iter().any(Routed::writes));
            values += 2;
            for routed in link {
                let command = Command { request: routed.request.clone(), kind: part::kind(routed, proto) };
                fields.number(command.request.argc() as u64).text(command.kind.letter());
                for word in command.request.args_from(0) {
                    fields.text(word);
                }
                values += 2 + command.request.argc();
                commands.push(command);
            }
        }
        Self { fields, values, form: Form::Links(commands) }
    }

    /// The number of its commands.
    pub(crate) fn len(&self) -> usize {
        match &self.form {
            Form::Sets(count) => *count,
            Form::Links(commands) => commands.len(),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.fields.bytes().len()
    }

    fn is_sets(&self) -> bool {
        matches!(self.form, Form::Sets(_))
    }
}

/// How many fields the chains and the locks of one step may have. Lua's stack holds them twice.
pub(crate) const STEP_VALUES_MAX: usize = VALUES_MAX - 100;

/// The call for `steps` at one shard, where `holder` has the locks.
pub(crate) fn request(holder: TxnId, steps: &[Step<'_>], proto: Proto) -> Pieces {
    let tid = holder.name();
    let size_of = |step: &Step<'_>| {
        let names = 3 + step.written.len() + step.released.len();
        NAME_BYTES * names + step.chains.iter().map(|chain| chain.bytes()).sum::<usize>()
    };
    let mut call = Script::Held.begin(0, 1 + steps.len(), steps.iter().map(size_of).sum());
    let mut fields = Fields::with_capacity(steps.iter().map(size_of).max().unwrap_or(0));
    fields.text(tid.as_bytes()).text(batch::proto(proto)).write(&mut call);
    for Step { at, chains, written, released, is_last } in steps {
        let absent = written.len().max(1);
        let exclusive = absent + released.iter().filter(|lock| lock.is_exclusive()).count();
        let shared = absent + released.len();
        let sets = shared + chains.iter().filter(|chain| chain.is_sets()).map(|chain| chain.values).sum::<usize>();
        fields.name(at, LOCK_SET, b"").name(at, HOLDS, b"").flag(*is_last);
        for end in [absent, exclusive, shared, sets] {
            fields.number(end as u64);
        }
        for key in written {
            fields.name(at, SHARED, key);
        }
        // Only a question for an absent key shows that the slot moves key by key.
        if written.is_empty() {
            fields.name(at, RECORD, tid.as_bytes());
        }
        for (kind, is_exclusive) in [(EXCLUSIVE, true), (SHARED, false)] {
            for lock in released.iter().filter(|lock| lock.is_exclusive() == is_exclusive) {
                fields.name(at, kind, &lock.key);
            }
        }
        for is_sets in [true, false] {
            for chain in chains.iter().filter(|chain| chain.is_sets() == is_sets) {
                fields.extend(&chain.fields);
            }
        }
        fields.write(&mut call);
    }
    call.finish()
}

/// Reads the part of the `answer` for the next step, which had these `chains`. `None` if it is malformed.
pub(crate) fn read<'a>(answer: &mut impl Iterator<Item = Bytes>, chains: impl Iterator<Item = &'a Chain>) -> Option<Done> {
    let mut number = || Value::parse(&answer.next()?).ok()?.integer();
    let (count, has_released) = (number()?, number()? == 1);
    let mut left = 0..count;
    let mut replies = Vec::new();
    for chain in chains {
        replies.push(match &chain.form {
            Form::Sets(_) if count < 0 => Vec::new(),
            Form::Sets(sets) => vec![Bytes::from_static(b"+OK\r\n"); *sets],
            Form::Links(commands) => {
                commands.iter().zip(&mut left).map(|(command, _)| Some(command.restore(answer.next()?))).collect::<Option<_>>()?
            }
        });
    }
    left.is_empty().then_some(Done { replies, has_released })
}

/// The usual size of a lock's name.
const NAME_BYTES: usize = 40;
