//! The text of a record, as far as weft writes and reads it outside Lua: `lua/lib/record.lua` describes the format.

use bytes::Bytes;
use weft_redis::resp::FrameWriter;

use super::batch::{self, array, string};
use super::packed::Packed;
use super::{Batch, KeyLock, Participant, State, Terms, parse_participants};

/// The part of a record between its time and its batch: what a resolver has to know of the transaction at the participant of `batch`.
/// `run_id` is the run id of the shard, as far as the proxy knows it.
pub(crate) fn about(terms: &Terms, batch: &Batch, run_id: &str) -> Vec<u8> {
    let keys = &batch.keys;
    let names: usize = keys.iter().map(|lock| lock.key.len() + PER_KEY_BYTES).sum();
    let mut text = Vec::with_capacity(HEAD_BYTES + FIELDS_BYTES + run_id.len() + terms.participants.len() + names);
    text.extend_from_slice(batch::proto(terms.proto));
    text.extend_from_slice(&digits(keys.len()));
    text.extend_from_slice(&digits(0));
    text.extend_from_slice(&array(5));
    let mut write = |field: &[u8]| string(field, |part| text.extend_from_slice(part));
    write(itoa::Buffer::new().format(terms.lease_ms).as_bytes());
    write(run_id.as_bytes());
    write(&terms.participants);
    write(&KeyLock::modes(keys));
    text.extend_from_slice(&array(keys.len()));
    KeyLock::exclusive_first(keys).for_each(|lock| string(&lock.key, |part| text.extend_from_slice(part)));
    let len = digits(text.len() - HEAD_BYTES);
    text[HEAD_BYTES - len.len()..HEAD_BYTES].copy_from_slice(&len);
    text
}

/// Writes the text of a prepared record behind its time, as an argument. The script adds the state and the time.
pub(super) fn write_body(call: &mut FrameWriter, about: &[u8], batch: &Batch) {
    call.arg_of(about.len() + batch.packed_len(), |body| {
        body.copy(about);
        batch.write(body);
    });
}

/// The offset of the batch in a record with this `about`.
pub(super) fn batch_offset(about: &[u8]) -> usize {
    b"2p".len() + TIME_BYTES + about.len()
}

/// The text of a committed record without replies. `time` is when it was written, as the record had it.
pub(crate) fn committed(time: &[u8], about: &[u8]) -> Vec<u8> {
    [b"2c", time, about].concat()
}

/// Reads the first 15 bytes of a record: its state, and when it was written.
pub(crate) fn read(head: &Bytes) -> (State, Bytes) {
    let state = match head.get(..2) {
        Some(b"2p") => State::Prepared,
        Some(b"2c") => State::Committed(None),
        Some(b"2a") => State::Aborted,
        _ => return (State::Gone, Bytes::new()),
    };
    (state, head.slice(2..))
}

/// What a prepared record holds.
#[derive(Debug, PartialEq, Eq)]
pub struct Prepared {
    /// The participants that it names.
    pub participants: Vec<Participant>,
    /// The keys that it has locked.
    pub keys: Vec<Bytes>,
    /// The words of each staged command.
    pub commands: Vec<Vec<Bytes>>,
}

impl Prepared {
    /// Reads the whole `text` of a record. `None` unless it is prepared, and of this format.
    pub fn read(text: &[u8]) -> Option<Self> {
        let after_head = text.strip_prefix(b"2p")?.get(TIME_BYTES + HEAD_BYTES..)?;
        let mut input = Bytes::copy_from_slice(after_head);
        let Packed::List(description) = Packed::read(&mut input, b"")? else { return None };
        let Packed::List(batch) = Packed::read(&mut input, b"")? else { return None };
        let [_lease, _run_id, participants, _modes, keys] = &description[..] else { return None };
        let participants = parse_participants(str::from_utf8(&participants.text()?).ok()?).ok()?;
        let commands = batch.iter().map(words).collect::<Option<_>>()?;
        Some(Self { participants, keys: keys.texts()?, commands })
    }
}

/// The words of a staged `command`, which follow its kind.
fn words(command: &Packed) -> Option<Vec<Bytes>> {
    let texts = command.texts()?;
    let (_kind, words) = texts.split_first()?;
    (!words.is_empty()).then(|| words.to_vec())
}

/// A number in the eight digits that the head has for it.
fn digits(mut number: usize) -> [u8; 8] {
    let mut digits = [b'0'; 8];
    for digit in digits.iter_mut().rev() {
        *digit += (number % 10) as u8;
        number /= 10;
    }
    digits
}

/// The length of the time, and of the head after it.
const TIME_BYTES: usize = 13;
const HEAD_BYTES: usize = 17;

/// The approximate overhead of the fields, and of a key.
const FIELDS_BYTES: usize = 40;
const PER_KEY_BYTES: usize = 6;
