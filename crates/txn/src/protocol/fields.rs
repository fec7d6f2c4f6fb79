//! The small values of a script call, packed into one argument as msgpack.
//!
//! Each argument costs a server some 1,300 instructions, and Lua takes as many to read a number from it. A packed field costs a fifth.

use weft_redis::resp::FrameWriter;

use super::batch::{Position, array, string_head};
use super::{KeyLock, Participant, internal_keys};

/// Values that a script gets from one `cmsgpack.unpack`, in their order.
pub(crate) struct Fields(Vec<u8>);

impl Default for Fields {
    /// Reserves room for a usual prepare. One allocation costs less than appending a few fields to a `SmallVec`.
    fn default() -> Self {
        Self(Vec::with_capacity(256))
    }
}

impl Fields {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    /// Reserves room for so many names of a usual length.
    pub(super) fn for_names(count: usize) -> Self {
        Self(Vec::with_capacity(32 * count))
    }

    pub(crate) fn text(&mut self, text: &[u8]) -> &mut Self {
        string_head(text.len(), |head| self.0.extend_from_slice(head));
        self.put(text)
    }

    pub(crate) fn number(&mut self, number: u64) -> &mut Self {
        match u8::try_from(number) {
            Ok(small @ ..0x80) => self.put(&[small]),
            _ if number <= u16::MAX.into() => self.put(&[0xcd]).put(&number.to_be_bytes()[6..]),
            _ => self.put(&[0xcf]).put(&number.to_be_bytes()),
        }
    }

    pub(crate) fn flag(&mut self, flag: bool) -> &mut Self {
        self.put(&[0xc2 | u8::from(flag)])
    }

    pub(crate) fn nil(&mut self) -> &mut Self {
        self.put(&[0xc0])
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
        match u16::try_from(len) {
            Ok(short @ ..16) => self.put(&[0x90 | short as u8]),
            _ => self.put(&array(len)),
        }
    }

    /// The name of weft's key of `kind`, with the `rest` of its name.
    pub(crate) fn name(&mut self, at: &Participant, kind: &[u8], rest: &[u8]) -> &mut Self {
        let name = internal_keys::Name::new(at.slot(), kind, rest);
        string_head(name.len(), |head| self.0.extend_from_slice(head));
        name.append_to(&mut self.0);
        self
    }

    /// The name of the `lock` on one of weft's own names, which is of `kind` and has this `rest`.
    pub(super) fn lock_of_name(&mut self, at: &Participant, lock: &[u8], kind: &[u8], rest: &[u8]) -> &mut Self {
        let outer = internal_keys::Name::new(at.slot(), lock, b"");
        let inner = internal_keys::Name::new(at.slot(), kind, rest);
        string_head(outer.len() + inner.len(), |head| self.0.extend_from_slice(head));
        outer.append_to(&mut self.0);
        inner.append_to(&mut self.0);
        self
    }

    /// The common prefix of weft's names at a participant.
    pub(super) fn prefix(&mut self, at: &Participant) -> &mut Self {
        self.name(at, b"", b"")
    }

    /// The arguments of an MSET of `keys`, packed as one text, or false without keys. With them a script checks the right to write keys
    /// that it has not declared.
    pub(super) fn mset_args<'a>(&mut self, keys: impl IntoIterator<Item = &'a KeyLock>) -> &mut Self {
        let mut words = Self(Vec::new());
        for lock in keys {
            words.text(&lock.key).text(b"");
        }
        self.packed(&words)
    }

    /// The `positions` of commands as one text with four bytes for each number, or false.
    pub(super) fn positions(&mut self, positions: Option<&[Position]>) -> &mut Self {
        let Some(positions) = positions else { return self.flag(false) };
        string_head(2 * size_of::<u32>() * positions.len(), |head| self.0.extend_from_slice(head));
        for position in positions {
            self.put(&position.word_count.to_be_bytes());
            self.put(&position.offset.to_be_bytes());
        }
        self
    }

    /// Writes the fields as the next argument of `call`, and begins anew.
    pub(super) fn write(&mut self, call: &mut FrameWriter) -> &mut Self {
        call.arg(&self.0);
        self.clear()
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn clear(&mut self) -> &mut Self {
        self.0.clear();
        self
    }

    /// Adds `bytes` that are packed already.
    #[inline(always)]
    pub(super) fn put(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }
}

/// The most fields of one list that a script gets as separate values. Lua's stack holds 8,000. The scripts have the same number.
pub(super) const VALUES_MAX: usize = 4000;
