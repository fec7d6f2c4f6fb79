//! Reads listpacks: the sequences of strings and integers that hold small values, and the nodes of lists and streams.

use bytes::Bytes;

use super::reader::{Reader, digits};

/// The elements that have not been read yet.
pub(super) struct Listpack<'a>(Reader<'a>);

enum Element {
    String(Bytes),
    Integer(i64),
}

impl<'a> Listpack<'a> {
    pub(super) fn new(buffer: &'a Bytes) -> Option<Self> {
        let size = usize::try_from(u32::from_le_bytes(*buffer.first_chunk()?)).ok()?;
        if size != buffer.len() || buffer.last() != Some(&END) {
            return None;
        }
        Reader::new(buffer, HEADER_BYTES..size - 1).map(Self)
    }

    /// Reads items up to the end, because the count in the header stops at 65,535. `item` must consume an element.
    pub(super) fn items<T>(mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        std::iter::from_fn(|| (self.0.remaining() > 0).then(|| item(&mut self))).collect()
    }

    pub(super) fn string(&mut self) -> Option<Bytes> {
        match self.element()? {
            Element::String(text) => Some(text),
            Element::Integer(number) => Some(digits(number)),
        }
    }

    pub(super) fn integer(&mut self) -> Option<i64> {
        match self.element()? {
            Element::String(_) => None,
            Element::Integer(number) => Some(number),
        }
    }

    pub(super) fn unsigned(&mut self) -> Option<u64> {
        self.integer()?.try_into().ok()
    }

    pub(super) fn score(&mut self) -> Option<f64> {
        match self.element()? {
            Element::String(text) => str::from_utf8(&text).ok()?.parse().ok(),
            Element::Integer(number) => Some(number as f64),
        }
    }

    fn element(&mut self) -> Option<Element> {
        let (before, reader) = (self.0.remaining(), &mut self.0);
        let element = match reader.byte()? {
            first @ ..0x80 => Element::Integer(first.into()),
            first @ 0x80..0xc0 => Element::String(reader.slice((first & 0x3f).into())?),
            // The shifts extend the sign of 13 bits.
            first @ 0xc0..0xe0 => Element::Integer((i16::from_be_bytes([first, reader.byte()?]) << 3 >> 3).into()),
            first @ 0xe0..0xf0 => {
                let length = u16::from_be_bytes([first & 0x0f, reader.byte()?]);
                Element::String(reader.slice(length.into())?)
            }
            0xf0 => {
                let length = u32::from_le_bytes(reader.array()?);
                Element::String(reader.slice(length.into())?)
            }
            first @ 0xf1..=0xf3 => Element::Integer(reader.integer(u64::from(first & 3) + 1)?),
            0xf4 => Element::Integer(reader.integer(8)?),
            _ => return None,
        };
        self.skip_size(before - self.0.remaining())?;
        Some(element)
    }

    /// An element's size follows it, with seven bits in a byte. Sizes that just fill their bytes, such as 16,383, can have a leading zero.
    fn skip_size(&mut self, size: usize) -> Option<()> {
        let is_padded = self.0.byte()? == 0;
        self.0.take(u64::from(size.checked_ilog2()? / 7) + u64::from(is_padded)).map(|_| ())
    }
}

/// Four bytes of the size and two of the count.
const HEADER_BYTES: usize = 6;
const END: u8 = 0xff;
