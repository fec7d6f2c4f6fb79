//! What weft has read from the replies to one run at the compute shard.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_txn::ExecError;

use crate::copy::image::{Image, Item, Name, Version};
use crate::notes::{CUT, Notes};
use crate::partial_copy::hint::Hints;
use crate::room;

/// The result of a run.
#[derive(Default)]
pub(crate) struct Worked {
    /// The version of the server that has made the DUMPs, if the keys tell it.
    pub version: Option<Version>,
    pub hints: Hints,
    /// The reply to each command.
    pub replies: Vec<Bytes>,
    /// The replies to the looks of hints, by the index of their command.
    pub looks: BTreeMap<usize, Bytes>,
    /// The DUMP before the commands of each whole value that came as commands, for a comparison with the one after them.
    pub before: BTreeMap<Name, Option<Image>>,
    /// For each item, its new value if the commands may have written it.
    pub after: Vec<Option<Option<Image>>>,
    /// The notes of each script, by its index among the commands.
    pub notes: BTreeMap<usize, Notes>,
    /// The items whose copies the compute shard could not make, each with its error. Then nothing else counts.
    pub refused: Vec<(usize, Bytes)>,
    /// There was no memory for reading the notes. Then nothing else counts.
    pub lacks_room: bool,
    /// The error of a script after which nothing may be applied.
    pub final_error: Option<ExecError>,
    /// The compute shard's clock at the end, if there is a partial copy, or a key with a time to live that is watched, or written without
    /// its value. A [timed](crate::copy::compute_shard::Given::is_timed) run has it in any case, and also the clock at its start.
    pub now_ms: Option<i64>,
    pub began_ms: Option<i64>,
}

impl Worked {
    /// Whether a script has ended early, for the meter or for the pages of a scan.
    pub(crate) fn was_stopped(&self) -> bool {
        self.notes.values().any(|notes| notes.was_stopped || notes.scan.is_some())
    }

    /// Whether a script has taken something for absent that may exist.
    pub(crate) fn has_guessed(&self) -> bool {
        self.notes.values().any(Notes::lacks_any)
    }

    /// Whether a script has written more than it has noted.
    pub(crate) fn has_cut_notes(&self) -> bool {
        self.notes.values().flat_map(|notes| &notes.calls).any(|[id, _]| id == CUT)
    }

    /// The size of its scripts' notes of their calls.
    pub(crate) fn written_bytes(&self) -> usize {
        self.notes.values().flat_map(|notes| &notes.calls).flatten().map(|text| room::ELEMENT_BYTES + text.len()).sum()
    }

    /// The memory for reviewing its scripts' calls on partial copies.
    pub(crate) fn noted_bytes(&self) -> usize {
        let calls = self.notes.values().flat_map(|notes| &notes.calls).filter(|[id, _]| id.len() > CUT.len());
        calls.flatten().map(|text| room::ELEMENT_BYTES + text.len()).sum()
    }

    /// Whether the copy of a watched key has expired at the compute shard. The key itself may live on, and its watch hold: its shard has
    /// another clock, and RESTORE drops a value one millisecond early.
    pub(crate) fn has_missed_watched(&self, items: &[Item]) -> bool {
        items.iter().filter(|item| item.is_watched).filter_map(Item::expires_ms).any(|expires_ms| self.now_ms >= Some(expires_ms))
    }
}
