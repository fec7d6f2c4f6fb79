//! Cuts the output of MONITOR into lines, as a server sends it or as people save it.

use crate::line::{self, Line};
use crate::unwrap;

/// The present line of an input that arrives in pieces.
pub struct Lines {
    bytes_max: usize,
    /// The present line, up to `bytes_max`.
    text: Vec<u8>,
    unwrapped: Vec<u8>,
    words: Vec<u8>,
    /// Whether a carriage return has ended the last line, so that a line feed ends no other.
    is_after_return: bool,
    finished_lines: u64,
}

impl Lines {
    /// Keeps the first `bytes_max` of each line.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, text: Vec::new(), unwrapped: Vec::new(), words: Vec::new(), is_after_return: false, finished_lines: 0 }
    }

    /// Takes the rest of the present line off `bytes`. Returns whether that line has ended.
    pub fn fill(&mut self, bytes: &mut &[u8]) -> bool {
        while let Some(end) = memchr::memchr2(b'\r', b'\n', bytes) {
            self.append(&bytes[..end]);
            let is_second_half = self.is_after_return && self.text.is_empty() && bytes[end] == b'\n';
            self.is_after_return = bytes[end] == b'\r';
            *bytes = &bytes[end + 1..];
            if !is_second_half {
                return true;
            }
        }
        self.append(std::mem::take(bytes));
        false
    }

    /// Reads the present line, or tells what it lacks. `None` for an empty line, or a remark of `redis-cli`.
    pub fn parse(&mut self) -> Result<Option<Line<'_>>, &'static str> {
        let number = self.number();
        let line = match line::parse(self.text.trim_ascii(), &mut self.words) {
            // `grep --color` puts its escape sequences inside the quotes, where they would pass for text.
            Ok(line) if memchr::memchr(b'\x1b', &self.text).is_none() => line,
            _ => {
                self.unwrapped = unwrap::line(&self.text);
                if unwrap::is_remark(&self.unwrapped) {
                    return Ok(None);
                }
                line::parse(&self.unwrapped, &mut self.words)?
            }
        };
        Ok(Some(Line { number, ..line }))
    }

    /// The number of the present line, from 1.
    pub fn number(&self) -> u64 {
        self.finished_lines + 1
    }

    /// Whether the present line has reached the limit, so that its rest is dropped.
    pub fn is_full(&self) -> bool {
        self.text.len() == self.bytes_max
    }

    /// Drops the present line, and begins the next one.
    pub fn advance(&mut self) {
        self.text.clear();
        self.finished_lines += 1;
    }

    fn append(&mut self, bytes: &[u8]) {
        let room = self.bytes_max - self.text.len();
        self.text.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }
}
