//! The lengths, numbers and strings that all encodings consist of. `None` means that the input is damaged.

use std::ops::Range;

use bytes::Bytes;

use super::formats::FOOTER_BYTES;
use super::lzf;

/// A position in a buffer. Strings that are stored verbatim are returned as slices of it.
pub(super) struct Reader<'a> {
    /// `None` if strings are copied instead.
    buffer: Option<&'a Bytes>,
    rest: &'a [u8],
    lacking: u64,
}

/// A string as it is stored.
enum Stored<'a> {
    Verbatim(&'a [u8]),
    Integer(i64),
    Compressed { input: &'a [u8], length: u64 },
}

impl<'a> Reader<'a> {
    pub(super) fn new(buffer: &'a Bytes, range: Range<usize>) -> Option<Self> {
        Some(Self { buffer: Some(buffer), ..Self::copying(buffer.get(range)?) })
    }

    pub(super) fn copying(rest: &'a [u8]) -> Self {
        Self { buffer: None, rest, lacking: 0 }
    }

    /// How many more bytes the last read needed, if it failed at the end of the input.
    pub(super) fn lacking(&self) -> Option<u64> {
        (self.lacking > 0).then_some(self.lacking)
    }

    /// Reads what is between the type and the footer.
    pub(super) fn of_value(dump: &'a Bytes) -> Option<Self> {
        Self::new(dump, 1..dump.len().checked_sub(FOOTER_BYTES)?)
    }

    pub(super) fn remaining(&self) -> usize {
        self.rest.len()
    }

    pub(super) fn take(&mut self, length: u64) -> Option<&'a [u8]> {
        self.lacking = length.saturating_sub(self.rest.len() as u64);
        self.rest.split_off(..usize::try_from(length).ok()?)
    }

    pub(super) fn slice(&mut self, length: u64) -> Option<Bytes> {
        self.take(length).map(|text| self.owned(text))
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N as u64)?.try_into().ok()
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        self.lacking = self.rest.is_empty().into();
        self.rest.split_off_first().copied()
    }

    /// A signed little-endian integer of `width` bytes.
    pub(super) fn integer(&mut self, width: u64) -> Option<i64> {
        let (highest, lower) = self.take(width)?.split_last()?;
        Some(lower.iter().rfold(i64::from(highest.cast_signed()), |number, &byte| number << 8 | i64::from(byte)))
    }

    /// A length, or another unsigned number that is stored like one.
    pub(super) fn length(&mut self) -> Option<u64> {
        match self.byte()? {
            first @ ..0x40 => Some(first.into()),
            first @ 0x40..0x80 => Some(u16::from_be_bytes([first & 0x3f, self.byte()?]).into()),
            0x80 => Some(u32::from_be_bytes(self.array()?).into()),
            0x81 => self.array().map(u64::from_be_bytes),
            _ => None,
        }
    }

    /// A count, and as many items. `item` must consume input, so that a false count ends with the payload.
    pub(super) fn counted<T, C: FromIterator<T>>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<C> {
        (0..self.length()?).map(|_| item(self)).collect()
    }

    pub(super) fn string(&mut self) -> Option<Bytes> {
        match self.stored()? {
            Stored::Verbatim(text) => Some(self.owned(text)),
            Stored::Integer(number) => Some(digits(number)),
            Stored::Compressed { input, length } => lzf::decompress(input, length.try_into().ok()?).map(Bytes::from),
        }
    }

    pub(super) fn skip_string(&mut self) -> Option<()> {
        self.stored().map(|_| ())
    }

    /// Skips a string, and returns its length without compression.
    pub(super) fn string_len(&mut self) -> Option<u64> {
        Some(match self.stored()? {
            Stored::Verbatim(text) => text.len() as u64,
            Stored::Integer(_) => 0,
            Stored::Compressed { length, .. } => length,
        })
    }

    fn owned(&self, text: &[u8]) -> Bytes {
        self.buffer.map_or_else(|| Bytes::copy_from_slice(text), |buffer| buffer.slice_ref(text))
    }

    fn stored(&mut self) -> Option<Stored<'a>> {
        if self.rest.first().is_none_or(|first| *first < 0xc0) {
            let length = self.length()?;
            return self.take(length).map(Stored::Verbatim);
        }
        match self.byte()? & 0x3f {
            power @ 0..=2 => self.integer(1 << power).map(Stored::Integer),
            3 => {
                let (compressed, length) = (self.length()?, self.length()?);
                Some(Stored::Compressed { input: self.take(compressed)?, length })
            }
            _ => None,
        }
    }
}

pub(super) fn digits(number: impl itoa::Integer) -> Bytes {
    Bytes::copy_from_slice(itoa::Buffer::new().format(number).as_bytes())
}
