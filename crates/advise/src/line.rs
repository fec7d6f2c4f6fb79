//! Reads one line of MONITOR: `1700000000.123456 [0 10.0.0.1:50000] "SET" "key" "a\x00b"`.

use std::ops::Range;
use std::time::Duration;

use smallvec::SmallVec;
use weft_redis::resp::Request;

pub(super) struct Line<'a> {
    /// By the server's clock.
    pub(super) time: Duration,
    pub(super) db: u32,
    /// An address, or `lua`.
    pub(super) client: &'a [u8],
    pub(super) request: Request,
    /// Whether the text ended inside the last argument.
    pub(super) is_cut: bool,
}

/// Reads `text`, or tells what it lacks. `words` is a buffer to use again.
pub(super) fn parse<'a>(text: &'a [u8], words: &mut Vec<u8>) -> Result<Line<'a>, &'static str> {
    let (time, rest) = split(text, b' ').ok_or(TIME)?;
    let time = parse_time(time).ok_or(TIME)?;
    let (origin, mut rest) = rest.split_at(memchr::memchr(b'"', rest).ok_or(COMMAND)?);
    let origin = origin.trim_ascii().strip_prefix(b"[").and_then(|origin| origin.strip_suffix(b"]")).ok_or(ORIGIN)?;
    let (db, client) = split(origin, b' ').ok_or(ORIGIN)?;
    let db = number(db).ok_or(ORIGIN)?;

    words.clear();
    let mut ranges = SmallVec::<[Range<usize>; 16]>::new();
    let mut is_cut = false;
    while !rest.is_empty() {
        let start = words.len();
        let after = unquote(rest.strip_prefix(b"\"").ok_or(ARGUMENT)?, words)?;
        ranges.push(start..words.len());
        is_cut = after.is_none();
        rest = after.unwrap_or_default().trim_ascii_start();
    }
    let args: SmallVec<[&[u8]; 16]> = ranges.into_iter().map(|range| &words[range]).collect();
    Ok(Line { time, db, client, request: Request::new(&args), is_cut })
}

/// Whether `text` may be a line that ends before its command.
pub(super) fn is_head(text: &[u8]) -> bool {
    match split(text, b' ') {
        Some((time, origin)) => parse_time(time).is_some() && origin.starts_with(b"[") && !origin.contains(&b'"'),
        None => text.iter().all(|byte| byte.is_ascii_digit() || *byte == b'.'),
    }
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

fn parse_time(text: &[u8]) -> Option<Duration> {
    let (seconds, fraction) = split(text, b'.')?;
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

const TIME: &str = "a time such as 1700000000.123456";
const ORIGIN: &str = "a database and a client such as [0 10.0.0.1:50000]";
const COMMAND: &str = "a command in double quotes";
const ARGUMENT: &str = "an argument in double quotes";
const ESCAPE: &str = r"an escape such as \n or \x00";
