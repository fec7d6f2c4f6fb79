//! Finds the end of each frame on a connection: by the framing, or by a delimiter where the framing cannot be trusted.
//!
//! | the bytes before a delimiter | the sender gets |
//! |---|---|
//! | one frame | that frame |
//! | an error or a status with line breaks in it | the same with spaces in their place, as a server writes other errors |
//! | anything else | an error |

use std::ops::Range;
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use memchr::{memchr, memmem, memrchr};
use weft_metrics::Seldom;
use weft_redis::resp::{ReplyError, ReplyScanner, write_head};

use super::{Cut, Delimiter, WORD_BYTES};

/// A [`ReplyScanner`] that can be told that the next reply has a delimiter.
#[derive(Default)]
pub(in crate::upstream) struct Cutter {
    scanner: ReplyScanner,
    cut: Option<Cut>,
    /// The delimiter does not begin before this offset.
    searched: usize,
    /// Where the trailing elements of a [`Cut::DelimitedElements`] begin, once its last delimiter is found.
    trailing_start: Option<usize>,
}

/// A frame without its delimiters, and the pushes that came between it and its delimiter.
pub(in crate::upstream) type Mended = (Bytes, Vec<Bytes>);

impl Cutter {
    /// Whether a cut is set. Then the next frame that is no push must go through [`mend`](Self::mend).
    #[inline]
    pub(in crate::upstream) fn has_cut(&self) -> bool {
        self.cut.is_some()
    }

    /// The delimiters inside the next frame, if that may be split among its senders. A frame that is already such a part may not.
    pub(in crate::upstream) fn delimiters_for_split(&self) -> Option<&[(usize, Delimiter)]> {
        match &self.cut {
            None => Some(&[]),
            Some(Cut::Exec(delimiters)) => Some(delimiters),
            Some(_) => None,
        }
    }

    /// Sets the cut for the next frame that is no push.
    pub(in crate::upstream) fn expect(&mut self, cut: Option<Cut>) {
        if let Some(Cut::Elements(count) | Cut::DelimitedElements { trailing: count @ 1.., .. }) = &cut {
            self.scanner.expect_several(*count);
        }
        self.cut = cut;
    }

    /// As [`ReplyScanner::scan`]. The length includes delimiters.
    #[inline(always)]
    pub(in crate::upstream) fn scan(&mut self, buf: &[u8]) -> Result<Option<usize>, ReplyError> {
        if self.has_cut() { self.scan_delimited(buf) } else { self.scanner.scan(buf) }
    }

    /// As [`ReplyScanner::needed`].
    pub(in crate::upstream) fn needed(&self) -> usize {
        if matches!(self.cut, None | Some(Cut::Elements(_))) { self.scanner.needed() } else { 0 }
    }

    /// As [`ReplyScanner::skip`], for a large reply.
    pub(in crate::upstream) fn skip(&mut self, buf: &mut BytesMut) -> Result<bool, ReplyError> {
        let Some(delimiter) = self.last_delimiter() else {
            let is_over = self.scanner.skip(buf)?;
            self.cut.take_if(|cut| is_over && matches!(cut, Cut::Elements(_)));
            return Ok(is_over);
        };
        let end = self.trailing_start.take().or_else(|| self.search(delimiter, buf));
        buf.advance(end.unwrap_or(self.searched));
        self.searched = 0;
        if let Some(Cut::DelimitedElements { trailing: count @ 1.., .. }) = self.cut.take_if(|_| end.is_some()) {
            self.cut = Some(Cut::Elements(count));
            return self.skip(buf);
        }
        Ok(end.is_some())
    }

    /// Turns `frame`, which [`scan`](Self::scan) has found and which is no push, into what its sender gets. `None` if it has no sender.
    ///
    /// It works in place, because the frame may be large.
    pub(in crate::upstream) fn mend(&mut self, mut frame: BytesMut) -> Result<Option<Mended>, ReplyError> {
        let mut pushes = Vec::new();
        let len = match self.cut.take() {
            Some(Cut::Queued) => return Ok(None),
            Some(Cut::Reply(delimiter)) => {
                let end = delimiter.reply_in(&frame).ok_or(ReplyError::Incomplete)?.start;
                one_frame(&mut frame, 0..end, 0, &mut pushes)
            }
            Some(Cut::Exec(delimiters)) if has_elements(&frame) => one_array(&mut frame, &delimiters, &mut pushes)?,
            Some(Cut::DelimitedElements { delimiters, .. }) => {
                self.trailing_start = None;
                remove_delimiters(&mut frame, 0, 0, &delimiters, &mut pushes)?
            }
            Some(Cut::Exec(_) | Cut::Elements(_)) | None => frame.len(),
        };
        frame.truncate(len);
        Ok(Some((frame.freeze(), pushes)))
    }

    #[cold]
    fn scan_delimited(&mut self, buf: &[u8]) -> Result<Option<usize>, ReplyError> {
        let is_exec = matches!(self.cut, Some(Cut::Exec(_)));
        match self.last_delimiter() {
            Some(delimiter) if matches!(self.cut, Some(Cut::DelimitedElements { trailing: 1.., .. })) => {
                self.trailing_start = self.trailing_start.or_else(|| self.search(delimiter, buf));
                let Some(start) = self.trailing_start else { return Ok(None) };
                Ok(self.scanner.scan_several(&buf[start..])?.map(|len| start + len))
            }
            Some(_) if buf.len() < 2 => Ok(None),
            Some(delimiter) if buf[0] != b'>' && (!is_exec || has_elements(buf)) => Ok(self.search(delimiter, buf)),
            None if matches!(self.cut, Some(Cut::Elements(_))) => self.scanner.scan_several(buf),
            _ => self.scanner.scan(buf),
        }
    }

    fn last_delimiter(&self) -> Option<Delimiter> {
        match self.cut.as_ref()? {
            Cut::Queued | Cut::Elements(_) => None,
            Cut::Reply(delimiter) => Some(*delimiter),
            Cut::Exec(delimiters) | Cut::DelimitedElements { delimiters, .. } => delimiters.last().map(|(_, delimiter)| *delimiter),
        }
    }

    /// Where the reply to `delimiter` ends in `buf`. However `buf` grows, each byte is searched about once.
    fn search(&mut self, delimiter: Delimiter, buf: &[u8]) -> Option<usize> {
        let found = memmem::find(&buf[self.searched..], &delimiter.0).map(|at| self.searched + at);
        self.searched = found.unwrap_or(buf.len().saturating_sub(WORD_BYTES));
        let end = found? + memchr(b'\n', &buf[found?..])? + 1;
        self.searched = 0;
        Some(end)
    }
}

impl Delimiter {
    /// Where its reply is in `bytes`: an error that contains the word, or a string that is the word.
    fn reply_in(&self, bytes: &[u8]) -> Option<Range<usize>> {
        let line = |at: usize| memrchr(b'\n', &bytes[..at]).map_or(0, |end| end + 1);
        let at = memmem::find(bytes, &self.0)?;
        let start = if line(at) == at { line(at.checked_sub(1)?) } else { line(at) };
        Some(start..at + memchr(b'\n', &bytes[at..])? + 1)
    }
}

/// Whether `frame`, a reply to EXEC, is an array and not nil.
fn has_elements(frame: &[u8]) -> bool {
    matches!(frame, [b'*', b'0'..=b'9', ..])
}

/// Makes the reply to EXEC in `buf` an array of its sender's elements. Returns its length.
fn one_array(buf: &mut [u8], delimiters: &[(usize, Delimiter)], pushes: &mut Vec<Bytes>) -> Result<usize, ReplyError> {
    let sent = memchr(b'\n', buf).ok_or(ReplyError::Incomplete)? + 1;
    let head = head_without_delimiters(&buf[..sent], delimiters).ok_or(ReplyError::Length)?;
    buf[..head.len()].copy_from_slice(&head);
    remove_delimiters(buf, sent, head.len(), delimiters, pushes)
}

/// The first line that the sender of an EXEC expects, if the server's `head` counts its elements and the `delimiters`.
pub(in crate::upstream) fn head_without_delimiters(head: &[u8], delimiters: &[(usize, Delimiter)]) -> Option<Vec<u8>> {
    let Some((count, _)) = delimiters.last() else { return Some(head.to_vec()) };
    let head_of = |count| {
        let mut line = Vec::new();
        write_head(&mut line, b'*', count);
        line
    };
    (head == head_of(count + delimiters.len())).then(|| head_of(*count))
}

/// Moves the elements in `buf` from the offset `from` to the offset `to`, without their `delimiters`. Returns where they end.
fn remove_delimiters(
    buf: &mut [u8],
    mut from: usize,
    mut to: usize,
    delimiters: &[(usize, Delimiter)],
    pushes: &mut Vec<Bytes>,
) -> Result<usize, ReplyError> {
    let mut done = 0;
    let mut scanner = ReplyScanner::new();
    for (elements, delimiter) in delimiters {
        // Only the element right before a delimiter may be broken.
        let start = from;
        for _ in done + 1..*elements {
            from += scanner.scan(&buf[from..])?.ok_or(ReplyError::Incomplete)?;
        }
        buf.copy_within(start..from, to);
        to += from - start;
        let reply = delimiter.reply_in(&buf[from..]).ok_or(ReplyError::Incomplete)?;
        to += one_frame(buf, from..from + reply.start, to, pushes);
        (from, done) = (from + reply.end, *elements);
    }
    buf.copy_within(from.., to);
    Ok(to + buf.len() - from)
}

/// Writes the one frame that stands for `part` of `buf` at the offset `to`, which is not behind it. Returns its length. The reply to a delimiter
/// follows `part`, and may be overwritten.
fn one_frame(buf: &mut [u8], part: Range<usize>, to: usize, pushes: &mut Vec<Bytes>) -> usize {
    let bytes = &mut buf[part.clone()];
    let len = match whole(bytes) {
        Some((len, behind)) => {
            pushes.extend(behind);
            len
        }
        None => {
            if let Some(times) = COMPLAINTS.with(|complaints| complaints.due(Instant::now())) {
                tracing::warn!(times, "a shard's reply was not one frame; its client gets one, and other clients are not affected");
            }
            let [b'-' | b'+', text @ .., b'\r', b'\n'] = bytes else {
                buf[to..to + INVALID.len()].copy_from_slice(INVALID);
                return INVALID.len();
            };
            text.iter_mut().filter(|byte| matches!(byte, b'\r' | b'\n')).for_each(|byte| *byte = b' ');
            part.len()
        }
    };
    buf.copy_within(part.start..part.start + len, to);
    len
}

/// The length of the frame that `bytes` begin with, and the pushes behind it. `None` if they are anything else.
fn whole(bytes: &[u8]) -> Option<(usize, Vec<Bytes>)> {
    let mut scanner = ReplyScanner::new();
    let len = scanner.scan(bytes).ok()??;
    let (mut rest, mut pushes) = (&bytes[len..], Vec::new());
    while rest.starts_with(b">") {
        let push;
        (push, rest) = rest.split_at(scanner.scan(rest).ok()??);
        pushes.push(Bytes::copy_from_slice(push));
    }
    rest.is_empty().then_some((len, pushes))
}

thread_local! {
    static COMPLAINTS: Seldom = Seldom::default();
}

/// It takes the place of a reply and its delimiter, so it is no longer than a delimiter's word.
const INVALID: &[u8] = b"-ERR the shard's reply is malformed\r\n";

const _: () = assert!(INVALID.len() <= WORD_BYTES);
