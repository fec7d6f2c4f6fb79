//! Delimiters: marks in the stream of replies that no client can forge.
//!
//! An error or a status ends at its first line break. A server that repeats a client's text in one sends what looks like several replies, or
//! like the head of a long one. Counting frames then gives each later client the reply of another. So each request whose reply [may have such
//! a line](weft_redis::command::CommandSpec::may_break_lines) is followed by a request whose reply contains a random word. All bytes before that
//! reply answer the first request, whatever they look like. The [`Cutter`] makes one frame of them, and removes the delimiter.
//!
//! | the request stands | its delimiter | because |
//! |---|---|---|
//! | alone | an unknown command | a server that is busy, loads its data or denies PING still repeats the word |
//! | in a MULTI | `ECHO word`, and another one before EXEC | an unknown command would abort the transaction |
//! | the same, where ECHO is forbidden | `PING word` | only a server that cannot save refuses it (`MISCONF`) |
//!
//! Each delimiter has a new word, and MONITOR shows it only after the request before it has run. Senders do not see delimiters.

mod cutter;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

use foldhash::HashSet;
use weft_redis::command;
use weft_redis::resp::{EXEC, Frame, MULTI, write_head};

pub(super) use self::cutter::{Cutter, head_without_delimiters};

/// A word that cannot be guessed.
#[derive(Clone, Copy)]
pub(super) struct Delimiter([u8; WORD_BYTES]);

/// How to find a frame whose end the count of frames does not tell.
pub(super) enum Cut {
    /// The frame answers a delimiter that was queued in a MULTI. It is dropped, and the sender's frame follows.
    Queued,
    /// The frame is all that comes before the reply to this delimiter.
    Reply(Delimiter),
    /// The frame answers EXEC. If it is an array, each delimiter follows so many of the sender's elements, and the last one ends the array.
    Exec(Vec<(usize, Delimiter)>),
    /// The frame consists of so many elements of an array that was split among its senders.
    Elements(usize),
    /// The same with delimiters, each of which follows so many of the frame's elements. After the last one come `trailing` more elements.
    DelimitedElements { delimiters: Vec<(usize, Delimiter)>, trailing: usize },
}

impl Cut {
    /// The cut for these `elements` of a reply to EXEC, which has `delimiters` as in [`Exec`](Self::Exec).
    pub(super) fn of_elements(elements: Range<usize>, delimiters: &[(usize, Delimiter)]) -> Self {
        let inside = delimiters.iter().filter(|(before, _)| elements.start < *before && *before <= elements.end);
        let delimiters = Vec::from_iter(inside.map(|(before, delimiter)| (before - elements.start, *delimiter)));
        match delimiters.last() {
            Some(&(before, _)) => Self::DelimitedElements { delimiters, trailing: elements.len() - before },
            None => Self::Elements(elements.len()),
        }
    }
}

/// The delimiters for requests that leave together.
#[derive(Default)]
pub(super) struct Plan {
    /// The requests of the delimiters, each with the index of the request before which it stands.
    delimiters: VecDeque<(usize, Vec<u8>)>,
    /// The cuts, each with the index of the request whose frame is due then.
    pub(super) cuts: VecDeque<(usize, Cut)>,
}

impl Plan {
    /// The plan for `requests`.
    #[inline]
    pub(super) fn of<F: Frame>(requests: &[F]) -> Self {
        if needs_any(requests) { Self::of_heads(requests.iter().map(head)) } else { Self::default() }
    }

    /// Puts delimiters between the whole requests in `bytes`, and appends the result to `out`.
    pub(super) fn rewrite(bytes: &[u8], out: &mut Vec<u8>) -> Self {
        let mut plan = Self::of_heads(split(bytes));
        for (index, request) in split(bytes).enumerate() {
            out.extend_from_slice(request);
            plan.write_behind(index, out);
        }
        plan
    }

    /// Appends the delimiter that follows the request `index`, if it has one.
    #[inline(always)]
    pub(super) fn write_behind(&mut self, index: usize, out: &mut Vec<u8>) {
        if let Some((_, delimiter)) = self.delimiters.pop_front_if(|(before, _)| *before == index + 1) {
            out.extend(delimiter);
        }
    }

    fn of_heads<'a>(requests: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut plan = Self::default();
        // In a MULTI: the index of its first command, and its delimiters.
        let mut queue: Option<(usize, Vec<(usize, Delimiter)>)> = None;
        for (index, request) in requests.enumerate() {
            match &mut queue {
                None if request == MULTI => queue = Some((index + 1, Vec::new())),
                None if needs_delimiter(request) => {
                    let delimiter = Delimiter::new();
                    plan.delimiters.push_back((index + 1, delimiter.request(false)));
                    plan.cuts.push_back((index, Cut::Reply(delimiter)));
                }
                Some((first, delimiters)) if request == EXEC => {
                    if delimiters.last().is_some_and(|(elements, _)| *first + elements < index) {
                        delimiters.push((index - *first, plan.queue_before(index)));
                    }
                    plan.cuts.extend((!delimiters.is_empty()).then(|| (index, Cut::Exec(std::mem::take(delimiters)))));
                    queue = None;
                }
                Some((first, delimiters)) if needs_delimiter(request) => {
                    delimiters.push((index + 1 - *first, plan.queue_before(index + 1)))
                }
                None | Some(_) => {}
            }
        }
        plan
    }

    fn queue_before(&mut self, index: usize) -> Delimiter {
        let delimiter = Delimiter::new();
        self.delimiters.push_back((index, delimiter.request(true)));
        self.cuts.push_back((index, Cut::Queued));
        delimiter
    }
}

impl Delimiter {
    fn new() -> Self {
        // The generator of `fastrand` can be predicted from its output.
        let random = || KEY.with(|key| key.hash_one(COUNT.replace(COUNT.get().wrapping_add(1))));
        let bits = u128::from(random()) << 64 | u128::from(random());
        Self(std::array::from_fn(|at| match at.checked_sub(PREFIX.len()) {
            None => PREFIX[at],
            Some(digit) => b'a' + (bits >> (4 * digit) & 0xf) as u8,
        }))
    }

    fn request(&self, is_queued: bool) -> Vec<u8> {
        let mut out = Vec::with_capacity(2 * WORD_BYTES);
        out.extend_from_slice(match is_queued {
            true if ECHOES.get() => b"*2\r\n$4\r\nECHO\r\n",
            true => b"*2\r\n$4\r\nPING\r\n",
            false => b"*1\r\n",
        });
        write_head(&mut out, b'$', WORD_BYTES);
        out.extend_from_slice(&self.0);
        out.extend_from_slice(b"\r\n");
        out
    }
}

/// Names the scripts whose calls by this thread need no delimiter: weft's own. They return errors as values, which servers write as one line.
/// Each is named as its calls do, by its digest or by its text.
pub fn trust_scripts(scripts: impl IntoIterator<Item = &'static str>) {
    TRUSTED.set(scripts.into_iter().map(str::as_bytes).collect());
}

/// Says whether ECHO `is_allowed` at the servers of this thread.
pub fn delimit_by_echo(is_allowed: bool) {
    ECHOES.set(is_allowed);
}

/// Whether one of `requests` needs a delimiter.
pub(super) fn needs_any<F: Frame>(requests: &[F]) -> bool {
    requests.iter().any(|request| needs_delimiter(head(request)))
}

/// The same for the whole requests in `bytes`.
pub(super) fn is_needed_in(bytes: &[u8]) -> bool {
    split(bytes).any(needs_delimiter)
}

/// The first piece of `request`. Only weft's own requests have more.
fn head(request: &impl Frame) -> &[u8] {
    request.pieces().first().map_or(&[], |piece| piece)
}

/// Hot: most requests are steps of weft's own or parts of an MGET, which are known by their first bytes.
#[inline(always)]
fn needs_delimiter(request: &[u8]) -> bool {
    let ([_, _, b'\r', _, words @ ..] | [_, _, _, b'\r', _, words @ ..]) = request else { return needs_by_table(request) };
    if let Some((digest, _)) = words.strip_prefix(b"$7\r\nEVALSHA\r\n$40\r\n").and_then(|rest| rest.split_at_checked(40)) {
        return !is_trusted(digest);
    }
    let is = |name: &[u8]| words.starts_with(name);
    let is_own = is(b"$5\r\nMULTI") || is(b"$4\r\nEXEC") || is(b"$6\r\nEXISTS") || is(b"$5\r\nWATCH") || is(b"$4\r\nPTTL");
    !is_own && !is(b"$4\r\nMGET") && needs_by_table(request)
}

#[inline]
fn is_trusted(script: &[u8]) -> bool {
    TRUSTED.with_borrow(|scripts| scripts.contains(script))
}

fn needs_by_table(request: &[u8]) -> bool {
    let mut args = Words::of(request);
    let Some(spec) = args.next().and_then(command::named) else { return true };
    let first = || args.clone().next().unwrap_or_default();
    match spec.subcommands {
        [] if matches!(spec.name, "eval" | "evalsha") => !is_trusted(first()),
        [] => spec.may_break_lines(args),
        known => {
            let subcommand = known.iter().find(|one| one.name.as_bytes()[spec.name.len() + 1..].eq_ignore_ascii_case(first()));
            subcommand.is_none_or(|subcommand| subcommand.may_break_lines(args))
        }
    }
}

/// The whole requests in `bytes`.
fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let mut words = Words::of(bytes);
        words.by_ref().last()?;
        let request;
        (request, bytes) = bytes.split_at(bytes.len() - words.rest.len());
        Some(request)
    })
}

/// The words of a request that weft has encoded.
#[derive(Clone)]
struct Words<'a> {
    left: usize,
    rest: &'a [u8],
}

impl<'a> Words<'a> {
    fn of(request: &'a [u8]) -> Self {
        let mut words = Self { left: 0, rest: request };
        words.left = words.number().unwrap_or(0);
        words
    }

    /// Passes over a head such as `$3`, and returns its number.
    fn number(&mut self) -> Option<usize> {
        let end = self.rest.iter().position(|byte| *byte == b'\r')?;
        let number = self.rest.get(1..end)?.iter().fold(0, |number: usize, digit| number.wrapping_mul(10) + usize::from(digit & 0xf));
        self.rest = self.rest.get(end + 2..)?;
        Some(number)
    }
}

impl<'a> Iterator for Words<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        self.left = self.left.checked_sub(1)?;
        let len = self.number()?;
        let (word, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest.get(2..)?;
        Some(word)
    }
}

thread_local! {
    static KEY: RandomState = RandomState::new();
    static COUNT: Cell<u64> = const { Cell::new(0) };
    static ECHOES: Cell<bool> = const { Cell::new(false) };
    static TRUSTED: RefCell<HashSet<&'static [u8]>> = RefCell::default();
}

/// Tells an operator who sees a delimiter at a shard whose it is.
const PREFIX: &[u8] = b"__weft:";

const WORD_BYTES: usize = PREFIX.len() + 32;
