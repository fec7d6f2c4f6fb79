//! Which keys belong together: groups of keys that are placed on a shard as a whole.
//!
//! Scripts compute names of keys from those that they were given, such as `bull:mail:wait` from `bull:mail:`. On one server that works. On
//! several it works if all such keys are on the same shard, so that the shard with the script's keys has the others too. A hash tag in the
//! keys ensures that. In a cluster there is no other way, because the servers compute the slots. With static shards, an application may not
//! use hash tags. Then a rule in the configuration does the same:
//!
//! | rule | key | group |
//! |---|---|---|
//! | `bull:{queue}:*` | `bull:mail:wait`, `bull:mail:` | `bull:mail` |
//! | `bull:{queue}:*` | `bull:mail`, `bull::wait` | none |
//! | `dramatiq:*` | `dramatiq:default.msgs` | `dramatiq` |
//! | no rule fits | `{user:1}:name` | `{user:1}` |
//! | no rule fits | `name` | none |
//!
//! A rule is literal text with at most one capture, the braces, and at most one asterisk, at its end. The capture takes one byte or more,
//! up to the first byte of the text after it. The group is the key up to the end of the capture. For a rule without a capture it is the
//! rule's text up to the asterisk, without the colons before that. The first rule that fits applies. A hash tag applies only if no rule
//! fits.
//!
//! The group is a piece of the key, and its hash slot is the slot of the whole group. So changing a rule means moving keys. The shards
//! store the rules with their layout, and `weft reshard` changes them.
//!
//! A script has to determine groups too, while it runs at its shard: [`Affinity::lua_patterns`] are the same rules for Lua's matcher.

mod edit;

use std::fmt::{self, Display, Formatter, Write};
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weft_redis::slot::{Slot, tagged};

pub use self::edit::{Edit, Entry, yaml};

/// Determines the group of a key. By default only hash tags do that, as in a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Affinity {
    rules: Arc<[Rule]>,
    ignores_tags: bool,
}

/// One rule; see the [module](self).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rule {
    /// The literal text before the capture, or before the asterisk.
    before: String,
    /// The literal text after the capture; `None` if there is no capture.
    behind: Option<String>,
    /// Whether any text may follow.
    open: bool,
    /// The rule as it was written.
    text: String,
}

impl Affinity {
    /// Groups by `rules` and hash tags.
    pub fn new(rules: Vec<Rule>) -> Self {
        Self { rules: rules.into(), ignores_tags: false }
    }

    /// No groups at all, for a placement that separates keys with the same hash tag.
    pub fn none() -> Self {
        Self { ignores_tags: true, ..Self::default() }
    }

    /// Whether a hash tag makes a group.
    pub fn has_tags(&self) -> bool {
        !self.ignores_tags
    }

    /// The group of `key`, a piece of it.
    #[inline]
    pub fn group<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        self.by_rule(key).or_else(|| tagged(key).filter(|_| self.has_tags()))
    }

    /// The beginning of `key` that decides its group: every key that begins so has the same one. `None` if it has no such beginning.
    pub fn stem<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let group = self.group(key)?;
        let position = self.rules.iter().position(|rule| rule.group(key).is_some()).unwrap_or(self.rules.len());
        let len = match self.rules.get(position) {
            Some(Rule { open: false, .. }) => return None,
            Some(Rule { behind: Some(behind), .. }) => group.len() + behind.len(),
            Some(Rule { before, .. }) => before.len(),
            None => memchr::memchr(b'{', key)? + group.len(),
        };
        let stem = &key[..len];
        self.rules[..position].iter().all(|earlier| !earlier.may_fit_from(stem)).then_some(stem)
    }

    /// The slot of `key`: that of its group, if it has one. There is no search for a hash tag, because the slot of the key is that of the
    /// tag anyway.
    #[inline(always)]
    pub fn slot(&self, key: &[u8]) -> Slot {
        Slot::of(self.by_rule(key).unwrap_or(key))
    }

    #[inline]
    fn by_rule<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        self.rules.iter().find_map(|rule| rule.group(key))
    }

    /// The rules, in the order in which they are tried.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// Whether there is any rule.
    pub fn has_rules(&self) -> bool {
        !self.rules.is_empty()
    }

    /// The rules as patterns for Lua's `string.match`, each a string literal, with the group as their capture.
    pub fn lua_patterns(&self) -> impl Iterator<Item = String> {
        self.rules.iter().map(Rule::lua_pattern)
    }
}

impl Rule {
    /// The rules for the application called `name`.
    pub fn preset(name: &str) -> Option<Vec<Self>> {
        let (_, rules) = PRESETS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?;
        rules.iter().map(|rule| rule.parse().ok()).collect()
    }

    /// Whether it gives `key` a group.
    pub fn fits(&self, key: &[u8]) -> bool {
        self.group(key).is_some()
    }

    fn group<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let rest = key.strip_prefix(self.before.as_bytes())?;
        let (end, rest) = match self.behind.as_deref().map(str::as_bytes) {
            None => (self.name().len(), rest),
            Some(behind) => {
                let len = behind.first().map_or(Some(rest.len()), |stop| memchr::memchr(*stop, rest)).filter(|len| *len > 0)?;
                (self.before.len() + len, rest[len..].strip_prefix(behind)?)
            }
        };
        (self.open || rest.is_empty()).then_some(&key[..end])
    }

    /// Whether it fits some key that begins with `start`.
    fn may_fit_from(&self, start: &[u8]) -> bool {
        let Some(rest) = start.strip_prefix(self.before.as_bytes()) else { return self.before.as_bytes().starts_with(start) };
        let is_undecided = self.behind.as_deref().map(str::as_bytes).is_some_and(|behind| {
            let capture_end = behind.first().and_then(|stop| memchr::memchr(*stop, rest));
            capture_end.is_none_or(|end| end > 0 && behind.starts_with(&rest[end..]))
        });
        is_undecided || self.group(start).is_some()
    }

    /// The group of a rule without capture.
    fn name(&self) -> &str {
        if self.open { self.before.trim_end_matches(':') } else { &self.before }
    }

    fn lua_pattern(&self) -> String {
        let pattern = match &self.behind {
            None => format!("^({}){}", escaped(self.name()), escaped(&self.before[self.name().len()..])),
            Some(behind) => {
                let capture = behind.chars().next().map_or(".+".to_owned(), |stop| format!("[^{}]+", escaped(&stop.to_string())));
                format!("^({}{capture}){}", escaped(&self.before), escaped(behind))
            }
        };
        let end = if self.open { "" } else { "$" };
        let literal = (pattern + end).bytes().fold(String::new(), |mut literal, byte| {
            // A string literal of escaped bytes, none of which has a special meaning.
            let _ = write!(literal, "\\{byte:03}");
            literal
        });
        format!("'{literal}'")
    }
}

impl FromStr for Rule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(RuleError("a rule has printable ASCII characters and no blanks"));
        }
        let (body, open) = text.strip_suffix('*').map_or((text, false), |body| (body, true));
        if body.contains('*') {
            return Err(RuleError("an asterisk stands only at the end"));
        }
        let rule = |before: &str, behind: Option<&str>| Self {
            before: before.to_owned(),
            behind: behind.map(str::to_owned),
            open,
            text: text.to_owned(),
        };
        let Some((before, rest)) = body.split_once('{') else {
            let rule = rule(body, None);
            return if rule.name().is_empty() || body.contains('}') { Err(RuleError("a rule names a group")) } else { Ok(rule) };
        };
        let named = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        match rest.split_once('}').filter(|(name, _)| named(name) && !before.contains('}')) {
            Some((_, "")) if open => Err(RuleError("where a capture ends must be told by text between it and the asterisk")),
            Some((_, behind)) if !behind.contains(['{', '}']) => Ok(rule(before, Some(behind))),
            _ => Err(RuleError("a rule has one capture at most, written {name}")),
        }
    }
}

impl TryFrom<String> for Rule {
    type Error = RuleError;

    fn try_from(text: String) -> Result<Self, RuleError> {
        text.parse()
    }
}

impl From<Rule> for String {
    fn from(rule: Rule) -> Self {
        rule.text
    }
}

impl Display for Rule {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// An error in the text of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuleError(&'static str);

impl Display for RuleError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Applications whose scripts compute names of keys, with the rules that keep those together. Some of them let users change the prefix of
/// their keys. That needs rules of the user's own.
pub const PRESETS: &[(&str, &[&str])] =
    &[("bullmq", &["bull:{queue}:*"]), ("dramatiq", &["dramatiq", "dramatiq:*"]), ("channels_redis", &["asgi*"])];

/// Each key is compared with each rule.
pub const RULES_MAX: usize = 64;

/// A Lua pattern that matches exactly `text`. All bytes of it are ASCII.
fn escaped(text: &str) -> String {
    text.chars().flat_map(|c| (!c.is_ascii_alphanumeric()).then_some('%').into_iter().chain([c])).collect()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn affinity(rules: &[&str]) -> Affinity {
        Affinity::new(rules.iter().map(|rule| rule.parse().unwrap()).collect())
    }

    fn group(affinity: &Affinity, key: &'static str) -> Option<&'static str> {
        affinity.group(key.as_bytes()).map(|group| std::str::from_utf8(group).unwrap())
    }

    #[test]
    fn a_rule_says_which_keys_belong_together() {
        let affinity = affinity(&["bull:{queue}:*", "dramatiq", "dramatiq:*", "cart.{user}", "{tenant}::end", "asgi*"]);
        for (key, expected) in [
            ("bull:mail:wait", Some("bull:mail")),
            ("bull:mail:", Some("bull:mail")),
            ("bull:mail", None),
            ("bull::wait", None),
            ("bull:{a}:wait", Some("bull:{a}")),
            ("dramatiq", Some("dramatiq")),
            ("dramatiq:default.msgs", Some("dramatiq")),
            ("dramatiq-results:x", None),
            ("cart.7", Some("cart.7")),
            ("cart.", None),
            ("acme::end", Some("acme")),
            ("acme::end:more", None),
            ("acme:x::end", None),
            ("asgispecific.x!", Some("asgi")),
            ("{user:1}:name", Some("{user:1}")),
            ("a{b}{c}", Some("{b}")),
            ("a{}b", None),
            ("a{b", None),
            ("", None),
        ] {
            assert_eq!(group(&affinity, key), expected, "{key}");
        }
    }

    #[test]
    fn every_key_that_begins_with_a_stem_is_of_its_group() {
        let spelt = |len: u32| (0..4_usize.pow(len)).map(move |number| Vec::from_iter((0..len).map(|at| b"a:{}"[number >> (2 * at) & 3])));
        let keys = Vec::from_iter((0..=7).flat_map(spelt));
        for rules in [&[][..], &["a", "a:*"], &["a{id}:*", "a{id}"], &["a{id}::a", "a:a*", "a*"], &["{id}:a*", "{id}:*"]] {
            let affinity = affinity(rules);
            let stems =
                std::collections::HashMap::<_, _>::from_iter(keys.iter().filter_map(|key| affinity.stem(key).zip(affinity.group(key))));
            for key in &keys {
                for group in (0..=key.len()).filter_map(|len| stems.get(&key[..len])) {
                    assert_eq!(affinity.group(key), Some(*group), "{rules:?} {}", key.escape_ascii());
                }
            }
        }
        let affinity = affinity(&["bull:{queue}:*", "dramatiq", "dramatiq:*"]);
        for (key, stem) in
            [("bull:mail:1", Some("bull:mail:")), ("dramatiq:x", Some("dramatiq:")), ("a{b}c", Some("a{b}")), ("bull:{b}", None)]
        {
            assert_eq!(affinity.stem(key.as_bytes()), stem.map(str::as_bytes), "{key}");
        }
    }

    #[test]
    fn keys_of_a_group_share_its_slot() {
        let ruled = affinity(&["bull:{queue}:*"]);
        assert_eq!(ruled.slot(b"bull:mail:wait"), Slot::of(b"bull:mail"));
        assert_eq!(ruled.slot(b"bull:{mail}:wait"), Slot::of(b"mail"));
        for affinity in [ruled, affinity(&[]), Affinity::default()] {
            for key in [&b"{user:1}:name"[..], b"name", b"", b"}{", b"a{}b"] {
                assert_eq!(affinity.slot(key), Slot::of(key));
            }
        }
    }

    #[test]
    fn without_rules_a_group_is_a_hash_tag_and_its_slot_that_of_the_key() {
        for (key, expected) in [("{a}b", Some("{a}")), ("x{a}{b}", Some("{a}")), ("{}{a}", None), ("{a", None), ("{{a}}", Some("{{a}"))] {
            assert_eq!(group(&Affinity::default(), key), expected, "{key}");
            assert_eq!(Affinity::default().slot(key.as_bytes()), Slot::of(key.as_bytes()), "{key}");
        }
    }

    #[test]
    fn the_lua_patterns_are_the_rules() {
        let pattern = |rule: &str| {
            let literal = affinity(&[rule]).lua_patterns().next().unwrap();
            let bytes = literal.trim_matches('\'').split('\\').skip(1).map(|number| number.parse::<u8>().unwrap());
            String::from_utf8(bytes.collect()).unwrap()
        };
        assert_eq!(pattern("bull:{queue}:*"), "^(bull%:[^%:]+)%:");
        assert_eq!(pattern("cart.{user}"), "^(cart%..+)$");
        assert_eq!(pattern("dramatiq:*"), "^(dramatiq)%:");
        assert_eq!(pattern("dramatiq"), "^(dramatiq)$");
    }

    #[test]
    fn what_names_no_group_is_no_rule() {
        for text in ["", "*", ":*", "a*b", "a*b*", "{}", "{a}{b}", "{a}*", "a{b", "a}b", "}{a}", "a{b c}:*", "ä:*", "{a}:{b}:*", "a b*"] {
            assert!(text.parse::<Rule>().is_err(), "{text}");
        }
        for (name, rules) in PRESETS {
            assert_eq!(Rule::preset(name).map(|rules| rules.len()), Some(rules.len()), "{name}");
        }
        assert_eq!(Rule::preset("sidekiq"), None);
    }
}
