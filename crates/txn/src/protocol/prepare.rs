//! prepare: *absent → prepared*. The participant takes the locks and stores the batch, or refuses and stores nothing.

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::command::has_newer_arity;
use weft_redis::resp::{FrameWriter, Pieces};

use super::answer::{self, Said};
use super::batch::Positions;
use super::bundle::SLOT_BYTES;
use super::called::Called;
use super::fields::{Fields, VALUES_MAX};
use super::lock_fields::{self, PartFields};
use super::{Batch, Locked, Refusal, Refused, Script, State, Terms, TxnId, Unmet, denial, memory, record};

/// A participant's answer to prepare.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// `Prepared` is a yes. `Gone` is a no after which a new attempt may succeed: a hold was lost, a flush is under way, or the key of a
    /// condition is about to expire. Any other state existed before.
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

/// Further rights that prepare asks for. Each question costs a server some 2,000 instructions, so the usual prepare asks only for those
/// that release locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The call follows a MULTI on a watching connection.
    pub is_watched: bool,
    /// A batch will be committed by plain commands.
    pub is_native: bool,
    /// The probe has found the server without GET, which a request needs to wait for a lock.
    pub is_get_missing: bool,
    /// The vote has to reach the server's replicas, which only WAIT can tell.
    pub needs_wait: bool,
}

/// A call of `lua/prepare.lua`, or of `lua/prepares.lua`.
pub struct Call {
    /// The variant of that script. If the commands need no memory, it also runs at a server that is full.
    pub script: Script,
    /// What to send.
    pub request: Pieces,
    /// For each participant, where the batch begins in its record. [Commit](super::commit) needs that.
    pub batch_offsets: SmallVec<usize, 2>,
}

/// The prepare of one participant. `run_id` is that of its shard, as far as the proxy knows it.
pub fn request(terms: &Terms, batch: &Batch, run_id: &str, requires: Requires, needs: Needs) -> Call {
    let script = if memory::needs_no_memory(batch) { Script::PrepareFull } else { Script::Prepare };
    let mut call = script.declaring(&batch.keys, Some(&batch.participant), 3, approximate_size(terms, batch));
    let mut fields = attempt(terms, requires, needs);
    fields.flag(needs.is_watched);
    add_further_rights(&mut fields, needs, std::iter::once(batch));
    fields.write(&mut call);
    let batch_at = write_participant(&mut call, terms, batch, run_id, Keys::Declared);
    Call { script, request: call.finish(), batch_offsets: SmallVec::inline([batch_at]) }
}

/// The prepare of a bundle of slots at one shard. Their terms differ only in the participants that they name.
pub fn bundle(slots: &[(&Terms, &Batch)], run_id: &str, requires: Requires, needs: Needs) -> Call {
    let needs_no_memory = slots.iter().all(|(_, batch)| memory::needs_no_memory(batch));
    let script = if needs_no_memory { Script::PreparesFull } else { Script::Prepares };
    let size = slots.iter().map(|(terms, batch)| approximate_size(terms, batch)).sum();
    let mut call = script.begin(0, 1 + 2 * slots.len(), size);

    let (common_terms, _) = slots[0];
    let is_ordered = requires == Requires::Order;
    let mut fields = attempt(common_terms, requires, needs);
    fields.flag(is_ordered);
    add_further_rights(&mut fields, needs, slots.iter().map(|(_, batch)| *batch));
    fields.write(&mut call);

    let mut batch_offsets = SmallVec::new();
    for (terms, batch) in slots {
        let batch_at = write_participant(&mut call, terms, batch, run_id, Keys::Undeclared);
        batch_offsets.push(batch_at);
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

/// Whether a call declares the client's keys. A server checks the rights only to declared keys by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    Declared,
    Undeclared,
}

/// The fields of the attempt that both scripts get.
fn attempt(terms: &Terms, requires: Requires, needs: Needs) -> Fields {
    let is_held = requires == Requires::Held;
    let mut fields = lock_fields::attempt(terms, is_held);
    fields.deadline(terms.deadline);
    fields.flag(needs.is_native);
    fields.flag(needs.is_get_missing);
    fields
}

/// Adds the last fields of the attempt, for `rights.check_further`. The usual prepare has none.
fn add_further_rights<'a>(fields: &mut Fields, needs: Needs, batches: impl Iterator<Item = &'a Batch>) {
    if !needs.is_native && !needs.needs_wait {
        return;
    }
    let called = Called::by(batches.flat_map(|batch| &batch.commands).map(|command| &command.request));
    if needs.needs_wait || !called.is_empty() {
        fields.flag(needs.needs_wait);
        called.pack(fields);
    }
}

/// Writes a participant's two arguments: its part, and the body of its record. Returns the offset of the batch in the record.
fn write_participant(call: &mut FrameWriter, terms: &Terms, batch: &Batch, run_id: &str, keys: Keys) -> usize {
    let about = record::about(terms, batch, run_id);
    let mut fields = Fields::default();
    part(terms.tid, batch, about.len(), keys).pack(&mut fields);
    fields.write(call);
    record::write_body(call, &about, batch);
    record::batch_offset(&about)
}

/// The part for `batch`, with the cheapest check that covers its rights. The batch begins at `offset_in_body`.
fn part(tid: TxnId, batch: &Batch, offset_in_body: usize, keys: Keys) -> PartFields<'_> {
    let mut part = PartFields { tid, batch, positions: None, mset_args: &[], conditions: &batch.conditions };
    // Prepare finds an option that its server lacks only in decoded commands.
    if batch.keys.is_empty() || batch.commands.iter().any(|command| has_newer_arity(&command.request)) {
        return part;
    }
    let has_several_pairs = batch.commands.len() > 1 || batch.commands.iter().any(|command| command.request.argc() > 3);
    let is_checked_as_mset = batch.is_one_set() && (has_several_pairs || keys == Keys::Undeclared);
    if is_checked_as_mset && batch.keys.len() <= VALUES_MAX / 2 {
        // The script need not unpack the values.
        part.positions = Some(Positions::new());
        part.mset_args = &batch.keys;
    } else {
        part.positions = Some(batch.positions(offset_in_body));
        if keys == Keys::Undeclared {
            part.mset_args = &batch.keys;
        }
    }
    part
}

fn approximate_size(terms: &Terms, batch: &Batch) -> usize {
    let copied = SLOT_BYTES * (1 + batch.keys.len()) + batch.packed_len();
    terms.participants.len() + copied.min(COPIED_BYTES_MAX)
}

/// Beyond this size, commands share their arguments instead of copying them.
const COPIED_BYTES_MAX: usize = 64 * 1024;

/// The usual answer, `Prepared`.
const YES: &[u8] = b"$8\r\nprepared\r\n";
