//! fence: *absent → aborted*, for doubt. Afterwards the participant's state is what it answered, or a successor of that.
//!
//! inspect answers the same and changes nothing.

use bytes::Bytes;
use weft_redis::resp::{Request, Value};

use super::{KeyLock, Participant, Refusal, Script, State, TxnId, answer, internal_keys, participant};

/// A record as its participant has it. A tombstone has nothing staged, unless it [notes a loss](super::tear); replies are not read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    /// Never `Gone` after a fence.
    pub state: State,
    /// How long ago it was written, by the shard's clock.
    pub age_ms: i64,
    /// What prepare stored.
    pub staged: Option<Staged>,
}

impl Record {
    /// Whether it notes that the participant has lost its part of a committed transaction for good.
    pub fn is_torn(&self) -> bool {
        self.state == State::Aborted && self.staged.is_some()
    }
}

/// What a resolver must know to finish another proxy's transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Staged {
    /// How long after prepare other transactions wait before they resolve this one.
    pub lease_ms: u64,
    /// The run id of the shard at prepare, as far as the coordinator knew it.
    pub run_id: String,
    /// The participants that the record names.
    pub participants: Vec<Participant>,
    /// The locked keys of this participant.
    pub keys: Vec<KeyLock>,
}

/// The fence at `participant`.
pub fn request(tid: TxnId, participant: &Participant) -> Request {
    Script::Fence.call(&[internal_keys::record(participant, tid)], &NO_ARGS)
}

/// The request that reads the record at `participant`.
pub fn inspect(tid: TxnId, participant: &Participant) -> Request {
    Script::Inspect.call(&[internal_keys::record(participant, tid)], &NO_ARGS)
}

/// Reads the answer of either.
pub fn answer(frame: &Bytes) -> Result<Record, Refusal> {
    answer::error_or_lock(frame)?;
    let value = Value::parse(frame)?;
    let fields = value.items().ok_or_else(Refusal::malformed)?;
    let text = |index: usize| fields.get(index).and_then(Value::text).and_then(|text| std::str::from_utf8(text).ok());
    let state = State::of(text(0).unwrap_or_default().as_bytes(), &[])?;
    if state == State::Gone {
        return Ok(Record { state, age_ms: 0, staged: None });
    }
    let age_ms = number(text(1))?;
    if state == State::Aborted && fields.len() <= 2 {
        return Ok(Record { state, age_ms, staged: None });
    }
    let keys = fields.get(6).and_then(Value::items).ok_or_else(Refusal::malformed)?;
    let keys = keys.iter().filter_map(Value::text).cloned().collect();
    let staged = Staged {
        lease_ms: number(text(2))?,
        run_id: text(3).ok_or_else(Refusal::malformed)?.to_owned(),
        participants: participant::parse_participants(text(4).unwrap_or_default())?,
        keys: KeyLock::zip(keys, text(5).unwrap_or_default().as_bytes()).ok_or_else(Refusal::malformed)?,
    };
    Ok(Record { state, age_ms, staged: Some(staged) })
}

const NO_ARGS: [&[u8]; 0] = [];

fn number<T: std::str::FromStr>(text: Option<&str>) -> Result<T, Refusal> {
    text.and_then(|text| text.parse().ok()).ok_or_else(Refusal::malformed)
}
