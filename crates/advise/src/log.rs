//! Collects the lines of MONITOR for a report.
//!
//! A line that cannot be read is skipped, and the report says how many were. The input is refused only if they are the majority. No message
//! repeats a line, because it may hold a value.

use std::time::Duration;

use weft_redis::command;
use weft_routing::slot_map::Mode;

use crate::call::keys_of;
use crate::line::Line;
use crate::lines::Lines;
use crate::report::{Report, ReportError};
use crate::source::Source;
use crate::traffic::Traffic;

/// What has been read of MONITOR's output.
pub struct Log {
    /// Where the lines come from. The reader may add to it until it asks for the report.
    pub source: Source,
    traffic: Traffic,
    lines: Lines,
    read_lines: u64,
    /// The read lines that end inside a value.
    cut_lines: u64,
    skipped: Option<LogError>,
}

/// The lines that MONITOR has not written. They are an error if they are most of the input.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "line {first} is not as `redis-cli monitor` writes it: expected {expected}. Most lines cannot be read ({count}). Save a log with \
     `redis-cli monitor > FILE`, or keep only its lines with `grep '] \"' FILE | weft advise --from -`"
)]
pub struct LogError {
    count: u64,
    first: u64,
    expected: &'static str,
}

impl Default for Log {
    fn default() -> Self {
        Self::of(Source::default())
    }
}

impl Log {
    /// An empty log of `source`.
    pub fn of(source: Source) -> Self {
        Self { source, traffic: Traffic::default(), lines: Lines::new(LINE_BYTES_MAX), read_lines: 0, cut_lines: 0, skipped: None }
    }

    /// Reads the next `bytes`, which may end anywhere. Fails early if a long input has no line of MONITOR at all.
    pub fn read(&mut self, mut bytes: &[u8]) -> Result<(), LogError> {
        while self.lines.fill(&mut bytes) {
            self.end_line();
        }
        match self.skipped {
            Some(skipped) if self.read_lines == 0 && skipped.count > LEADING_SKIPS_MAX => Err(skipped),
            _ => Ok(()),
        }
    }

    /// The time of the latest request, by the server's clock.
    pub fn time(&self) -> Option<Duration> {
        self.traffic.time
    }

    /// Drops the incomplete last line, for a listener that stops in the middle of one.
    pub fn drop_partial_line(&mut self) {
        self.lines.advance();
    }

    /// Ends the log, and analyses it for so many `shards`. Without a number, the report proposes one.
    pub fn report(&mut self, mode: Mode, shards: Option<u16>) -> Result<Report, ReportError> {
        self.end_line();
        if let Some(skipped) = self.skipped
            && skipped.count > self.read_lines
        {
            return Err(skipped.into());
        }
        let mut report = Report::new(std::mem::take(&mut self.traffic), &self.source, mode, shards)?;
        match self.skipped {
            Some(LogError { count: 1, first, .. }) => {
                report.notes.push(format!("Skipped 1 line that is incomplete or not from MONITOR: line {first}."));
            }
            Some(LogError { count, first, .. }) => {
                report.notes.push(format!("Skipped {count} lines that are incomplete or not from MONITOR. The first is line {first}."));
            }
            None => {}
        }
        if self.cut_lines > 0 {
            report.notes.push(format!("{} of the lines ended inside a value, so any keys after that are missing.", self.cut_lines));
        }
        Ok(report)
    }

    fn end_line(&mut self) {
        if let Err(expected) = self.take_line() {
            self.skipped.get_or_insert(LogError { count: 0, first: self.lines.number(), expected }).count += 1;
        }
        self.lines.advance();
    }

    fn take_line(&mut self) -> Result<(), &'static str> {
        let is_full = self.lines.is_full();
        let Some(line) = self.lines.parse()? else { return Ok(()) };
        if line.is_cut && !is_full && !is_cut_after_keys(&line) {
            return Err("a closing quote");
        }
        self.cut_lines += u64::from(line.is_cut);
        self.read_lines += 1;
        self.traffic.add(line);
        Ok(())
    }
}

/// Whether the incomplete last argument of `line` follows its keys. Skipping such lines would hide the writes of a log that was shortened.
fn is_cut_after_keys(line: &Line<'_>) -> bool {
    let Ok(spec) = command::lookup(&line.request) else { return false };
    let last_key = keys_of(spec, &line.request).iter().map(|key| key.index as usize).max();
    last_key.is_some_and(|index| index + 1 < line.request.argc())
}

/// The rest of a longer line is skipped. It is nearly always part of a value.
const LINE_BYTES_MAX: usize = 2 << 20;

const LEADING_SKIPS_MAX: u64 = 100_000;
