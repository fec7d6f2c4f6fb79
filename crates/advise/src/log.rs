//! Cuts the output of MONITOR into lines, as a server sends it or as people save it.
//!
//! Only the first and the last line may be incomplete. Any other odd line is an error, because skipping it could hide the requests that
//! matter. No error repeats the line, which may hold a value.

use std::time::Duration;

use weft_shards::topology::Mode;

use crate::line;
use crate::report::{Report, ReportError};
use crate::source::Source;
use crate::traffic::Traffic;

/// What has been read of MONITOR's output.
#[derive(Default)]
pub struct Log {
    source: Source,
    traffic: Traffic,
    /// The present line, up to [`LINE_BYTES_MAX`].
    text: Vec<u8>,
    words: Vec<u8>,
    ended_lines: u64,
    /// Whether a carriage return has ended the last line, so that a line feed ends no other.
    is_after_return: bool,
    /// The error of an incomplete line, which counts if another one follows.
    cut: Option<LogError>,
}

/// A line that MONITOR has not written.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("line {line} is not as `redis-cli monitor` writes it: expected {expected}")]
pub struct LogError {
    line: u64,
    expected: &'static str,
}

impl Log {
    /// An empty log of `source`.
    pub fn of(source: Source) -> Self {
        Self { source, ..Self::default() }
    }

    /// Reads the next `bytes`, which may end anywhere.
    pub fn read(&mut self, mut bytes: &[u8]) -> Result<(), LogError> {
        while let Some(end) = memchr::memchr2(b'\r', b'\n', bytes) {
            self.append(&bytes[..end]);
            if !(self.is_after_return && self.text.is_empty() && bytes[end] == b'\n') {
                self.end_line()?;
            }
            self.is_after_return = bytes[end] == b'\r';
            bytes = &bytes[end + 1..];
        }
        self.append(bytes);
        Ok(())
    }

    /// The time of the latest request, by the server's clock.
    pub fn time(&self) -> Option<Duration> {
        self.traffic.time
    }

    /// Ends the log, and analyses it for so many `shards`. Without a number, the report proposes one.
    pub fn report(mut self, mode: Mode, shards: Option<u16>) -> Result<Report, ReportError> {
        self.end_line()?;
        Report::new(self.traffic, &self.source, mode, shards)
    }

    fn append(&mut self, bytes: &[u8]) {
        let room = LINE_BYTES_MAX - self.text.len();
        self.text.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }

    fn end_line(&mut self) -> Result<(), LogError> {
        self.ended_lines += 1;
        let result = self.take_line();
        self.text.clear();
        result
    }

    fn take_line(&mut self) -> Result<(), LogError> {
        let error = |expected| LogError { line: self.ended_lines, expected };
        if let Some((_, expected)) = OTHER_FORMATS.iter().find(|(magic, _)| self.text.starts_with(magic)) {
            return Err(error(expected));
        }
        let text = self.text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.text).trim_ascii();
        let text = text.strip_prefix(b"+").unwrap_or(text);
        let text = text.strip_suffix(b"^C").unwrap_or(text);
        if text.is_empty() || text == b"OK" || REMARKS.iter().any(|remark| text.starts_with(remark)) {
            return Ok(());
        }
        if let Some(cut) = self.cut {
            return Err(cut);
        }
        match line::parse(text, &mut self.words) {
            Ok(line) if line.is_cut && self.text.len() < LINE_BYTES_MAX => self.cut = Some(error("a closing quote")),
            Ok(line) => self.traffic.add(&line),
            Err(_) if self.ended_lines == 1 && text.ends_with(b"\"") => {}
            Err(expected) if line::is_head(text) => self.cut = Some(error(expected)),
            Err(expected) => return Err(error(expected)),
        }
        Ok(())
    }
}

/// The rest of a longer line is skipped. It is nearly always part of a value.
const LINE_BYTES_MAX: usize = 2 << 20;

/// What redis-cli and a terminal add.
const REMARKS: [&[u8]; 4] = [b"Warning: Using a password", b"Error: Server closed the connection", b"Error: Connection reset", b"^C"];

const OTHER_FORMATS: [(&[u8], &str); 3] =
    [(b"\x1f\x8b", "text, but found gzip; use `zcat FILE | weft advise --from -`"), (b"\xff\xfe", NOT_UTF_16), (b"\xfe\xff", NOT_UTF_16)];
const NOT_UTF_16: &str = "UTF-8, but found UTF-16; use `iconv -f UTF-16 -t UTF-8 FILE | weft advise --from -`";
