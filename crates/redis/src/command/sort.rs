//! SORT and SORT_RO with patterns: which keys the patterns name, and how the reply is built from the values.
//!
//! A pattern (`BY weight_*`, `GET data_*->name`) names a key for each element, which may be on any shard. No server has them all, and those
//! of a cluster refuse BY and GET altogether. So weft reads the keys that the patterns name and does the rest itself, as `sort.c` of Redis
//! does:
//!
//! - Elements with equal numbers are ordered by their bytes, those with equal texts as in the source. DESC reverses the whole order.
//! - An element without a weight weighs 0, or less than any text.
//! - With a BY that is no pattern nothing is sorted. But a set that is stored in a list needs *some* order, so it is sorted as text.
//! - Patterns and numbers end at their first zero byte, like C's strings.
//!
//! If no pattern gives weights and nothing is stored, a server still sorts, because the order of texts depends on its locale. Weights that
//! are texts are compared byte by byte, as a server does in the locale `C`. For STORE a server does so in every locale.

use std::cmp::Ordering;
use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use memchr::{memchr, memmem};

use super::spec::CommandSpec;
use crate::resp::{Request, Value, c_string, error_reply, is_option, parse_integer};
use crate::slot::{self, Slot};

/// A parsed request.
#[derive(Clone, Debug)]
pub struct Sort {
    source: Bytes,
    by: By,
    descending: bool,
    alpha: bool,
    limit: Option<(i64, i64)>,
    gets: Vec<Get>,
    destination: Option<Bytes>,
}

/// What elements are sorted by.
#[derive(Clone, Debug)]
enum By {
    Itself,
    /// Nothing: they stay unsorted.
    Nothing,
    Pattern(Pattern),
}

/// What the reply has for an element.
#[derive(Clone, Debug)]
enum Get {
    Itself,
    /// A pattern without a star names no key.
    Nothing,
    Pattern(Pattern),
}

/// `before*after` or `before*after->field`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    before: Bytes,
    after: Bytes,
    field: Option<Bytes>,
}

/// The value that a pattern names for one element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lookup {
    /// A string or a hash.
    pub key: Bytes,
    /// The field of the hash.
    pub field: Option<Bytes>,
}

/// The values that were looked up; `None` if there is none.
pub type Known = HashMap<Lookup, Option<Bytes>>;

/// The elements of the source.
#[derive(Debug)]
pub struct Source {
    elements: Vec<Bytes>,
    is_set: bool,
}

/// The result of [`Sort::arrange`].
#[derive(Debug, PartialEq, Eq)]
pub enum Arranged {
    /// The complete reply.
    Done(Vec<Option<Bytes>>),
    /// These must be looked up first, and perhaps others after them.
    Wanting(Vec<Lookup>),
    /// A weight is no number.
    NotNumbers,
}

impl Sort {
    /// Parses `request`, whose row is `spec`.
    ///
    /// # Errors
    /// The text that a server answers.
    pub fn parse(spec: &CommandSpec, request: &Request) -> Result<Self, &'static str> {
        let source = request.arg_bytes(1);
        let mut sort = Self { source, by: By::Itself, descending: false, alpha: false, limit: None, gets: Vec::new(), destination: None };
        let mut index = 2;
        while index < request.argc() {
            let word = |text: &str| is_option(request.arg(index), text);
            let values = request.argc() - index - 1;
            index += match () {
                () if word("ASC") || word("DESC") => {
                    sort.descending = word("DESC");
                    1
                }
                () if word("ALPHA") => {
                    sort.alpha = true;
                    1
                }
                () if word("LIMIT") && values >= 2 => {
                    let number = |at| parse_integer(request.arg(at)).ok_or(error_reply::NOT_AN_INTEGER);
                    sort.limit = Some((number(index + 1)?, number(index + 2)?));
                    3
                }
                () if word("STORE") && values >= 1 && spec.is_write() => {
                    sort.destination = Some(request.arg_bytes(index + 1));
                    2
                }
                () if word("BY") && values >= 1 => {
                    // A BY that is no pattern wins, wherever it stands.
                    sort.by = match (&sort.by, Pattern::parse(request.arg_bytes(index + 1))) {
                        (By::Nothing, _) | (_, None) => By::Nothing,
                        (_, Some(pattern)) => By::Pattern(pattern),
                    };
                    2
                }
                () if word("GET") && values >= 1 => {
                    sort.gets.push(Get::parse(request.arg_bytes(index + 1)));
                    2
                }
                () => return Err(error_reply::SYNTAX),
            };
        }
        Ok(sort)
    }

    /// Where STORE puts the answer.
    pub fn destination(&self) -> Option<&Bytes> {
        self.destination.as_ref()
    }

    /// All patterns that name keys.
    pub fn patterns(&self) -> impl Iterator<Item = &Pattern> {
        let weight = if let By::Pattern(pattern) = &self.by { Some(pattern) } else { None };
        let gets = self.gets.iter().filter_map(|get| if let Get::Pattern(pattern) = get { Some(pattern) } else { None });
        weight.into_iter().chain(gets)
    }

    /// How many values the reply has for each element.
    pub fn columns(&self) -> usize {
        self.gets.len().max(1)
    }

    /// The requests that read the source; [`Self::source`] reads the replies.
    pub fn source_requests(&self) -> Vec<Request> {
        let mut words: Vec<&[u8]> = vec![b"SORT_RO", &self.source];
        if !self.is_sorted_by_server() {
            words.extend([&b"BY"[..], b"nosort"]);
            return vec![Request::new(&words), Request::new(&[b"TYPE", &self.source[..]])];
        }
        if let By::Nothing = self.by {
            words.extend([&b"BY"[..], b"nosort"]);
        }
        words.extend(self.alpha.then_some(&b"ALPHA"[..]));
        words.extend(self.descending.then_some(&b"DESC"[..]));
        let limit = self.limit.map(|(start, count)| (start.to_string(), count.to_string()));
        if let Some((start, count)) = &limit {
            words.extend([b"LIMIT", start.as_bytes(), count.as_bytes()]);
        }
        vec![Request::new(&words)]
    }

    /// The elements of the source, from the replies to [`Self::source_requests`].
    ///
    /// # Errors
    /// The error reply among them.
    pub fn source(&self, replies: &[Bytes]) -> Result<Source, Bytes> {
        if let Some(error) = replies.iter().find(|reply| reply.first() == Some(&b'-')) {
            return Err(error.clone());
        }
        let items = replies.first().and_then(|frame| Value::parse(frame).ok());
        let elements = items.iter().filter_map(Value::items).flatten().filter_map(Value::text).cloned().collect();
        Ok(Source { elements, is_set: replies.get(1).is_some_and(|kind| kind.as_ref() == b"+set\r\n") })
    }

    /// The reply, as far as the `known` values allow.
    pub fn arrange(&self, source: Source, known: &Known) -> Arranged {
        let mut reader = Reader { known, wanting: Vec::new() };
        let mut elements = source.elements;
        if !self.is_sorted_by_server() {
            match self.sorted(elements, source.is_set, &mut reader) {
                Some(sorted) => elements = sorted,
                None => return Arranged::NotNumbers,
            }
            // LIMIT selects elements by order, so all weights must be known first.
            if self.limit.is_some() && !reader.wanting.is_empty() {
                return Arranged::Wanting(reader.wanting);
            }
            elements = self.within_limit(elements);
        }
        let mut values = Vec::with_capacity(elements.len() * self.columns());
        for element in elements {
            if self.gets.is_empty() {
                values.push(Some(element));
                continue;
            }
            values.extend(self.gets.iter().map(|get| match get {
                Get::Itself => Some(element.clone()),
                Get::Nothing => None,
                Get::Pattern(pattern) => reader.value(pattern, &element),
            }));
        }
        if reader.wanting.is_empty() { Arranged::Done(values) } else { Arranged::Wanting(reader.wanting) }
    }

    fn is_sorted_by_server(&self) -> bool {
        self.destination.is_none() && !matches!(self.by, By::Pattern(_))
    }

    /// `None` if a weight should be a number and is not.
    fn sorted(&self, mut elements: Vec<Bytes>, is_set: bool, reader: &mut Reader<'_>) -> Option<Vec<Bytes>> {
        let weights: Vec<Option<Bytes>> = match &self.by {
            By::Nothing if !is_set => {
                if self.descending {
                    elements.reverse();
                }
                return Some(elements);
            }
            By::Itself | By::Nothing => elements.iter().cloned().map(Some).collect(),
            By::Pattern(pattern) => elements.iter().map(|element| reader.value(pattern, element)).collect(),
        };
        if self.alpha || matches!(self.by, By::Nothing) {
            return Some(self.in_order(weights, elements, |one, other| one.0.cmp(&other.0)));
        }
        let weights = weights.iter().map(|weight| weight.as_ref().map_or(Some(0.0), |text| number(text)));
        let weights: Vec<f64> = weights.collect::<Option<_>>()?;
        Some(self.in_order(weights, elements, |one, other| one.0.total_cmp(&other.0).then_with(|| one.1.cmp(&other.1))))
    }

    fn in_order<W>(&self, weights: Vec<W>, elements: Vec<Bytes>, compare: impl Fn(&(W, Bytes), &(W, Bytes)) -> Ordering) -> Vec<Bytes> {
        let mut weighed: Vec<(W, Bytes)> = weights.into_iter().zip(elements).collect();
        weighed.sort_by(|one, other| if self.descending { compare(other, one) } else { compare(one, other) });
        weighed.into_iter().map(|(_, element)| element).collect()
    }

    fn within_limit(&self, elements: Vec<Bytes>) -> Vec<Bytes> {
        let (start, count) = self.limit.unwrap_or((0, -1));
        let start = usize::try_from(start).unwrap_or(0);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        elements.into_iter().skip(start).take(count).collect()
    }
}

impl Get {
    fn parse(text: Bytes) -> Self {
        match Pattern::parse(text.clone()) {
            _ if text.as_ref() == b"#" => Self::Itself,
            Some(pattern) => Self::Pattern(pattern),
            None => Self::Nothing,
        }
    }
}

impl Pattern {
    /// `None` if `text` has no star.
    fn parse(text: Bytes) -> Option<Self> {
        let star = memchr(b'*', c_string(&text))?;
        let (before, after) = (text.slice(..star), text.slice(star + 1..));
        let arrow = memmem::find(c_string(&after), b"->").filter(|arrow| after.get(arrow + 2).is_some_and(|byte| *byte != 0));
        Some(match arrow {
            Some(arrow) => Self { before, field: Some(after.slice(arrow + 2..)), after: after.slice(..arrow) },
            None => Self { before, after, field: None },
        })
    }

    /// The slot of every key that the pattern may name, if its hash tag determines that.
    pub fn slot(&self) -> Option<Slot> {
        (slot::hash_tag(&self.before).len() < self.before.len()).then(|| Slot::of(&self.before))
    }

    /// What has to stand from the star on for a key to begin with `prefix`. `None` if no key of the pattern does.
    pub fn rest_of<'a>(&self, prefix: &'a [u8]) -> Option<&'a [u8]> {
        if self.before.starts_with(prefix) { Some(&[]) } else { prefix.strip_prefix(&self.before[..]) }
    }

    /// How much longer the name of a key is than its element.
    pub fn key_bytes(&self) -> usize {
        self.before.len() + self.after.len()
    }

    fn lookup(&self, element: &[u8]) -> Lookup {
        let mut key = BytesMut::with_capacity(self.before.len() + element.len() + self.after.len());
        [&self.before[..], element, &self.after].iter().for_each(|part| key.extend_from_slice(part));
        Lookup { key: key.freeze(), field: self.field.clone() }
    }
}

impl Lookup {
    /// The request that reads it. For a key of another type the server answers WRONGTYPE, which means that there is no value.
    pub fn request(&self) -> Request {
        match &self.field {
            None => Request::new(&[b"GET", &self.key[..]]),
            Some(field) => Request::new(&[b"HGET", &self.key[..], field]),
        }
    }
}

/// The known values, and those that were missing.
struct Reader<'a> {
    known: &'a Known,
    wanting: Vec<Lookup>,
}

impl Reader<'_> {
    fn value(&mut self, pattern: &Pattern, element: &[u8]) -> Option<Bytes> {
        let lookup = pattern.lookup(element);
        match self.known.get(&lookup) {
            Some(value) => value.clone(),
            None => {
                self.wanting.push(lookup);
                None
            }
        }
    }
}

/// `text` as `strtod` reads all of it. White space may precede the number, and it may be hexadecimal. `None` if it is out of range.
fn number(text: &[u8]) -> Option<f64> {
    let text = c_string(text);
    if text.is_empty() {
        return Some(0.0);
    }
    let blank = |byte: &u8| byte.is_ascii_whitespace() || *byte == 0x0b;
    let text = &text[text.iter().take_while(|byte| blank(byte)).count()..];
    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    let magnitude = match digits {
        [b'0', b'x' | b'X', digits @ ..] => hexadecimal(digits)?,
        _ if digits.eq_ignore_ascii_case(b"inf") || digits.eq_ignore_ascii_case(b"infinity") => f64::INFINITY,
        [b'0'..=b'9' | b'.', ..] => {
            let value: f64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
            let mantissa = digits.split(|byte| byte.eq_ignore_ascii_case(&b'e')).next().unwrap_or_default();
            let is_zero = mantissa.iter().all(|byte| matches!(byte, b'0' | b'.'));
            Some(value).filter(|value| is_zero || value.is_normal())?
        }
        _ => return None,
    };
    // -0 and 0 are equal in the order.
    Some(if negative && magnitude != 0.0 { -magnitude } else { magnitude })
}

/// The number after `0x`: digits, perhaps with a point, perhaps `p` and a power of two.
fn hexadecimal(text: &[u8]) -> Option<f64> {
    let (digits, power) = match text.iter().position(|byte| byte.eq_ignore_ascii_case(&b'p')) {
        Some(at) => (&text[..at], std::str::from_utf8(&text[at + 1..]).ok()?.parse::<i32>().ok()?),
        None => (text, 0),
    };
    let mut parts = digits.split(|byte| *byte == b'.');
    let (whole, fraction) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    if parts.next().is_some() || whole.len() + fraction.len() == 0 {
        return None;
    }
    let mut value = 0.0;
    for byte in whole.iter().chain(fraction) {
        value = value * 16.0 + f64::from((*byte as char).to_digit(16)?);
    }
    let power = power.saturating_sub(4 * i32::try_from(fraction.len()).ok()?);
    let scaled = value * 2.0_f64.powi(power);
    Some(scaled).filter(|scaled| value == 0.0 || scaled.is_normal())
}

#[cfg(test)]
mod tests;
