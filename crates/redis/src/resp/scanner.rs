//! Hot path: finds where a shard's replies end. No allocation, no copy, no tree.
//!
//! For most replies a proxy needs only the length, so that it can hand the bytes to the client that waits for them. The scanner finds just
//! that, in either version of RESP. The few replies that weft reads itself go through [`Value`](super::Value) and
//! [`elements`](super::elements).
//!
//! The scanner is strict, because the bytes of a shard decide which client gets which reply. Bytes that are not RESP are an error, and the
//! connection is closed, never resynchronised. The scanner is resumable, so a large reply costs linear time however it is cut up. Its
//! memory is bounded. Nesting is kept in a stack of counters with a limit, and a count, however large, is just a number in it.
//!
//! `make cost` counts the instructions that a reply takes (`scan`). Range decoding by `redis-protocol` 6 takes three times as many in
//! RESP2, and more in RESP3.

use memchr::memchr2;

use super::{ReplyError, line};

/// How deeply aggregates may be nested: more than a script can return from a table that contains itself.
pub const NESTING_MAX: usize = 8192;

/// Finds the end of one reply after the other on one upstream connection.
///
/// After an error it must not be used again, nor must the connection whose bytes it read.
#[derive(Debug, Default)]
pub struct ReplyScanner {
    /// Everything before this offset is parsed.
    position: usize,
    /// How far a line that begins at `position` was searched for its end without finding it.
    searched: usize,
    /// See [`needed`](Self::needed).
    needed: usize,
    /// How many elements each open aggregate still lacks. It grows to the depth of the connection's deepest reply and keeps that size.
    missing: Vec<u64>,
    /// How many bytes of a string are still to be passed over; see `skip`.
    passing: usize,
}

impl ReplyScanner {
    /// A scanner for a new connection.
    pub fn new() -> Self {
        Self::default()
    }

    /// The length of the first reply in `buf`, or `None` when it is not complete yet.
    ///
    /// After `None` the next call must find the same bytes at the start of `buf`, with more appended. After a length the next call begins
    /// with a new reply at the start of `buf`.
    #[inline]
    pub fn scan(&mut self, buf: &[u8]) -> Result<Option<usize>, ReplyError> {
        if self.position == 0
            && let Some(len) = plain(buf)
        {
            self.searched = 0;
            return Ok(Some(len));
        }
        self.walk(buf)
    }

    /// Takes the next `count` replies, at least one, for a single one. [`scan_several`](Self::scan_several) finds its end.
    pub fn expect_several(&mut self, count: usize) {
        self.missing.push(count as u64);
    }

    /// Like [`scan`](Self::scan), after [`expect_several`](Self::expect_several).
    pub fn scan_several(&mut self, buf: &[u8]) -> Result<Option<usize>, ReplyError> {
        self.walk(buf)
    }

    /// The least number of bytes that the reply in progress still needs, which a reader may reserve before it reads on. It is the rest of a
    /// long string, or 0 when no reply has begun.
    pub fn needed(&self) -> usize {
        self.needed
    }

    #[inline(never)]
    fn walk(&mut self, buf: &[u8]) -> Result<Option<usize>, ReplyError> {
        loop {
            let frame = &buf[self.position..];
            let head = match plain(frame) {
                Some(end) => Head::Text { start: 0, end },
                None => head(frame, self.searched)?,
            };
            match head {
                Head::More { needed, searched } => {
                    self.searched = searched;
                    self.needed = if buf.is_empty() { 0 } else { needed };
                    return Ok(None);
                }
                Head::Elements { count: 1.., .. } if self.missing.len() == NESTING_MAX => return Err(ReplyError::TooDeep),
                Head::Elements { start, count: count @ 1.. } => {
                    self.position += start;
                    self.missing.push(count);
                }
                Head::Elements { start: end, .. } | Head::Text { end, .. } | Head::Null { end } => {
                    self.position += end;
                    self.close();
                    if self.missing.is_empty() {
                        self.needed = 0;
                        self.searched = 0;
                        return Ok(Some(std::mem::take(&mut self.position)));
                    }
                }
            }
            self.searched = 0;
        }
    }

    /// Counts a complete element, and with it all aggregates that it completes.
    fn close(&mut self) {
        while let Some(missing) = self.missing.last_mut() {
            *missing -= 1;
            if *missing > 0 {
                return;
            }
            self.missing.pop();
        }
    }
}

/// The start of a frame. Offsets count from the frame's start.
pub(super) enum Head {
    /// Too few bytes to tell, or an incomplete string.
    More {
        /// The least number of missing bytes.
        needed: usize,
        /// How far the line was searched for its end.
        searched: usize,
    },
    /// A complete string, line or scalar: its text begins at `start` and ends two bytes before `end`.
    Text { start: usize, end: usize },
    /// A null, in one of its three forms.
    Null { end: usize },
    /// An aggregate whose `count` elements begin at `start`. An attribute is an aggregate too. It consists of its keys, its values and the
    /// reply that it belongs to, so all of them together count as one element.
    Elements { start: usize, count: u64 },
}

/// Reads the head of `frame`. `searched` comes from the last [`Head::More`] for the same frame, or is 0.
#[inline(always)]
pub(super) fn head(frame: &[u8], searched: usize) -> Result<Head, ReplyError> {
    let Some(&kind) = frame.first() else { return Ok(Head::More { needed: 1, searched: 0 }) };
    match kind {
        b'$' | b'!' | b'=' => string(frame, kind),
        b'*' | b'~' | b'>' | b'%' | b'|' => aggregate(frame, kind),
        b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => text_line(frame, kind, searched),
        other => Err(ReplyError::UnknownType(other)),
    }
}

/// The length of the complete frame at the start of `bytes` if it is of one of the most frequent kinds: a bulk string or its null, `OK`,
/// `QUEUED`, an integer. `None` means any other frame, complete or not.
#[inline(always)]
fn plain(bytes: &[u8]) -> Option<usize> {
    match bytes {
        [b'$', rest @ ..] => {
            let Some((len, head)) = line::length(rest) else { return rest.starts_with(b"-1\r\n").then_some(5) };
            let end = 1 + head + len as usize;
            (bytes.get(end..end + 2)? == b"\r\n").then_some(end + 2)
        }
        [b':', b'-', rest @ ..] => line::length(rest).filter(|(value, _)| *value > 0).map(|(_, len)| 2 + len),
        [b':', rest @ ..] => Some(1 + line::length(rest)?.1),
        [b'+', b'O', b'K', b'\r', b'\n', ..] => Some(5),
        [b'+', b'Q', b'U', b'E', b'U', b'E', b'D', b'\r', b'\n', ..] => Some(9),
        _ => None,
    }
}

fn string(frame: &[u8], kind: u8) -> Result<Head, ReplyError> {
    let (len, start) = match size(frame)? {
        Size::More => return Ok(Head::More { needed: 1, searched: 0 }),
        Size::Null { end } if kind == b'$' => return Ok(Head::Null { end }),
        Size::Null { .. } => return Err(ReplyError::Length),
        Size::Of { value, end } => (value as usize, end),
    };
    let end = start + len;
    match frame.get(end..end + 2) {
        None => Ok(Head::More { needed: end + 2 - frame.len(), searched: 0 }),
        // A verbatim string begins with three letters and a colon.
        Some(b"\r\n") if kind == b'=' && (len < 4 || frame[start + 3] != b':') => Err(ReplyError::Length),
        Some(b"\r\n") => Ok(Head::Text { start, end: end + 2 }),
        Some(_) => Err(ReplyError::Crlf),
    }
}

#[inline(always)]
fn aggregate(frame: &[u8], kind: u8) -> Result<Head, ReplyError> {
    let (count, start) = match size(frame)? {
        Size::More => return Ok(Head::More { needed: 1, searched: 0 }),
        Size::Null { end } if kind == b'*' => return Ok(Head::Null { end }),
        Size::Null { .. } => return Err(ReplyError::Length),
        Size::Of { value, end } => (value, end),
    };
    let count = match kind {
        b'%' => count * 2,
        b'|' => count * 2 + 1,
        _ => count,
    };
    Ok(Head::Elements { start, count })
}

/// The number after the type of a frame.
enum Size {
    More,
    Null { end: usize },
    Of { value: u64, end: usize },
}

#[inline(always)]
fn size(frame: &[u8]) -> Result<Size, ReplyError> {
    let rest = &frame[1..];
    match line::length(rest) {
        Some((value, len)) if value <= u64::from(u32::MAX) => Ok(Size::Of { value, end: 1 + len }),
        Some(_) => Err(ReplyError::Length),
        None if rest.starts_with(b"-1\r\n") => Ok(Size::Null { end: 5 }),
        None if could_become_length(rest) => Ok(Size::More),
        None => Err(ReplyError::Length),
    }
}

/// Whether `rest` is the beginning of a number or of `-1`, with its CRLF cut off at some point.
fn could_become_length(rest: &[u8]) -> bool {
    let digits = rest.strip_suffix(b"\r").unwrap_or(rest);
    let complete = digits.len() < rest.len();
    match digits {
        [] => !complete,
        [b'-'] => !complete,
        b"-1" | b"0" => true,
        [b'1'..=b'9', more @ ..] => digits.len() <= line::DIGITS_MAX && more.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

fn text_line(frame: &[u8], kind: u8, searched: usize) -> Result<Head, ReplyError> {
    let from = searched.max(1);
    let Some(end) = frame.get(from..).and_then(|rest| memchr2(b'\r', b'\n', rest)).map(|at| from + at) else {
        return Ok(Head::More { needed: 1, searched: frame.len() });
    };
    match (frame[end], frame.get(end + 1)) {
        (b'\r', None) => return Ok(Head::More { needed: 1, searched: end }),
        (b'\r', Some(b'\n')) => {}
        // Redis replaces line breaks within lines. Another parser could take a stray one for the end of the line.
        _ => return Err(ReplyError::Crlf),
    }
    let text = &frame[1..end];
    match kind {
        b'_' if text.is_empty() => Ok(Head::Null { end: end + 2 }),
        _ if is_valid(kind, text) => Ok(Head::Text { start: 1, end: end + 2 }),
        _ => Err(ReplyError::Scalar),
    }
}

fn is_valid(kind: u8, text: &[u8]) -> bool {
    match kind {
        b'+' | b'-' => true,
        b':' => line::integer(text).is_some(),
        b'#' => matches!(text, b"t" | b"f"),
        // A script can return any line as a big number. That must not close a connection which other clients share.
        b'(' => true,
        b',' => double(text).is_some(),
        _ => false,
    }
}

/// A double as Redis and Valkey print it, `inf`, `nan` and exponents included.
pub(super) fn double(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

mod skip;
#[cfg(test)]
mod tests;
