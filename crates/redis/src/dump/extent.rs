//! Finds where an item of a snapshot ends. RDB stores no sizes, so each layout is a grammar that is walked as the bytes arrive.

use self::Part::{All, Annotated, ArrayElement, ArrayHead, Counted, Fixed, Length, Text, TextScore};
use super::formats::VALKEY;
use super::reader::Reader;

/// A part of a layout. Each takes at least one byte, so a false count ends with the input.
#[derive(Clone, Copy)]
pub(super) enum Part {
    /// So many bytes.
    Fixed(u8),
    Length,
    Text,
    /// These in turn.
    All(&'static [Part]),
    /// A count, and these as often.
    Counted(&'static [Part]),
    /// A score as Redis 3 wrote it.
    TextScore,
    /// The data of a module: values that each follow their type, and a zero.
    Annotated,
    ArrayHead,
    ArrayElement,
}

/// How far an item has been walked.
pub(super) struct Extent {
    /// What is left and how often, the next last. The grammars bound its depth.
    left: Vec<(Part, u64)>,
    /// The bytes so far.
    pub(super) len: usize,
}

impl Extent {
    /// An item that has `parts` behind its first byte.
    pub(super) fn new(parts: &[Part]) -> Self {
        Self { left: parts.iter().rev().map(|part| (*part, 1)).collect(), len: 1 }
    }

    /// Walks on in `item`, and returns whether it is whole. `None` if it is damaged.
    pub(super) fn advance(&mut self, item: &[u8]) -> Option<bool> {
        while let Some((part, times)) = self.left.last_mut() {
            let mut reader = Reader::copying(item.get(self.len..)?);
            let Some(inner) = part.walk(&mut reader) else {
                return reader.lacking().filter(|bytes| bytes.saturating_add(item.len() as u64) <= ITEM_BYTES_MAX).map(|_| false);
            };
            *times -= 1;
            self.len = item.len() - reader.remaining();
            self.left.pop_if(|(_, times)| *times == 0);
            match inner {
                (All(parts), 1) => self.left.extend(parts.iter().rev().map(|part| (*part, 1))),
                (_, 0) => {}
                (_, ..=ITEM_BYTES_MAX) => self.left.push(inner),
                _ => return None,
            }
        }
        Some(true)
    }
}

impl Part {
    /// The layout of the values of type `kind` in `version` of the format.
    pub(super) fn of_value(kind: u8, version: u16) -> Option<Self> {
        Some(match (kind, version) {
            // A string, or one that holds a zipmap, ziplist, intset or listpack.
            (0 | 9..=13 | 16 | 17 | 20, _) | (23, 12..VALKEY) => Text,
            // A list, a set, or the ziplists of a list.
            (1 | 2 | 14, _) => Counted(&[Text]),
            (3, _) => Counted(&[Text, TextScore]),
            (4, _) => PAIRS,
            (5, _) => Counted(&[Text, Fixed(8)]),
            (7, _) => MODULE,
            (18, _) => Counted(&[Length, Text]),
            // Streams; `stream` names their parts.
            (15, _) => All(&[PAIRS, Length, ID, Counted(&[Text, ID, PENDING, EARLY_CONSUMERS])]),
            (19, _) => All(&[ENTRIES, Counted(&[GROUP, EARLY_CONSUMERS])]),
            (21, _) => All(&[ENTRIES, Counted(&[GROUP, CONSUMERS])]),
            (26, 13..VALKEY) => All(&[ENTRIES, Counted(&[GROUP, CONSUMERS]), PRODUCERS]),
            (27, 14..VALKEY) => All(&[ENTRIES, Counted(&[GROUP, CONSUMERS, IDS]), PRODUCERS]),
            // Hashes whose fields expire.
            (22, VALKEY..) => Counted(&[Text, Text, Fixed(8)]),
            (22, 12..VALKEY) => Counted(&[Length, Text, Text]),
            (24, 12..VALKEY) => All(&[Fixed(8), Counted(&[Length, Text, Text])]),
            (25, 12..VALKEY) => All(&[Fixed(8), Text]),
            (28, 14..VALKEY) => ArrayHead,
            _ => return None,
        })
    }

    /// Reads its beginning. Returns what follows within it, and how often.
    fn walk(self, reader: &mut Reader) -> Option<(Self, u64)> {
        let end = (self, 0);
        Some(match self {
            Fixed(bytes) => reader.take(bytes.into()).map(|_| end)?,
            Length => reader.length().map(|_| end)?,
            Text => reader.skip_string().map(|()| end)?,
            All(_) => (self, 1),
            Counted(parts) => (All(parts), reader.length()?),
            // The highest lengths stand for NaN and the infinities.
            TextScore => reader.byte().map(|digits| (Fixed(digits), u64::from(digits < 253)))?,
            Annotated => match reader.length()? {
                0 => end,
                1 | 2 => (All(&[Length, Annotated]), 1),
                3 => (All(&[Fixed(4), Annotated]), 1),
                4 => (All(&[Fixed(8), Annotated]), 1),
                5 => (All(&[Text, Annotated]), 1),
                _ => return None,
            },
            // The count, and whether the position of ARINSERT follows.
            ArrayHead => match (reader.length()?, reader.length()?) {
                (count, 0) => (ArrayElement, count),
                (count, 1) => reader.length().map(|_| (ArrayElement, count))?,
                _ => return None,
            },
            // The index, and the type: a long string, an integer, a double or a short string.
            ArrayElement => match (reader.length()?, reader.length()?) {
                (_, 0 | 3) => (Text, 1),
                (_, 1 | 2) => (Fixed(8), 1),
                _ => return None,
            },
        })
    }
}

/// The number of a module's type, and its data.
pub(super) const MODULE: Part = All(&[Length, Annotated]);

const PAIRS: Part = Counted(&[Text, Text]);
const ID: Part = All(&[Length, Length]);
const IDS: Part = Counted(&[Fixed(16)]);
const ENTRIES: Part = All(&[PAIRS, Length, ID, ID, ID, Length]);
const PENDING: Part = Counted(&[Fixed(24), Length]);
const GROUP: Part = All(&[Text, ID, Length, PENDING]);
const EARLY_CONSUMERS: Part = Counted(&[Text, Fixed(8), IDS]);
const CONSUMERS: Part = Counted(&[Text, Fixed(16), IDS]);
const PRODUCERS: Part = All(&[Length, Length, Counted(&[Text, Counted(&[Text, ID])]), Length, Length]);

/// A backup has no room for a larger value.
const ITEM_BYTES_MAX: u64 = u32::MAX as u64;
