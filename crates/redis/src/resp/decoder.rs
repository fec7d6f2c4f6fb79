//! Hot path: cuts a client's bytes into requests. No allocation per command beyond the shared read buffer.
//!
//! The resulting requests are safe to forward. A request's bytes are passed on unchanged only if they are its one canonical encoding. Redis
//! itself is more tolerant: it takes any two bytes after an argument for its CRLF, and any byte after a CR for its LF. With every
//! tolerance, two parsers in a row may disagree about where the next command begins. So there are only three outcomes:
//!
//! - a canonical request, forwarded unchanged
//! - an inline command, encoded anew
//! - an error, with Redis's text where Redis has one, after which the connection is closed
//!
//! Counts and lengths need no new encoding, because Redis's own number grammar accepts only canonical numbers. Empty commands (`*0`, `*-1`,
//! an empty line) are dropped. Redis does not answer them, so forwarding one would shift all later replies.
//!
//! The decoder keeps its progress. A frame that arrives in small pieces is never read from its start again, so its cost is linear in its
//! length. An announced count or length allocates nothing.
//!
//! `make cost` counts the instructions that a request takes (`decode`). Range decoding by `redis-protocol` 6 and the same slicing of the
//! buffer take three times as many.

use std::mem;

use bytes::{Buf, BytesMut};
use memchr::memchr;

use super::request::{Args, FEW_ARGS};
use super::{Limits, ProtocolError, Request, inline, line};

/// Finds the requests in one client's read buffer.
///
/// After an error it must not be used again, nor must the connection whose bytes it read.
#[derive(Debug, Default)]
pub struct RequestDecoder {
    /// The arguments found so far of the frame at the start of the buffer.
    args: Args,
    /// How many arguments of that frame are still to come; 0 between two frames.
    missing: u32,
    /// Everything before this offset is parsed.
    position: usize,
    /// How far the frame was searched for the end of a line without finding it. Meaningless if it is before `position`.
    searched: usize,
    /// See [`needed`](Self::needed).
    needed: usize,
    /// The memory for `args`.
    args_bytes: usize,
}

impl RequestDecoder {
    /// A decoder for a new connection.
    pub fn new() -> Self {
        Self::default()
    }

    /// Takes the first request off `buf`, or returns `None` when it is not complete yet.
    ///
    /// The next call must find the same bytes at the start of `buf`, with more appended. Limits may change between calls and apply to the
    /// bytes read from then on.
    pub fn decode(&mut self, buf: &mut BytesMut, limits: &Limits) -> Result<Option<Request>, ProtocolError> {
        self.needed = 0;
        // Between two frames, nothing of the next is parsed yet.
        if self.position == 0
            && self.searched == 0
            && let Some((args, len)) = whole(buf, limits)
        {
            return request(buf, len, args).map(Some);
        }
        self.decode_in_steps(buf, limits)
    }

    #[inline(never)]
    fn decode_in_steps(&mut self, buf: &mut BytesMut, limits: &Limits) -> Result<Option<Request>, ProtocolError> {
        while self.missing == 0 {
            match buf.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some(count) = self.count(buf, limits)? else { return Ok(None) };
                    if count == 0 {
                        buf.advance(self.close_frame());
                    }
                    self.missing = count;
                }
                Some(_) => {
                    let Some(line) = self.inline(buf, limits)? else { return Ok(None) };
                    let args = inline::split(&line).ok_or(ProtocolError::UnbalancedQuotes)?;
                    if !args.is_empty() {
                        return if is_foreign(&args[0]) { Err(ProtocolError::CrossProtocol) } else { Ok(Some(Request::new(&args))) };
                    }
                }
            }
        }
        while self.missing > 0 {
            if !self.argument(buf, limits)? {
                // `args` doubles when it is full, which the next read may cause.
                self.args_bytes = 2 * self.args.len() * size_of::<(u32, u32)>();
                return Ok(None);
            }
        }
        let (len, args) = (self.close_frame(), mem::take(&mut self.args));
        request(buf, len, args).map(Some)
    }

    /// The least number of bytes that the frame in progress still needs, which a reader may reserve before it reads on. It is the rest of a
    /// long argument, or 0 when no frame has begun.
    pub fn needed(&self) -> usize {
        self.needed
    }

    /// The memory that the frame in progress takes beside the bytes that were read: those [`needed`](Self::needed), and the positions of
    /// its arguments.
    pub fn buffered(&self) -> usize {
        self.needed + self.args_bytes
    }

    /// Ends the frame that has been read and returns its length.
    fn close_frame(&mut self) -> usize {
        (self.searched, self.args_bytes) = (0, 0);
        mem::take(&mut self.position)
    }

    /// Reads the head of a frame at the start of `buf`. Returns the number of arguments, 0 for an empty command, or `None` when the head is
    /// not complete yet.
    fn count(&mut self, buf: &[u8], limits: &Limits) -> Result<Option<u32>, ProtocolError> {
        let Some(end) = self.line_end(buf, limits, ProtocolError::MultibulkLine)? else { return Ok(None) };
        let count = line::integer(&buf[1..end]).ok_or(ProtocolError::MultibulkLength)?;
        if count > i64::from(limits.multibulk_len_max) {
            return Err(limits.multibulk_error(count as u64));
        }
        if buf[end + 1] != b'\n' {
            return Err(ProtocolError::Crlf);
        }
        self.position = end + 2;
        Ok(Some(count.max(0) as u32))
    }

    /// Reads the argument at `position`, or returns `false` when it is not complete yet.
    fn argument(&mut self, buf: &[u8], limits: &Limits) -> Result<bool, ProtocolError> {
        let Some(head) = self.line_end(buf, limits, ProtocolError::BulkLine)? else { return Ok(false) };
        if buf[self.position] != b'$' {
            return Err(ProtocolError::ExpectedBulk(buf[self.position]));
        }
        let len = match line::integer(&buf[self.position + 1..head]) {
            Some(len) if len > i64::from(limits.bulk_bytes_max) => return Err(limits.bulk_error(len as u64)),
            Some(len @ 0..) => len as usize,
            _ => return Err(ProtocolError::BulkLength),
        };
        if buf[head + 1] != b'\n' {
            return Err(ProtocolError::Crlf);
        }
        let (start, end) = (head + 2, head + 2 + len);
        // Ranges are 32 bits wide, so the frame must end within 4 GiB.
        let Ok(next) = u32::try_from(end + 2) else { return Err(ProtocolError::RequestTooLong) };
        match buf.get(end..end + 2) {
            Some(b"\r\n") => {
                self.args.push((start as u32, next - 2));
                self.missing -= 1;
                self.position = end + 2;
                Ok(true)
            }
            Some(_) => Err(ProtocolError::Crlf),
            None => {
                self.needed = end + 2 - buf.len();
                Ok(false)
            }
        }
    }

    /// The position of the CR that ends the line at `position`, once the byte after it has arrived too.
    fn line_end(&mut self, buf: &[u8], limits: &Limits, unending: ProtocolError) -> Result<Option<usize>, ProtocolError> {
        let from = self.searched.max(self.position);
        match memchr(b'\r', &buf[from..]).map(|at| from + at) {
            Some(end) if end + 1 < buf.len() => return Ok(Some(end)),
            Some(end) => self.searched = end,
            None if buf.len() - self.position > limits.inline_bytes_max as usize => return Err(unending),
            None => self.searched = buf.len(),
        }
        self.needed = 1;
        Ok(None)
    }

    /// Takes the line at the start of `buf` off it. Returns it without its line end, which may be LF alone.
    #[cold]
    fn inline(&mut self, buf: &mut BytesMut, limits: &Limits) -> Result<Option<BytesMut>, ProtocolError> {
        if buf.starts_with(TLS_HANDSHAKE) {
            return Err(ProtocolError::Tls);
        }
        let end = memchr(b'\n', &buf[self.searched..]).map(|at| self.searched + at);
        let seen = end.unwrap_or(buf.len());
        if seen > limits.inline_bytes_max as usize {
            return Err(ProtocolError::InlineLine);
        }
        if memchr(0, &buf[self.searched..seen]).is_some() {
            return Err(ProtocolError::InlineZero);
        }
        let Some(end) = end else {
            self.searched = seen;
            self.needed = 1;
            return Ok(None);
        };
        self.searched = 0;
        let mut line = buf.split_to(end + 1);
        line.truncate(if line[..end].ends_with(b"\r") { end - 1 } else { end });
        Ok(Some(line))
    }
}

/// How every TLS handshake begins: the type of the record, and the protocol's major version.
const TLS_HANDSHAKE: &[u8] = b"\x16\x03";

/// Reads a frame that has arrived as a whole, as nearly all do. Returns the positions of its arguments, and its length. Any other frame
/// (incomplete, wrong, empty) goes to [`RequestDecoder`]'s slower path, which keeps its progress and finds the error.
fn whole(buf: &[u8], limits: &Limits) -> Option<(Args, usize)> {
    let (count, head) = line::length(buf.strip_prefix(b"*")?)?;
    if count == 0 || count > u64::from(limits.multibulk_len_max) {
        return None;
    }
    // Ranges are 32 bits wide.
    let (size, mut rest) = (u32::try_from(buf.len()).ok()?, buf.get(1 + head..)?);
    let mut few = [(0, 0); FEW_ARGS];
    let args = match few.get_mut(..count as usize) {
        Some(ranges) => {
            for range in ranges {
                *range = next_range(&mut rest, size, limits)?;
            }
            Args::inline_with_length(few, count as usize)
        }
        None => {
            let mut many = Vec::with_capacity(4 * FEW_ARGS);
            for _ in 0..count {
                many.push(next_range(&mut rest, size, limits)?);
            }
            Args::from_vec(many)
        }
    };
    Some((args, buf.len() - rest.len()))
}

/// Takes an argument off `rest`, which is the end of a buffer of this `size`. Returns its position in that buffer.
#[inline(always)]
fn next_range(rest: &mut &[u8], size: u32, limits: &Limits) -> Option<(u32, u32)> {
    let line = rest.strip_prefix(b"$")?;
    let (len, head) = line::length(line).filter(|(len, _)| *len <= u64::from(limits.bulk_bytes_max))?;
    *rest = line.get(head..)?.get(len as usize..)?.strip_prefix(b"\r\n")?;
    let end = size - rest.len() as u32 - 2;
    Some((end - len as u32, end))
}

/// The frame of `len` bytes at the start of `buf`, which holds `args`.
#[inline(always)]
fn request(buf: &mut BytesMut, len: usize, args: Args) -> Result<Request, ProtocolError> {
    // Usually the frame is the whole buffer.
    let frame = if len == buf.len() { mem::take(buf) } else { buf.split_to(len) };
    let request = Request::from_parts(frame.freeze(), args);
    if is_foreign(request.arg(0)) { Err(ProtocolError::CrossProtocol) } else { Ok(request) }
}

/// Whether a browser sends this to a port that it takes for a web server.
#[inline]
fn is_foreign(name: &[u8]) -> bool {
    match name.len() {
        4 => name.eq_ignore_ascii_case(b"POST"),
        5 => name.eq_ignore_ascii_case(b"Host:"),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
