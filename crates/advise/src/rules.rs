//! Writes the affinity rules for a grouping, no wider than the evidence for it.
//!
//! A rule also applies to keys that no request has shown. So it spells out all text that the members share. If it would still fit keys of
//! another kind, or begins with its capture, it is replaced by one rule for each suffix, or else for each group.
//!
//! | members | other keys | rules |
//! |---|---|---|
//! | `cart:7:items`, `cart:7:total` | | `cart:{id}:*` |
//! | the same | `cart:archive:1` | `cart:{id}:items`, `cart:{id}:total` |
//! | `7:cart:items`, `7:cart:total` | | `{id}:cart:*` |
//! | `7:items`, `7:total` | | `{id}:items`, `{id}:total` |
//! | `user:count`, `user:names` | | `user:*` |
//! | the same | `user:7` | `{id}:count`, `{id}:names` |

use std::collections::BTreeSet;

use foldhash::HashSet;
use weft_settings::affinity::{Entry, Rule};

use crate::forecast::distinct;
use crate::pattern::{ID, ends_field, ends_word, is_generated, text_of};
use crate::workload::Workload;

/// The keys that calls use together.
pub(super) struct Members<'a> {
    /// The start of their patterns, which names their group.
    pub(super) stem: &'a str,
    pub(super) keys: &'a BTreeSet<usize>,
    /// Whether a script uses some of them without declaring them.
    pub(super) computes_names: bool,
}

/// The rules that group `members` by their stem. Empty if no rule can.
pub(super) fn write(members: &Members<'_>, workload: &Workload<'_>) -> Vec<Rule> {
    let suffixes = distinct(members.keys.iter().filter_map(|key| workload.patterns[*key].text.strip_prefix(members.stem)));
    let mut rules = Vec::new();
    for stem in stems_with_one_capture(members, workload) {
        match wide_rules(&stem, &suffixes, members) {
            Some(wide) if !fits_other_kinds(&wide, members, workload) => rules.extend(wide),
            wide => {
                let narrow = rules_by_suffix(&stem, &suffixes).or_else(|| rules_by_name(&suffixes, members, workload));
                // Without an alternative, the wide rules go on to `crowding`, which decides whether they do harm.
                rules.extend(narrow.or(wide).unwrap_or_default());
            }
        }
    }
    // No capture fits an ID that begins with the separator, such as `::ffff:10.0.0.1`. Such keys need a tag.
    let is_missed =
        |key: &&usize| workload.patterns[**key].text != members.stem && !rules.iter().any(|rule| rule.fits(workload.names[**key]));
    let missed = members.keys.iter().filter(is_missed).count();
    if members.stem.contains(ID) && missed as f64 > MISSED_SHARE_MAX * members.keys.len() as f64 {
        return Vec::new();
    }
    rules
}

/// A rule has only one capture. The IDs before it are spelt out if they are few and short, like the number of a site or a version.
fn stems_with_one_capture(members: &Members<'_>, workload: &Workload<'_>) -> Vec<String> {
    let count = members.stem.matches(ID).count();
    if count <= 1 {
        return vec![members.stem.to_owned()];
    }
    let mut stems = BTreeSet::new();
    for key in members.keys {
        let Some([earlier @ .., captured]) = workload.patterns[*key].ids.get(..count) else { return Vec::new() };
        let literal = &workload.names[*key][..captured.range.start];
        stems.insert(format!("{}{ID}", text_of(literal)));
        if stems.len() > SPELT_STEMS_MAX || earlier.iter().any(|id| id.range.len() > SPELT_ID_BYTES_MAX) {
            return Vec::new();
        }
    }
    Vec::from_iter(stems)
}

/// Rules that end in an asterisk right after the text that all members share.
fn wide_rules(stem: &str, suffixes: &[&str], members: &Members<'_>) -> Option<Vec<Rule>> {
    let mut separators = distinct(suffixes.iter().filter_map(|suffix| suffix.bytes().next()));
    let has_bare_stem = suffixes.contains(&"");
    // `user:7` has the slot of its group anyway. It must be a member only for scripts that compute names.
    let needs_bare_rule = has_bare_stem && members.computes_names;

    if !stem.contains(ID) {
        // Without a capture, any separator but a colon becomes part of the group's name. And a bare word would be read as a preset.
        let are_names_equal = separators == b":" || separators.len() == 1 && !has_bare_stem;
        if !are_names_equal || needs_bare_rule && stem.parse::<Entry>().is_err() {
            return parse(&[format!("{stem}*")]);
        }
    } else if let Some(fields) = common_fields(suffixes) {
        return parse(&[format!("{stem}{fields}*")]);
    }
    // The first rule that fits applies, and an ID that fills its field may contain any other separator.
    separators.sort_by_key(|separator| !ends_field(*separator));
    let mut texts = Vec::from_iter(separators.into_iter().map(|separator| format!("{stem}{}*", char::from(separator))));
    if needs_bare_rule {
        texts.push(stem.to_owned());
    }
    parse(&texts)
}

/// The literal fields with which all `suffixes` begin, with their separators: `:cart:` for `:cart:items` and `:cart:{id}`.
fn common_fields<'a>(suffixes: &[&'a str]) -> Option<&'a str> {
    let literal = suffixes.first()?.split(ID).next()?;
    let separator = literal.chars().next()?;
    let mut starts = literal.rmatch_indices(separator).map(|(at, found)| &literal[..at + found.len()]);
    starts.find(|start| suffixes.iter().all(|suffix| suffix.starts_with(start)))
}

/// One rule for each suffix, up to its first ID. `None` if a suffix has no word by which to tell its keys from others.
fn rules_by_suffix(stem: &str, suffixes: &[&str]) -> Option<Vec<Rule>> {
    // Several rules give one group only by a capture, so that takes the place of a literal stem's last word.
    let before_capture = stem.strip_suffix(ID).unwrap_or_else(|| stem.trim_end_matches(|last| !ends_word(last as u8)));
    let mut texts: Vec<String> = Vec::new();
    for suffix in suffixes.iter().filter(|suffix| !suffix.is_empty()) {
        let literal = suffix.split_once(ID).map_or((*suffix).to_owned(), |(literal, _)| format!("{literal}*"));
        if !has_word(&literal) {
            return None;
        }
        let text = format!("{before_capture}{ID}{literal}");
        if !texts.contains(&text) {
            texts.push(text);
        }
    }
    if texts.len() > SUFFIX_RULES_MAX { None } else { parse(&texts) }
}

/// Rules for each group by its name, if the IDs are a few words, such as the names of queues.
fn rules_by_name(suffixes: &[&str], members: &Members<'_>, workload: &Workload<'_>) -> Option<Vec<Rule>> {
    let mut names = BTreeSet::new();
    for key in members.keys {
        let pattern = &workload.patterns[*key];
        let id = pattern.ids.first().filter(|id| pattern.stem(id) == members.stem)?;
        let name = &workload.names[*key][..id.range.end];
        names.insert(name);
        if names.len() > NAMED_GROUPS_MAX || is_generated(&name[id.range.start..]) {
            return None;
        }
    }
    let mut rules = Vec::new();
    for name in names {
        rules.extend(wide_rules(&text_of(name), suffixes, members)?);
    }
    Some(rules)
}

/// Whether `rules` would also group keys that have nothing to do with the members, and that may be many.
fn fits_other_kinds(rules: &[Rule], members: &Members<'_>, workload: &Workload<'_>) -> bool {
    let own_patterns = HashSet::from_iter(members.keys.iter().map(|key| workload.patterns[*key].text.as_str()));
    let mut other_patterns = HashSet::default();
    for (name, pattern) in workload.names.iter().zip(&workload.patterns) {
        if own_patterns.contains(pattern.text.as_str()) || !rules.iter().any(|rule| rule.fits(name)) {
            continue;
        }
        let Some(suffix) = pattern.text.strip_prefix(members.stem) else { return true };
        if suffix.contains(ID) {
            return true;
        }
        // `cart:7:coupon` adds only one key to each cart. But `stats:archive:may` may hold an ID that is too rare to be recognised.
        if !members.stem.contains(ID) {
            if suffix.bytes().filter(|byte| ends_field(*byte)).count() > 1 {
                return true;
            }
            other_patterns.insert(&pattern.text);
        }
    }
    other_patterns.len() > OTHER_NAMES_MAX
}

/// `None` if one of `texts` is no rule, or has no literal word and so fits nearly every key.
fn parse(texts: &[String]) -> Option<Vec<Rule>> {
    if texts.iter().any(|text| !has_word(&text.replace(ID, ""))) {
        return None;
    }
    texts.iter().map(|text| text.parse().ok()).collect()
}

fn has_word(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_alphabetic())
}

/// Rules may miss this part of their members, because the alternative is to rename them all.
const MISSED_SHARE_MAX: f64 = 0.02;

const SPELT_STEMS_MAX: usize = 4;
/// A longer ID may be a date or a process ID, which would soon change.
const SPELT_ID_BYTES_MAX: usize = 3;

/// weft compares each key with each rule.
const SUFFIX_RULES_MAX: usize = 8;
const NAMED_GROUPS_MAX: usize = 16;

const OTHER_NAMES_MAX: usize = 2;
