//! The small values of a script call, packed into one argument as msgpack.
//!
//! Each argument costs a server some 1,300 instructions, and Lua takes as many to read a number from it. A packed field costs a fifth.

use smallvec::SmallVec;

use super::batch::{array, string_head};
use super::{KeyLock, Participant, internal_keys};

/// Values that a script gets from one `cmsgpack.unpack`, in their order.
#[derive(Default)]
pub(crate) struct Fields(SmallVec<[u8; 256]>);

impl Fields {
    pub(crate) fn text(&mut self, text: &[u8]) -> &mut Self {
        self.joined(&[text])
    }

    pub(super) fn number(&mut self, number: u64) -> &mut Self {
        match u8::try_from(number) {
            Ok(small @ ..0x80) => self.put(&[small]),
            _ => self.put(&[0xcf]).put(&number.to_be_bytes()),
        }
    }

    pub(crate) fn flag(&mut self, flag: bool) -> &mut Self {
        self.put(&[0xc2 | u8::from(flag)])
    }

    /// Begins a table of the next `len` pairs of a name and a value; at most 15.
    pub(super) fn table(&mut self, len: u8) -> &mut Self {
        self.put(&[0x80 | len])
    }

    /// Adds `fields` as one text, or false if there are none.
    pub(crate) fn packed(&mut self, fields: &Self) -> &mut Self {
        if fields.0.is_empty() { self.flag(false) } else { self.text(fields.bytes()) }
    }

    /// Begins a list of the next `len` fields.
    pub(crate) fn list(&mut self, len: usize) -> &mut Self {
        self.put(&array(len))
    }

    /// The name of weft's key of `kind`, with the `rest` of its name.
    pub(super) fn name(&mut self, at: &Participant, kind: &[u8], rest: &[u8]) -> &mut Self {
        let [open, tag, close] = internal_keys::tag(at);
        self.joined(&[internal_keys::PREFIX, open, tag, close, kind, rest])
    }

    /// The prefix of weft's names, and how many of `keys` are exclusive.
    pub(super) fn participant(&mut self, at: &Participant, keys: &[KeyLock]) -> &mut Self {
        self.name(at, b"", b"").number(keys.iter().filter(|lock| lock.is_exclusive()).count() as u64)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    fn joined(&mut self, parts: &[&[u8]]) -> &mut Self {
        string_head(parts.iter().map(|part| part.len()).sum(), |head| _ = self.put(head));
        parts.iter().fold(self, |fields, part| fields.put(part))
    }

    fn put(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }
}
