//! Writes log lines to stderr, and a line that repeats only once in a while, with how often it came since.
//!
//! While a shard is down, each client's command may have the same to say. The first line says that something has changed. The others would only
//! hide what else happens, and fill the disk.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;
use weft_metrics::Seldom;
use weft_settings::config::LogFormat;

/// Where log lines go.
pub(super) struct Lines {
    format: LogFormat,
    hasher: RandomState,
    /// The lines that came lately: the hash of what each says without its time, and when to write it again.
    seen: Mutex<Vec<(u64, Seldom)>>,
}

impl Lines {
    pub(super) fn new(format: LogFormat) -> Self {
        Self { format, hasher: RandomState::new(), seen: Mutex::default() }
    }

    /// `line` as it is to be written at `now`, if it is.
    fn due(&self, line: &[u8], now: Instant) -> Option<Vec<u8>> {
        // The time comes first.
        let end_of_time = if self.format == LogFormat::Json { b',' } else { b' ' };
        let said = line.iter().position(|byte| *byte == end_of_time).map_or(line, |at| &line[at..]);
        let hash = self.hasher.hash_one(said);
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let index = seen.iter().position(|(known, _)| *known == hash).unwrap_or_else(|| {
            if seen.len() == SEEN_MAX {
                seen.remove(0);
            }
            seen.push((hash, Seldom::default()));
            seen.len() - 1
        });
        let repeated = seen[index].1.due(now)? - 1;
        drop(seen);
        let mut line = line.to_vec();
        if repeated > 0 {
            let (end, more) = match self.format {
                LogFormat::Text => (&b"\n"[..], format!(" repeated={repeated}\n")),
                LogFormat::Json => (&b"}\n"[..], format!(",\"repeated\":{repeated}}}\n")),
            };
            if line.ends_with(end) {
                line.truncate(line.len() - end.len());
                line.extend_from_slice(more.as_bytes());
            }
        }
        Some(line)
    }
}

/// Gets each line in one piece.
pub(super) struct Line<'a> {
    lines: &'a Lines,
    /// Whether it may repeat only once in a while.
    is_limited: bool,
}

impl Write for Line<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let due = if self.is_limited { self.lines.due(line, Instant::now()) } else { Some(line.to_vec()) };
        io::stderr().write_all(&due.unwrap_or_default())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Lines {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line { lines: self, is_limited: false }
    }

    /// Warnings and errors may repeat without an end. Those about the configuration answer an operator, each time.
    fn make_writer_for(&'a self, meta: &Metadata<'_>) -> Line<'a> {
        let is_answer = meta.target().starts_with("weft_settings::config");
        Line { lines: self, is_limited: *meta.level() <= Level::WARN && !is_answer }
    }
}

/// How many different lines are remembered.
const SEEN_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PAUSE: Duration = Duration::from_secs(10);

    #[test]
    fn a_line_that_repeats_is_written_once_in_a_while_with_its_number() {
        for (format, line, again) in [
            (LogFormat::Text, "1 WARN down\n", "9 WARN down repeated=2\n"),
            (LogFormat::Json, "{\"timestamp\":1,\"message\":\"down\"}\n", "{\"timestamp\":9,\"message\":\"down\",\"repeated\":2}\n"),
        ] {
            let (lines, start) = (Lines::new(format), Instant::now());
            let due = |time: char, after| lines.due(line.replacen('1', &time.to_string(), 1).as_bytes(), start + after);
            assert_eq!(due('1', Duration::ZERO).as_deref(), Some(line.as_bytes()));
            assert_eq!((due('2', Duration::ZERO), due('3', PAUSE / 2)), (None, None));
            assert!(lines.due(line.replace("down", "up").as_bytes(), start).is_some());
            assert_eq!(due('9', PAUSE).as_deref(), Some(again.as_bytes()));
        }
    }
}
