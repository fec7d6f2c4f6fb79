//! Reads an RDB snapshot as its bytes arrive, and gives each value as a DUMP.
//!
//! Values are not decoded, so those of modules and of Redis before 7.0 pass too. The time is linear however the input is cut, and memory
//! holds one value. The checksum is at the end: until then, items may be damaged.

use bytes::{Buf as _, Bytes, BytesMut};
use crc::{Digest, Table};

use super::Unreadable;
use super::extent::Part::{self, Annotated, Counted, Fixed, Length, Text};
use super::extent::{Extent, MODULE};
use super::formats::{FOOTER_BYTES, VALKEY};
use super::reader::Reader;
use super::writer::{CRC, with_footer};

/// A position in a snapshot.
pub struct Snapshot {
    /// `None` before the header.
    version: Option<u16>,
    checksum: Digest<'static, u64, Table<16>>,
    /// The item that has not arrived whole.
    partial: Option<Extent>,
    db: u32,
    /// What has been said about the next key.
    expiry: u64,
    metadata: Vec<u8>,
}

/// What a snapshot has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// A key, which may have expired.
    Key {
        /// Its database.
        db: u32,
        /// Its name.
        key: Bytes,
        /// In milliseconds since 1970; 0 for never.
        expiry: u64,
        /// What DUMP would have answered.
        dump: Bytes,
    },
    /// A library of functions.
    Library {
        /// The name in its first line.
        name: Bytes,
        /// What FUNCTION LOAD takes.
        text: Bytes,
    },
    /// A fact about the server.
    Aux {
        /// Such as `ctime` or `repl-stream-db`.
        name: Bytes,
        /// A number is in decimal.
        value: Bytes,
    },
    /// The name of a module's type that has data outside of keys. No command restores that data.
    ModuleAux(String),
    /// The end. The checksum is right, if the server has written one.
    End,
}

impl Default for Snapshot {
    fn default() -> Self {
        Self { version: None, checksum: CRC.digest(), partial: None, db: 0, expiry: 0, metadata: Vec::new() }
    }
}

impl Snapshot {
    /// Takes the next item off `input`. After `None`, append more and call again. What follows the snapshot stays in `input`.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Item>, Unreadable> {
        let version = match (self.version, input.get(..HEADER_BYTES)) {
            (Some(version), _) => version,
            (None, None) => return Ok(None),
            (None, Some(header)) => {
                let version = Self::version(header).ok_or(Unreadable("it is no RDB snapshot"))?;
                self.checksum.update(&input.split_to(HEADER_BYTES));
                *self.version.insert(version)
            }
        };
        while let Some(&first) = input.first() {
            let mut extent = self.partial.take().or_else(|| extent(first, version)).ok_or(UNKNOWN)?;
            if !extent.advance(input).ok_or(DAMAGED)? {
                self.partial = Some(extent);
                break;
            }
            let bytes = &input[..extent.len];
            self.checksum.update(if first == END { &[END] } else { bytes });
            let item = if first == END { Some(self.end(bytes)?) } else { self.interpret(bytes, version).ok_or(DAMAGED)? };
            input.advance(extent.len);
            if item.is_some() {
                return Ok(item);
            }
        }
        Ok(None)
    }

    /// The version of the format, if `start` is the beginning of a snapshot.
    pub fn version(start: &[u8]) -> Option<u16> {
        let header = str::from_utf8(start.get(..HEADER_BYTES)?).ok()?;
        header.strip_prefix("REDIS").or(header.strip_prefix("VALKEY"))?.parse().ok()
    }

    fn end(&self, bytes: &[u8]) -> Result<Item, Unreadable> {
        let stored = bytes.last_chunk().copied().map_or(0, u64::from_le_bytes);
        [0, self.checksum.clone().finalize()].contains(&stored).then_some(Item::End).ok_or(Unreadable("its checksum is wrong"))
    }

    /// What the whole item in `bytes` gives, if anything. The outer `None` is damage.
    fn interpret(&mut self, bytes: &[u8], version: u16) -> Option<Option<Item>> {
        let mut reader = Reader::copying(bytes);
        match reader.byte()? {
            SELECT => self.db = reader.length()?.try_into().ok()?,
            EXPIRY_SECONDS => self.expiry = (reader.integer(4)? * 1000).max(1).unsigned_abs(),
            EXPIRY => self.expiry = reader.integer(8)?.max(1).unsigned_abs(),
            KEY_METADATA if version < VALKEY => self.metadata = bytes.to_vec(),
            AUX => return Some(Some(Item::Aux { name: reader.string()?, value: reader.string()? })),
            MODULE_AUX => return Some(Some(Item::ModuleAux(type_name(reader.length()?)))),
            LIBRARY => return reader.string().and_then(|text| Some(Some(Item::Library { name: library_name(&text)?, text }))),
            RAM_LRU | SLOT | SLOT_IMPORT.. => {}
            kind => {
                let (key, value) = (reader.string()?, &bytes[bytes.len() - reader.remaining()..]);
                let (expiry, mut body) = (std::mem::take(&mut self.expiry), std::mem::take(&mut self.metadata));
                body.reserve_exact(1 + value.len() + FOOTER_BYTES);
                body.push(kind);
                body.extend_from_slice(value);
                // Old servers could save a collection without elements. New ones skip it when they load.
                let exists = kind == 0 || value != [0];
                return Some(exists.then(|| Item::Key { db: self.db, key, expiry, dump: with_footer(body, version) }));
            }
        }
        Some(None)
    }
}

/// The item that begins with the opcode or type `first`.
fn extent(first: u8, version: u16) -> Option<Extent> {
    Some(Extent::new(match (first, version) {
        (END, ..5) => &[],
        (END | EXPIRY, _) => &[Fixed(8)],
        (EXPIRY_SECONDS, _) => &[Fixed(4)],
        (FREQUENCY, _) => &[Fixed(1)],
        (SELECT | IDLE | RAM_LRU | SLOT, _) => &[Length],
        (SIZES, _) => &[Length, Length],
        (SLOT_SIZES, _) => &[Length, Length, Length],
        (AUX, _) => &[Text, Text],
        (MODULE_AUX, _) => &[MODULE],
        (LIBRARY, _) => &[Text],
        (KEY_METADATA, 13..VALKEY) => &[Counted(&[Fixed(4), Annotated])],
        (SLOT_IMPORT, VALKEY..) => &[Text, Counted(&[Length, Length])],
        (kind, _) => return Some(Extent::new(&[Text, Part::of_value(kind, version)?])),
    }))
}

fn library_name(text: &[u8]) -> Option<Bytes> {
    let line = String::from_utf8_lossy(text.split(|byte| *byte == b'\n').next()?).replace(['"', '\''], "");
    let (_, name) = line.split_whitespace().filter_map(|word| word.split_once('=')).find(|(key, _)| key.eq_ignore_ascii_case("name"))?;
    Some(name.to_owned().into())
}

/// The number of a module's type has nine characters of six bits, and then a version.
fn type_name(number: u64) -> String {
    let characters = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).map(|at| char::from(characters[((number >> (58 - 6 * at)) & 63) as usize])).collect()
}

const HEADER_BYTES: usize = 9;

/// Only the exports of Redis Enterprise have these two.
const RAM_LRU: u8 = 107;
const SLOT: u8 = 121;
/// Redis and Valkey each have their own use for this opcode.
const KEY_METADATA: u8 = 243;
const SLOT_IMPORT: u8 = 243;
const SLOT_SIZES: u8 = 244;
const LIBRARY: u8 = 245;
const MODULE_AUX: u8 = 247;
const IDLE: u8 = 248;
const FREQUENCY: u8 = 249;
const AUX: u8 = 250;
const SIZES: u8 = 251;
const EXPIRY: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const SELECT: u8 = 254;
const END: u8 = 255;

const DAMAGED: Unreadable = Unreadable("it is damaged, or has a value of over 4 GiB");
const UNKNOWN: Unreadable = Unreadable("it has a type that this version does not know, or is damaged");
