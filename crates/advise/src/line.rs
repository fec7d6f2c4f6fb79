//! Reads one line of MONITOR: `1700000000.123456 [0 10.0.0.1:50000] "SET" "key" "a\x00b"`.

use std::ops::Range;
use std::time::Duration;

use smallvec::SmallVec;
use weft_redis::resp::Request;

/// One command that a server has run.
pub struct Line<'a> {
    /// Its place in the log, from 1.
    pub number: u64,
    /// By the server's clock.
    pub time: Duration,
    /// Whether the time has microseconds. Some tools show only milliseconds.
    pub(super) has_exact_time: bool,
    /// The client's database after the command.
    pub db: u32,
    /// An address, or [`SCRIPT_CLIENT`]. It is empty if the server shows none.
    pub client: &'a [u8],
    /// The command with its arguments.
    pub request: Request,
    /// Whether the text ended inside the last argument.
    pub is_cut: bool,
}

impl Line<'_> {
    /// Whether other clients may have the same address.
    pub(super) fn is_anonymous(&self) -> bool {
        self.client.is_empty() || self.client.starts_with(b"unix:") || self.client.ends_with(b":0")
    }

    pub(super) fn is_from_loopback(&self) -> bool {
        self.client.starts_with(b"127.") || self.client.starts_with(b"[::1]")
    }

    /// About when the server went on with its work. It takes the time first, and then escapes the arguments byte by byte.
    pub(super) fn end_time(&self) -> Duration {
        self.time + ESCAPE_TIME * self.request.bytes().len().min(READ_BYTES) as u32
    }

    pub(super) fn with_client(&self, client: &'static [u8]) -> Line<'static> {
        Line { client, request: self.request.clone(), ..*self }
    }
}

/// Reads `text`, or tells what it lacks. `words` is a buffer to use again.
pub(super) fn parse<'a>(text: &'a [u8], words: &mut Vec<u8>) -> Result<Line<'a>, &'static str> {
    let (time, rest) = split(text.strip_prefix(b"+").unwrap_or(text), b' ').ok_or(TIME)?;
    let (seconds, fraction) = split(time, b'.').ok_or(TIME)?;
    let time = parse_time(seconds, fraction).ok_or(TIME)?;
    let (origin, mut rest) = rest.split_at(memchr::memchr(b'"', rest).ok_or(COMMAND)?);
    let (db, client) = match origin.trim_ascii() {
        [b'[', origin @ .., b']'] => split(origin, b' ').ok_or(ORIGIN)?,
        // Before 2.6, Redis showed no client, and no database 0.
        [b'(', b'd', b'b', b' ', db @ .., b')'] => (db, &[][..]),
        [] if seconds.len() == UNIX_TIME_DIGITS => (&b"0"[..], &[][..]),
        _ => return Err(ORIGIN),
    };
    let db = number(db).ok_or(ORIGIN)?;

    words.clear();
    let mut ranges = SmallVec::<Range<usize>, 16>::new();
    let mut is_cut = false;
    while !rest.is_empty() {
        let start = words.len();
        let after = unquote(rest.strip_prefix(b"\"").ok_or(ARGUMENT)?, words)?;
        ranges.push(start..words.len());
        is_cut = after.is_none();
        rest = after.unwrap_or_default().trim_ascii_start();
    }
    let args: SmallVec<&[u8], 16> = ranges.into_iter().map(|range| &words[range]).collect();
    Ok(Line { number: 0, time, has_exact_time: fraction.len() >= MICROS_DIGITS, db, client, request: Request::new(&args), is_cut })
}

/// Appends the argument at the start of `text` to `out`. Returns what follows its closing quote, if it has one.
fn unquote<'a>(mut text: &'a [u8], out: &mut Vec<u8>) -> Result<Option<&'a [u8]>, &'static str> {
    let digit = |byte: u8| char::from(byte).to_digit(16).ok_or(ESCAPE);
    while let Some(at) = memchr::memchr2(b'"', b'\\', text) {
        out.extend_from_slice(&text[..at]);
        text = match &text[at..] {
            [b'"', rest @ ..] => return Ok(Some(rest)),
            [_, b'x', high, low, rest @ ..] => {
                out.push((digit(*high)? * 16 + digit(*low)?) as u8);
                rest
            }
            [] | [_] | [_, b'x', ..] => return Ok(None),
            [_, letter, rest @ ..] => {
                let index = br#"nrtab"\"#.iter().position(|known| known == letter).ok_or(ESCAPE)?;
                out.push(b"\n\r\t\x07\x08\"\\"[index]);
                rest
            }
        };
    }
    out.extend_from_slice(text);
    Ok(None)
}

fn parse_time(seconds: &[u8], fraction: &[u8]) -> Option<Duration> {
    let missing_digits = 9_usize.checked_sub(fraction.len())?;
    Some(Duration::new(number(seconds)?.into(), number(fraction)? * 10_u32.pow(missing_digits as u32)))
}

fn number(text: &[u8]) -> Option<u32> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn split(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = memchr::memchr(separator, text)?;
    Some((&text[..at], &text[at + 1..]))
}

/// The client of the commands that a script calls.
pub const SCRIPT_CLIENT: &[u8] = b"lua";

/// The time that a fast server takes to escape one byte.
const ESCAPE_TIME: Duration = Duration::from_nanos(20);
/// A server reads so much at once, so a longer request does not arrive together with the next.
const READ_BYTES: usize = 16 << 10;

const UNIX_TIME_DIGITS: usize = 10;
const MICROS_DIGITS: usize = 6;

const TIME: &str = "a time such as 1700000000.123456";
const ORIGIN: &str = "a database and a client such as [0 10.0.0.1:50000]";
const COMMAND: &str = "a command in double quotes";
const ARGUMENT: &str = "an argument in double quotes";
const ESCAPE: &str = r"an escape such as \n or \x00";
