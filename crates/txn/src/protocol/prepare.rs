//! prepare: *absent → prepared*. The participant takes the locks and stores the batch, or refuses and stores nothing.

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::resp::{Pieces, Request};

use super::answer::{self, Said};
use super::bundle::SLOT_BYTES;
use super::fields::{Fields, VALUES_MAX};
use super::internal_keys::{self, EXCLUSIVE, LOCK_SET, RECORD, SHARED};
use super::{Batch, Locked, Refusal, Refused, Script, State, Terms, TxnId, Unmet, denial, memory, record};

/// A participant's answer to prepare.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// `Prepared` is a yes. Any other state existed before.
    Found(State),
    /// No: another transaction holds a key.
    Locked(Locked),
    /// No: a condition does not hold.
    Unmet(Unmet),
    /// No: the [`Deadline`](super::condition::Deadline) has passed, or the key of a condition may not outlive it.
    Late,
    /// No: the shard's clock and the transaction's start are more than five minutes apart.
    ClockApart,
}

impl Answer {
    /// Whether the participant has got as far as its conditions.
    pub fn has_checked(&self) -> bool {
        matches!(self, Self::Found(State::Prepared) | Self::Unmet(_) | Self::Late)
    }
}

/// What a prepare requires of a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requires {
    /// The keys are free.
    Free,
    /// The same, and all participants before it in the bundle are prepared.
    Order,
    /// The transaction [holds](crate::hold) the keys, and none of its locks was taken away.
    Held,
}

/// Further rights that prepare asks for. Each question costs a server some 2,000 instructions, so the usual prepare asks only for DEL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The call follows a MULTI on a watching connection.
    pub is_watched: bool,
    /// A batch will be committed by plain commands.
    pub is_native: bool,
    /// The probe has found the server without GET, which a request needs to wait for a lock.
    pub doubts_get: bool,
}

/// A call of `lua/prepare.lua`.
pub struct Call {
    /// The variant of that script. If the commands need no memory, it also runs at a server that is full.
    pub script: Script,
    /// What to send.
    pub request: Pieces,
    /// For each participant, where the batch begins in its record. [Commit](super::commit) needs that.
    pub batch_offsets: SmallVec<[usize; 2]>,
}

/// The prepare of one participant, or of a bundle of slots at one shard. Their terms differ only in the participants that they name.
/// `run_id` is that of the shard, as far as the proxy knows it.
pub fn request(parts: &[(&Terms, &Batch)], is_bundle: bool, run_id: &str, requires: Requires, needs: Needs) -> Call {
    let script = match (is_bundle, parts.iter().all(|(_, batch)| memory::needs_no_memory(batch))) {
        (false, false) => Script::Prepare,
        (false, true) => Script::PrepareFull,
        (true, false) => Script::Prepares,
        (true, true) => Script::PreparesFull,
    };
    let (terms, first) = parts[0];
    let size = |(terms, batch): &(&Terms, &Batch)| {
        terms.participants.len() + (SLOT_BYTES * (1 + batch.keys.len()) + batch.packed_len()).min(COPIED_BYTES_MAX)
    };
    let (args, size) = (1 + 3 * parts.len(), parts.iter().map(size).sum());
    let mut call =
        if is_bundle { script.begin(0, args, size) } else { script.declaring(&first.keys, Some(&first.participant), args, size) };
    let mut fields = terms.to_lock(requires == Requires::Held);
    fields.flag(requires == Requires::Order).deadline(terms.deadline);
    if needs != Needs::default() {
        fields.flag(needs.is_watched).flag(needs.is_native).flag(needs.doubts_get);
    }
    fields.write(&mut call);
    let mut batch_offsets = SmallVec::new();
    for (terms, batch) in parts {
        let about = record::about(terms, batch, run_id);
        fields.lock_bounds(batch).rights(batch, about.len(), is_bundle).conditions(&batch.conditions).write(&mut call);
        fields.lock_names(terms.tid, batch).write(&mut call);
        record::write_body(&mut call, &about, batch);
        batch_offsets.push(record::batch_offset(&about));
    }
    Call { script, request: call.finish(), batch_offsets }
}

/// Reads the answer.
pub fn answer(frame: &Bytes) -> Result<Answer, Refusal> {
    if frame == YES {
        return Ok(Answer::Found(State::Prepared));
    }
    if let Some(unmet) = Unmet::of(frame) {
        return Ok(Answer::Unmet(unmet));
    }
    // A denial leaves neither a lock nor a record, so it is a definite no, and needs no fence.
    let definite = |refusal: Refusal| if denial::is_denial(&refusal.text) { Refusal { kind: Refused::Later, ..refusal } } else { refusal };
    match answer::read(frame).map_err(definite)? {
        Said::Locked(locked) => Ok(Answer::Locked(locked)),
        Said::Word(word, rest) => match word.as_ref() {
            b"clock" => Ok(Answer::ClockApart),
            b"late" => Ok(Answer::Late),
            word => State::of(word, &rest).map(Answer::Found),
        },
    }
}

impl Terms {
    /// The first fields of each script that takes locks.
    pub(super) fn to_lock(&self, is_held: bool) -> Fields {
        let mut fields = Fields::default();
        fields.text(self.tid.name().as_bytes()).number(self.tid.start_ms).number(self.lease_ms.into()).flag(is_held).flag(self.is_frequent);
        fields
    }
}

impl Fields {
    /// Adds the lock set, and `last_pair` and `last_blocker` of the [`lock_names`](Self::lock_names).
    pub(super) fn lock_bounds(&mut self, batch: &Batch) -> &mut Self {
        let written = batch.keys.iter().filter(|lock| lock.is_exclusive()).count();
        self.name(&batch.participant, LOCK_SET, b"").number(2 + 2 * written as u64).number(last_blocker(batch) as u64)
    }

    /// Adds the names that a script checks and writes to lock the keys of `batch`. `lua/lib/locks.lua` describes their order.
    pub(super) fn lock_names(&mut self, tid: TxnId, batch: &Batch) -> &mut Self {
        let at = &batch.participant;
        let written = batch.keys.iter().filter(|lock| lock.is_exclusive());
        let read = batch.keys.iter().filter(|lock| !lock.is_exclusive());
        if last_blocker(batch) > VALUES_MAX {
            self.list(last_blocker(batch) + read.clone().count());
        }
        self.name(at, RECORD, tid.name().as_bytes()).name(at, EXCLUSIVE, &internal_keys::beginning(at));
        for lock in written {
            self.name(at, EXCLUSIVE, &lock.key).name(at, SHARED, &lock.key);
        }
        self.name(at, SHARED, &internal_keys::waiters(at));
        for lock in read.clone() {
            self.name(at, EXCLUSIVE, &lock.key).name(at, EXCLUSIVE, &internal_keys::shared_lock(at, &lock.key));
        }
        for lock in read {
            self.name(at, SHARED, &lock.key);
        }
        self
    }

    /// Adds what the script must be allowed to run: the first command and the later ones of a batch at `offset`, and an MSET of the keys.
    /// Without any of these, or if the server forbids one, the script examines each command.
    fn rights(&mut self, batch: &Batch, offset: usize, is_bundle: bool) -> &mut Self {
        // Redis 7.0 lacks WITHSCORE, and only that examination finds it.
        let is_rank = |request: &Request| [&b"ZRANK"[..], b"ZREVRANK"].iter().any(|name| name.eq_ignore_ascii_case(request.arg(0)));
        if batch.keys.is_empty() || batch.commands.iter().any(|command| command.request.argc() > 3 && is_rank(&command.request)) {
            return self.nil().nil().nil().nil();
        }
        // The probe stands for a staged MSET too, so the script need not decode the values.
        let is_mset = batch.is_one_set() && (is_bundle || batch.commands.len() > 1 || batch.commands[0].request.argc() > 3);
        if is_mset && batch.keys.len() <= VALUES_MAX / 2 {
            return self.number(0).nil().nil().probe(&batch.keys);
        }
        let mut positions = batch.positions(offset);
        match positions.next() {
            Some([count, first]) => self.number(count.into()).number(first.into()).positions(positions),
            None => self.number(0).nil().nil(),
        };
        if is_bundle { self.probe(&batch.keys) } else { self.nil() }
    }
}

fn last_blocker(batch: &Batch) -> usize {
    3 + 2 * batch.keys.len()
}

/// Beyond this size, commands share their arguments instead of copying them.
const COPIED_BYTES_MAX: usize = 64 * 1024;

/// The usual answer, `Prepared`.
const YES: &[u8] = b"$8\r\nprepared\r\n";
