//! Finds the IDs in the names of keys: `cart:7:items` and `cart:ada:items` are both `cart:{id}:items`.
//!
//! The names are read together, word by word, as in a trie. Numbers, hex and UUIDs are IDs by their form. Other words are IDs by how they
//! vary: many of them stand in one place, or several are followed by the same words. All names with an ID in a place go on as one branch.

mod address;

use std::ops::Range;

use foldhash::{HashMap, HashSet};
use weft_redis::slot::hash_tag;
use weft_settings::affinity::PRESETS;

#[derive(Clone, Default)]
pub(super) struct Pattern {
    /// As [`text_of`] gives it, with [`ID`] for each ID.
    pub(super) text: String,
    pub(super) ids: Vec<Id>,
}

#[derive(Clone)]
pub(super) struct Id {
    /// Where it is in the key's name.
    pub(super) range: Range<usize>,
    /// Where it ends in the pattern's text.
    stem_len: usize,
}

impl Pattern {
    /// The text up to the end of `id`, such as `cart:{id}`.
    pub(super) fn stem(&self, id: &Id) -> &str {
        &self.text[..id.stem_len]
    }

    fn push_text(&mut self, text: &[u8]) {
        self.text.push_str(&text_of(text));
    }
}

impl Id {
    /// How many bytes of this ID of the key `name` are in the name of its `group`, which is a prefix of the key or a tag.
    ///
    /// It may be a part: the capture of `cart-{id}-*` ends at the first dash of a UUID.
    pub(super) fn bytes_in_group(&self, name: &[u8], group: &[u8]) -> usize {
        if name[self.range.clone()] == *hash_tag(group) {
            self.range.len()
        } else if name.starts_with(group) {
            group.len().min(self.range.end).saturating_sub(self.range.start)
        } else {
            0
        }
    }
}

/// A part of a name with one character for each byte, so that rules can be written from it.
pub(super) fn text_of(name: &[u8]) -> String {
    name.iter().copied().map(char::from).collect()
}

/// Escapes a pattern's `text` for a report.
pub(super) fn printable(text: &str) -> String {
    text.chars().flat_map(|byte| (byte as u8).escape_ascii()).map(char::from).collect()
}

/// How far a name has been read.
#[derive(Clone, Copy)]
struct Cursor<'a> {
    index: usize,
    name: &'a [u8],
    at: usize,
}

impl<'a> Cursor<'a> {
    fn word(&self) -> &'a [u8] {
        first_word(&self.name[self.at..])
    }
}

/// The pattern of each of `names`, as a report shows it.
pub fn shapes_of(names: &[&[u8]]) -> Vec<String> {
    learn(names).iter().map(|pattern| printable(&pattern.text)).collect()
}

/// The pattern of each of `names`.
pub(super) fn learn(names: &[&[u8]]) -> Vec<Pattern> {
    let mut patterns = vec![Pattern::default(); names.len()];
    let mut branches = vec![Vec::from_iter(names.iter().enumerate().map(|(index, name)| Cursor { index, name, at: 0 }))];
    for _ in 0..WORDS_MAX {
        branches = branches.iter().flat_map(|branch| read_word(branch, &mut patterns)).collect();
    }
    for cursor in branches.iter().flatten() {
        patterns[cursor.index].text.push('*');
    }
    patterns
}

/// Reads a word and a separator of names that have one pattern so far. Returns the branches that go on.
fn read_word<'a>(branch: &[Cursor<'a>], patterns: &mut [Pattern]) -> Vec<Vec<Cursor<'a>>> {
    let varying = varying_words(branch);
    let tails = counted(branch.iter().map(|cursor| &cursor.name[cursor.at + cursor.word().len()..]));
    // One digit that never varies is a version, as in Django's `:1:name`.
    let is_version =
        branch.len() >= VERSION_NAMES && branch[0].word().len() == 1 && branch.iter().all(|cursor| cursor.word() == branch[0].word());
    let mut branches: HashMap<String, Vec<Cursor<'a>>> = HashMap::default();
    for cursor in branch {
        let Cursor { index, name, at } = *cursor;
        let pattern = &mut patterns[index];
        let known_len = pattern.text.len();
        let word = cursor.word();
        let begins_with_dash = !varying.is_empty() && matches!(name[at..], [b'-' | b'_', ..]);
        let is_id = has_form_of_id(word) && !is_version || begins_with_dash || is_captured_by_preset(cursor) || is_name_of_worker(cursor);
        let id_offset = if is_id { Some(0) } else { varying.get(word).copied() };
        let mut end = at + word.len();
        pattern.push_text(&word[..id_offset.unwrap_or(word.len())]);
        if let Some(offset) = id_offset {
            end = end_of_id(cursor, &tails);
            pattern.text.push_str(ID);
            pattern.ids.push(Id { range: at + offset..end, stem_len: pattern.text.len() });
        }
        pattern.push_text(name.get(end..=end).unwrap_or_default());
        if end + 1 < name.len() {
            branches.entry(pattern.text[known_len..].to_owned()).or_default().push(Cursor { at: end + 1, ..*cursor });
        }
    }
    branches.into_values().collect()
}

/// The names that have one word in a place.
#[derive(Default)]
struct Uses<'a> {
    names: usize,
    /// The words that follow, other than IDs.
    successors: HashSet<&'a [u8]>,
}

/// The next words of `branch` that are IDs by how they vary, each with the offset of its ID: 0 in `ada`, and 4 in `user12`.
fn varying_words<'a>(branch: &[Cursor<'a>]) -> HashMap<&'a [u8], usize> {
    let mut words: HashMap<&[u8], Uses<'_>> = HashMap::default();
    for cursor in branch {
        let word = cursor.word();
        if word.is_empty() || has_form_of_id(word) {
            continue;
        }
        let end = end_of_field(cursor).unwrap_or(cursor.at + word.len());
        let successor = first_word(cursor.name.get(end + 1..).unwrap_or_default());
        let uses = words.entry(word).or_default();
        uses.names += 1;
        if !successor.is_empty() && !has_form_of_id(successor) {
            uses.successors.insert(successor);
        }
    }

    let mut varying = HashMap::default();
    let numbered = counted(words.keys().filter_map(|word| before_number(word)));
    for word in words.keys() {
        if let Some(letters) = before_number(word).filter(|letters| numbered[letters] >= FEW.max(words.len() / MANY)) {
            varying.insert(*word, letters.len());
        }
    }
    words.retain(|word, _| !varying.contains_key(word));

    // First words usually name kinds of keys, of which a large application has dozens. So they need more evidence.
    let is_first = branch.iter().all(|cursor| cursor.at == 0);
    let predecessors = counted(words.values().flat_map(|uses| uses.successors.iter().copied()));
    for (word, uses) in &words {
        let shared_by = |least: usize| uses.successors.iter().filter(|successor| predecessors[*successor] >= least).count();
        let is_like_others = shared_by(SEVERAL) >= 1 || !is_first && shared_by(FEW) >= 2;
        let is_rare = uses.names == 1 || uses.names * 2 * MANY < branch.len();
        let is_one_of_many = is_rare && words.len() > if is_first { FEW * MANY } else { MANY };
        if is_like_others || is_one_of_many {
            varying.insert(*word, 0);
        }
    }
    varying
}

fn counted<'a>(words: impl Iterator<Item = &'a [u8]>) -> HashMap<&'a [u8], usize> {
    let mut counts = HashMap::default();
    for word in words {
        *counts.entry(word).or_default() += 1;
    }
    counts
}

/// `text` up to its first separator. A UUID is one word, and so is a network address.
fn first_word(text: &[u8]) -> &[u8] {
    if let Some(len) = address::len(text) {
        return &text[..len];
    }
    let fits_uuid = |(at, byte): (usize, &u8)| if matches!(at, 8 | 13 | 18 | 23) { *byte == b'-' } else { byte.is_ascii_hexdigit() };
    let uuid = text.get(..36).filter(|start| start.iter().enumerate().all(fits_uuid));
    uuid.or_else(|| text.split(|byte| ends_word(*byte)).next()).unwrap_or(text)
}

/// Where the ID at `cursor` ends. Addresses, tokens and binary IDs contain separators. `tails` counts what follows the words of its branch.
fn end_of_id(cursor: &Cursor<'_>, tails: &HashMap<&[u8], usize>) -> usize {
    let Cursor { name, at, .. } = *cursor;
    let word = cursor.word();
    if is_binary(word) {
        let last_odd = name.iter().rposition(|byte| !byte.is_ascii() || byte.is_ascii_control()).unwrap_or(at);
        return last_odd + first_word(&name[last_odd..]).len();
    }
    if let Some(end) = end_of_field(cursor) {
        return end;
    }
    let tail = &name[at + word.len()..];
    let is_last_field = name[..at].last().is_some_and(|byte| ends_field(*byte));
    let is_number = has_form_of_id(word) && word.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'-');
    let is_suffix = tail.len() > 1 && !tail.contains(&b'@') && (is_number && tail.len() < TOKEN_BYTES || tails[tail] >= FEW);
    if is_last_field && !is_suffix { name.len() } else { at + word.len() }
}

/// The end of the field that begins at `cursor`, if a separator closes it. An ID fills such a field: `rate:10.0.0.1:count`.
fn end_of_field(cursor: &Cursor<'_>) -> Option<usize> {
    let (before, rest) = cursor.name.split_at(cursor.at);
    let len = (cursor.word().len()..rest.len()).find(|at| ends_field(rest[*at]))?;
    before.last().is_none_or(|byte| ends_field(*byte)).then_some(cursor.at + len)
}

pub(super) fn ends_field(byte: u8) -> bool {
    matches!(byte, b':' | b'/' | b'|' | b'#' | b';' | b' ' | b'{' | b'}')
}

pub(super) fn ends_word(byte: u8) -> bool {
    ends_field(byte) || matches!(byte, b'.' | b'-' | b'_' | b'@' | b'=' | b',' | b'\\')
}

/// Whether an ID is a number or a token, rather than a name that a person has chosen.
pub(super) fn is_generated(id: &[u8]) -> bool {
    has_form_of_id(id) || id.split(|byte| ends_word(*byte)).any(has_form_of_id)
}

fn has_form_of_id(word: &[u8]) -> bool {
    let digits = word.iter().filter(|byte| byte.is_ascii_digit()).count();
    let is_hex = word.len() >= 6 && word.iter().all(u8::is_ascii_hexdigit);
    let is_token = word.len() >= TOKEN_BYTES && digits > 1 && before_number(word).is_none();
    let numbers = word.split(|byte| !byte.is_ascii_digit()).filter(|number| !number.is_empty()).count();
    let is_scrambled = word.len() >= 5 && numbers > 1 && word.iter().all(u8::is_ascii_alphanumeric);
    let is_address = address::len(word).is_some();
    digits > 0 && (digits == word.len() || is_hex || is_token || is_scrambled) || is_address || is_binary(word) || has_random_case(word)
}

/// A token may have no digit. It has more capitals than a name in camel case.
fn has_random_case(word: &[u8]) -> bool {
    let capitals = word.iter().filter(|byte| byte.is_ascii_uppercase()).count();
    word.len() >= TOKEN_BYTES && capitals * 3 >= word.len() && word.iter().any(u8::is_ascii_lowercase)
}

fn is_binary(word: &[u8]) -> bool {
    word.iter().any(u8::is_ascii_control) || std::str::from_utf8(word).is_err()
}

/// The letters of a word that consists of letters and then digits.
fn before_number(word: &[u8]) -> Option<&[u8]> {
    let (letters, number) = word.split_at(word.iter().position(u8::is_ascii_digit)?);
    number.iter().all(u8::is_ascii_digit).then_some(letters)
}

/// A preset tells where its application has an ID, also if only one is in use.
fn is_captured_by_preset(cursor: &Cursor<'_>) -> bool {
    let (before, rest) = cursor.name.split_at(cursor.at);
    let mut rules = PRESETS.iter().flat_map(|(_, rules)| *rules);
    !rest.starts_with(b"{") && rules.any(|rule| rule.as_bytes().strip_prefix(before).is_some_and(|capture| capture.starts_with(b"{")))
}

/// A worker gets a new name at each start, and a log may show only one. The name in `worker:kxqzvb:jobs` is an ID by its place.
fn is_name_of_worker(cursor: &Cursor<'_>) -> bool {
    let Some(end) = end_of_field(cursor) else { return false };
    let previous = cursor.name[..cursor.at].rsplit(|byte| ends_word(*byte)).nth(1).unwrap_or_default();
    let singular = previous.strip_suffix(b"s").unwrap_or(previous);
    // In `worker:jobs:7`, the name comes later.
    end > cursor.at && WORKER_WORDS.contains(&singular) && !has_form_of_id(first_word(&cursor.name[end + 1..]))
}

const WORKER_WORDS: [&[u8]; 5] = [b"worker", b"consumer", b"host", b"pod", b"instance"];

pub(super) const ID: &str = "{id}";

/// An ID of this length may be a session's token, which no report shows.
pub(super) const TOKEN_BYTES: usize = 16;

const WORDS_MAX: usize = 16;

/// Fewer names may all be of one user.
const VERSION_NAMES: usize = 200;

/// So many words with two successors in common are IDs.
const FEW: usize = 3;
/// So many with one in common are.
const SEVERAL: usize = 8;
/// More than so many are, whatever follows.
const MANY: usize = 24;
