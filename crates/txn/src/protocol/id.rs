//! The name of one attempt at a transaction.
//!
//! A retry after an abort is a new attempt with a new name, so every action under one name happens once. The name contains the attempt's
//! start, because evidence has an age: records and tombstones are deleted some day, and everything that depends on them must end before.

use std::fmt;
use std::str::FromStr;

use super::Malformed;

/// One attempt of one proxy. Its text form is four lower-case hexadecimal numbers: `proxy-incarnation-sequence-start`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TxnId {
    /// A random number that identifies the proxy.
    pub proxy: u64,
    /// Identifies the run of the proxy, and its worker.
    pub incarnation: u32,
    /// The number of the attempt in that run.
    pub sequence: u64,
    /// When it started, in milliseconds since 1970 by the proxy's clock.
    pub start_ms: u64,
}

/// Three numbers of sixteen digits, one of eight, and a separator after each.
const TEXT_BYTES_MAX: usize = 3 * 16 + 8 + 4;

/// The text form of a [`TxnId`].
#[derive(Clone, Copy, Debug)]
pub struct TxnName {
    text: [u8; TEXT_BYTES_MAX],
    start: usize,
}

impl TxnName {
    /// The text.
    pub fn as_bytes(&self) -> &[u8] {
        &self.text[self.start..TEXT_BYTES_MAX - 1]
    }
}

impl TxnId {
    /// Its text form, without an allocation: it is part of every step's keys and arguments.
    pub fn name(&self) -> TxnName {
        // Written by hand, from the end: the formatting machinery takes many times as long.
        let mut text = [b'-'; TEXT_BYTES_MAX];
        let mut start = text.len();
        for number in [self.start_ms, self.sequence, self.incarnation.into(), self.proxy] {
            // The hyphen after the last number is not part of the text.
            start -= 1;
            text[start] = b'-';
            let digits = (number | 1).bit_width().div_ceil(4) as usize;
            // Leading zeros are overwritten by the next number.
            text[start - 16..start - 8].copy_from_slice(&hexadecimal((number >> 32) as u32));
            text[start - 8..start].copy_from_slice(&hexadecimal(number as u32));
            start -= digits;
        }
        TxnName { text, start }
    }
}

/// `number` in eight digits, which are computed together, each in its own byte.
fn hexadecimal(number: u32) -> [u8; 8] {
    let every = |byte: u8| u64::from_ne_bytes([byte; 8]);
    let mut digits = u64::from(number);
    digits = (digits | digits << 16) & 0x0000_ffff_0000_ffff;
    digits = (digits | digits << 8) & 0x00ff_00ff_00ff_00ff;
    digits = (digits | digits << 4) & every(0x0f);
    let letters = (digits + every(6)) >> 4 & every(1);
    (digits + every(b'0') + letters * u64::from(b'a' - b'9' - 1)).to_be_bytes()
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::str::from_utf8(self.name().as_bytes()).unwrap_or_default())
    }
}

impl FromStr for TxnId {
    type Err = Malformed;

    /// Reads the text form; only what [`Display`](fmt::Display) writes is accepted, so that equal names are equal texts.
    fn from_str(text: &str) -> Result<Self, Malformed> {
        let mut fields = text.split('-').map(|field| u64::from_str_radix(field, 16).map_err(|_| Malformed));
        let mut next = || fields.next().unwrap_or(Err(Malformed));
        let (proxy, incarnation, sequence, start_ms) = (next()?, next()?, next()?, next()?);
        let id = Self { proxy, incarnation: incarnation.try_into().map_err(|_| Malformed)?, sequence, start_ms };
        if id.name().as_bytes() == text.as_bytes() { Ok(id) } else { Err(Malformed) }
    }
}

/// Generates names. Each worker of a proxy has its own generator, with an incarnation of its own.
#[derive(Debug)]
pub struct TxnIds {
    proxy: u64,
    incarnation: u32,
    sequence: u64,
}

impl TxnIds {
    /// Generates names for the proxy `proxy` in its run `incarnation`.
    pub fn new(proxy: u64, incarnation: u32) -> Self {
        Self { proxy, incarnation, sequence: 0 }
    }

    /// The name of an attempt that starts now.
    pub fn next(&mut self, now_ms: u64) -> TxnId {
        self.sequence += 1;
        TxnId { proxy: self.proxy, incarnation: self.incarnation, sequence: self.sequence, start_ms: now_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_survives_its_text_form() {
        let mut ids = TxnIds::new(u64::MAX, 3);
        let (first, second) = (ids.next(1_700_000_000_000), ids.next(1_700_000_000_000));
        assert_ne!(first, second);
        assert_eq!(first.to_string().parse(), Ok(first));
        assert_eq!(first.to_string(), "ffffffffffffffff-3-1-18bcfe56800");
        let longest = TxnId { proxy: u64::MAX, incarnation: u32::MAX, sequence: u64::MAX, start_ms: u64::MAX };
        assert_eq!(longest.to_string(), "ffffffffffffffff-ffffffff-ffffffffffffffff-ffffffffffffffff");
        assert_eq!(TxnId { proxy: 0, incarnation: 0, sequence: 0, start_ms: 0 }.to_string(), "0-0-0-0");
        let digits = TxnId { proxy: 0x0123_4567_89ab_cdef, incarnation: 16, sequence: 15, start_ms: 0x1_0000_0000 };
        assert_eq!(digits.to_string(), "123456789abcdef-10-f-100000000");
    }

    #[test]
    fn any_other_text_is_no_name() {
        for text in ["", "1-2-3", "1-2-3-4-5", "1-2-3-", "01-2-3-4", "+1-2-3-4", "A-2-3-4", "1-100000000-3-4", " 1-2-3-4"] {
            assert_eq!(text.parse::<TxnId>(), Err(Malformed), "{text:?}");
        }
    }
}
