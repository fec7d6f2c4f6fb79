//! The file as it is written: a mirror of `proxy.yaml` in which every key is optional.
//!
//! Serde finds errors of shape (unknown keys, wrong types), and [`parse`] rewords its texts. `read` checks the rest and uses [`line_of`] to
//! find the line of a key. That is a second pass over the text, which follows the key's path and stops there.

use std::fmt::{self, Formatter};

use serde::Deserialize;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{self, DeserializeSeed, Deserializer, Error as _, IgnoredAny, IntoDeserializer, MapAccess, SeqAccess, Visitor};

use super::error::ConfigError;
use super::text::misleading;
use super::tls::YesNo;
use super::value::{Loose, Millis, Text};
use super::{
    Isolation, LogFormat, LogLevel, MultiKey, PipelineOrder, RawLimits, RawSweep, RawTransactions, RawUpstream, ReadFrom, Secret, Spread,
};
use crate::ring::{Char, Distribution, Hash};

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawConfig {
    pub(super) listen: Option<RawListen>,
    pub(super) cluster_announce: Option<Text>,
    pub(super) password: Option<Secret>,
    pub(super) password_file: Option<Text>,
    pub(super) allow_anonymous: Option<Loose<bool>>,
    pub(super) acl_file: Option<Text>,
    pub(super) tls_cert_file: Option<Text>,
    pub(super) tls_key_file: Option<Text>,
    pub(super) tls_ca_cert_file: Option<Text>,
    pub(super) tls_auth_clients: Option<Loose<YesNo>>,
    pub(super) tls_protocols: Option<Text>,
    pub(super) workers: Option<Loose<u64>>,
    pub(super) spread: Option<Loose<Spread>>,
    pub(super) admin: Option<Text>,
    pub(super) hand_over: Option<Text>,
    pub(super) shutdown_delay_ms: Option<Loose<Millis>>,
    pub(super) isolation: Option<Loose<Isolation>>,
    pub(super) pipeline_order: Option<Loose<PipelineOrder>>,
    pub(super) read_from: Option<Loose<ReadFrom>>,
    pub(super) replica_lag_ms_max: Option<Loose<Millis>>,
    pub(super) topology: Option<RawTopology>,
    pub(super) affinity: Option<Vec<String>>,
    pub(super) upstream: Option<RawUpstream>,
    pub(super) transactions: Option<RawTransactions>,
    pub(super) sweep: Option<RawSweep>,
    pub(super) limits: Option<RawLimits>,
    pub(super) log: Option<RawLog>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawTopology {
    pub(super) cluster: Option<RawCluster>,
    #[serde(rename = "static")]
    pub(super) fixed: Option<RawStatic>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawCluster {
    pub(super) seeds: Option<Vec<Text>>,
    pub(super) refresh_interval_ms: Option<Loose<Millis>>,
    pub(super) databases: Option<Loose<u64>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawStatic {
    pub(super) databases: Option<Loose<u64>>,
    pub(super) default_database: Option<Loose<u64>>,
    pub(super) shared: Option<Loose<bool>>,
    pub(super) distribution: Option<Loose<Distribution>>,
    pub(super) hash: Option<Loose<Hash>>,
    pub(super) hash_char: Option<Loose<Char>>,
    pub(super) hash_tag: Option<String>,
    pub(super) shards: Option<Vec<RawShard>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawShard {
    pub(super) name: Option<Text>,
    pub(super) address: Option<Text>,
    pub(super) sentinel: Option<RawSentinel>,
    pub(super) slots: Option<Vec<RawSlots>>,
    pub(super) weight: Option<Loose<u64>>,
    pub(super) server_name: Option<Text>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawSentinel {
    pub(super) master: Option<Text>,
    pub(super) sentinels: Option<Vec<Text>>,
    pub(super) plain: Option<Loose<bool>>,
    pub(super) username: Option<Text>,
    #[serde(default, deserialize_with = "password")]
    pub(super) password: Option<Secret>,
    pub(super) password_file: Option<Text>,
}

/// A password for which a missing value is an empty text, since a template may have lost it.
fn password<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Secret>, D::Error> {
    let text = String::deserialize(deserializer)?;
    Ok((!["null", "~"].contains(&&*text)).then(|| Secret::new(&text)))
}

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "neither a slot number nor a range such as \"0-5460\"")]
pub(super) enum RawSlots {
    One(u64),
    Range(String),
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawOverride {
    pub(super) addresses: Vec<Text>,
    pub(super) username: Option<Text>,
    pub(super) password: Option<Secret>,
    pub(super) password_file: Option<Text>,
    pub(super) tls: Option<Loose<bool>>,
    pub(super) tls_ca_cert_file: Option<Text>,
    pub(super) tls_cert_file: Option<Text>,
    pub(super) tls_key_file: Option<Text>,
    pub(super) tls_server_name: Option<Text>,
}

/// One endpoint, or a list of them.
#[derive(Debug)]
pub(super) struct RawListen(pub(super) Vec<Text>);

impl<'de> Deserialize<'de> for RawListen {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OneOrMore;
        impl<'de> Visitor<'de> for OneOrMore {
            type Value = RawListen;

            fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
                f.write_str("an address with a port, or a list of them")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<RawListen, E> {
                Text::deserialize(text.into_deserializer()).map(|text| RawListen(vec![text]))
            }

            fn visit_u64<E: de::Error>(self, port: u64) -> Result<RawListen, E> {
                Ok(RawListen(vec![Text(port.to_string())]))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<RawListen, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(list)).map(RawListen)
            }
        }
        deserializer.deserialize_any(OneOrMore)
    }
}

/// One word for all classes of commands, or one for each.
#[derive(Debug)]
pub(super) enum RawMultiKey {
    All(MultiKey),
    Each(RawMultiKeys),
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawMultiKeys {
    pub(super) reads: Option<Loose<MultiKey>>,
    pub(super) writes: Option<Loose<MultiKey>>,
    pub(super) deletes: Option<Loose<MultiKey>>,
    pub(super) computed: Option<Loose<MultiKey>>,
    pub(super) scripts: Option<Loose<MultiKey>>,
}

/// Written by hand, so that an error names the wrong word or key.
impl<'de> Deserialize<'de> for RawMultiKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = RawMultiKey;

            fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
                f.write_str("`atomic`, `split` or `reject`, or one of these for each of reads, writes, deletes, computed, scripts")
            }

            fn visit_str<E: de::Error>(self, word: &str) -> Result<RawMultiKey, E> {
                Loose::deserialize(word.into_deserializer()).map(|Loose(what)| RawMultiKey::All(what))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<RawMultiKey, A::Error> {
                RawMultiKeys::deserialize(MapAccessDeserializer::new(map)).map(RawMultiKey::Each)
            }
        }
        deserializer.deserialize_any(Either)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawLog {
    pub(super) level: Option<Loose<LogLevel>>,
    pub(super) format: Option<Loose<LogFormat>>,
}

/// Reads the shape of `text`. An empty file is an empty configuration.
pub(super) fn parse(text: &str, file: &str) -> Result<RawConfig, ConfigError> {
    let config: Option<RawConfig> =
        serde_yaml::from_str(text).map_err(|error| shape_error(text, file, &error, "see the documented sample `proxy.yaml`"))?;
    Ok(config.unwrap_or_default())
}

/// The keys that have keys with single values below them.
pub(super) const SECTIONS: [&str; 5] = ["upstream", "transactions", "sweep", "limits", "log"];

/// Whether a file can have the key at `path`, such as `log.level`.
pub(super) fn is_key(path: &str) -> bool {
    let is_plain = path.len() < 100 && path.bytes().all(|byte| byte.is_ascii_lowercase() || b"_.".contains(&byte));
    is_plain && serde_yaml::from_str::<Option<RawConfig>>(&nested(path, "null")).is_ok()
}

/// The paths of all keys at the top level and in the [`SECTIONS`].
pub(super) fn keys() -> Vec<String> {
    let mut keys = Vec::new();
    for prefix in std::iter::once(String::new()).chain(SECTIONS.map(|section| format!("{section}."))) {
        // Serde lists the fields of a struct in its error about an unknown one.
        if let Err(error) = serde_yaml::from_str::<RawConfig>(&nested(&format!("{prefix}_"), "null")) {
            keys.extend(error.to_string().split('`').skip(3).step_by(2).map(|key| format!("{prefix}{key}")));
        }
    }
    keys
}

/// The line that sets the key at `path` to `value`: `log: {level: info}`.
fn nested(path: &str, value: &str) -> String {
    format!("{}: {value}{}", path.replace('.', ": {"), "}".repeat(path.matches('.').count()))
}

/// The line, counted from one, of the key at `path`, such as `topology.static.shards[1].name`. For a key that is not in `text`, the line of
/// its nearest parent.
pub(super) fn line_of(text: &str, path: &str) -> Option<usize> {
    let steps: Vec<&str> = path.split(['.', '[']).map(|step| step.trim_end_matches(']')).filter(|step| !step.is_empty()).collect();
    (1..=steps.len()).rev().find_map(|len| {
        let stop = Seek(&steps[..len]).deserialize(serde_yaml::Deserializer::from_str(text)).err()?;
        Some(stop.location()?.line())
    })
}

/// An error about `key`, on `line` of `text`. If the line has a character that misleads the eye, the error names that.
pub(super) fn error(text: &str, file: &str, line: Option<usize>, key: &str, problem: String, remedy: String) -> ConfigError {
    match line.and_then(|line| misleading(text, line)) {
        Some((line, (problem, remedy))) => ConfigError::new(file, Some(line), "", problem, remedy),
        None => ConfigError::new(file, line, key, problem, remedy),
    }
}

/// Whether the text has a password or a password file without a value in `section`: what a template leaves if a variable is empty.
pub(super) fn blank_password(text: &str, section: &str) -> Option<&'static str> {
    /// A value as it is written. `~` and `null` are no empty value.
    #[derive(Default)]
    struct Verbatim(Option<String>);

    impl<'de> Deserialize<'de> for Verbatim {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            String::deserialize(deserializer).map(|text| Self(Some(text)))
        }
    }

    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Section {
        password: Verbatim,
        password_file: Verbatim,
        upstream: Option<Box<Self>>,
        overrides: Option<Vec<Self>>,
    }

    let top: Section = serde_yaml::from_str(text).unwrap_or_default();
    let section = match section.strip_prefix("upstream.overrides[") {
        Some(index) => top.upstream?.overrides?.into_iter().nth(index.strip_suffix("].")?.parse().ok()?)?,
        None if section.is_empty() => top,
        None => *top.upstream.unwrap_or_default(),
    };
    let is_blank = |value: &Verbatim| value.0.as_ref().is_some_and(String::is_empty);
    match () {
        () if is_blank(&section.password) => Some("password"),
        () if is_blank(&section.password_file) => Some("password_file"),
        () => None,
    }
}

/// Turns Serde's `path: text at line 7 column 3` into file, line, key, problem and remedy. `help` is the remedy of last resort.
///
/// Serde's text may repeat a value. A mistake can make any part of a line a password, so the message repeats only words that are almost known.
pub(super) fn shape_error(document: &str, file: &str, failure: &serde_yaml::Error, help: &str) -> ConfigError {
    let line = failure.location().map(|at| at.line());
    let text = failure.to_string();
    if let Some((problem, start)) = unfinished(&text) {
        return error(
            document,
            file,
            Some(start),
            "",
            problem,
            "write `key: value`, with a space after the colon, and close each quote".into(),
        );
    }
    let text = text.rsplit_once(" at line ").map_or(text.as_str(), |(text, _)| text);
    let (path, text) = match text.split_once(": ") {
        Some((path, rest)) if !path.contains(' ') => (path, rest),
        _ => ("", text),
    };
    let fail = |key: &str, problem: String, remedy: String| error(document, file, line, key, problem, remedy);
    let child = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
    // What was expected comes last, and is the program's own text.
    let (found, expected) = text.rsplit_once(", expected ").unwrap_or((text, ""));
    let known: Vec<&str> = expected.split('`').skip(1).step_by(2).collect();
    let word = found.split_once('`').and_then(|(_, rest)| rest.strip_suffix('`')).unwrap_or_default();
    match (found.split_once('`').map_or(found, |(kind, _)| kind).trim_end(), closest(word, &known)) {
        ("unknown field", _) if word == "subscriber_gap" => fail(
            word,
            "no longer a setting: a subscriber that may have missed a message always loses its connection".into(),
            "delete it".into(),
        ),
        ("unknown field", _) if let Some(key) = misplaced(path, word) => {
            fail(&child(word), "not a key at this level".into(), format!("set `{key}`, which in a file is {}", nested(&key, "…")))
        }
        ("unknown field", None) if word.contains('.') => {
            fail(path, "unknown key with a dot".into(), "write `section.key` as `section: {key: …}`, and check its spelling".into())
        }
        ("unknown field", Some(meant)) => fail(&child(word), "unknown key".into(), format!("did you mean `{meant}`?")),
        ("unknown field", None) => fail(path, "unknown key".into(), format!("known here: {}", known.join(", "))),
        ("unknown variant", Some(meant)) => {
            fail(path, format!("`{word}` is not one of {}", known.join(", ")), format!("did you mean `{meant}`?"))
        }
        ("unknown variant", None) => fail(path, "an unknown word".into(), format!("known here: {}", known.join(", "))),
        ("duplicate field", _) => {
            let key = child(word);
            ConfigError::new(file, line_of(document, &key), &key, "given twice".into(), "keep one of the two".into())
        }
        _ if path.ends_with("password") => fail(path, "not a text".into(), "put the password in quotes".into()),
        _ if expected == "a string" => fail(path, "not a text".into(), QUOTE.into()),
        _ if !expected.is_empty() => fail(path, format!("not {}", plain(expected)), help.into()),
        _ if text.contains("environment variable") => fail(path, text.to_owned(), "set it, or write the value itself".into()),
        _ if serde_yaml::from_str::<IgnoredAny>(document).is_err() => {
            fail(path, text.to_owned(), format!("{QUOTE}; else check the indentation and the brackets"))
        }
        _ => fail(path, text.to_owned(), help.into()),
    }
}

const QUOTE: &str = "if a value has one of { } [ ] , * & @ %, quote it";

/// The path of the key that is meant by `word` below `parent`, if that is written with dots or in the wrong section.
fn misplaced(parent: &str, word: &str) -> Option<String> {
    // Keys of a shard or an override have namesakes elsewhere, which mean something else.
    if parent.contains('[') {
        return None;
    }
    let sections = SECTIONS.into_iter().chain(["topology", "topology.static", "topology.cluster"]);
    let elsewhere = sections.map(|section| format!("{section}.{word}"));
    [format!("{parent}.{word}"), word.to_owned()].into_iter().chain(elsewhere).find(|key| is_key(key))
}

/// What is wrong, and the line on which it begins, if the parser has looked for the end of a key or a quoted text in vain. Its error has the line
/// where it gave up.
fn unfinished(text: &str) -> Option<(String, usize)> {
    let found = ["could not find expected ':'", "found unexpected end of stream"].into_iter().find(|found| text.starts_with(found))?;
    let (what, start) = text.split_once(", while scanning ")?.1.split_once(" at line ")?;
    Some((format!("{found}, in {what}"), start.split(' ').next()?.parse().ok()?))
}

/// Serde's names of types, as people call them.
fn plain(expected: &str) -> &str {
    match expected {
        "u32" | "u64" => "a whole number from 0 on",
        "a boolean" => "`true` or `false`",
        "a sequence" => "a list, as [a, b]",
        _ if expected.starts_with("struct ") => "a section: a key, a colon, a space and the value on each line",
        _ if expected.starts_with("enum ") => "a word",
        _ => expected,
    }
}

/// The known word that `word` is a misspelling of.
fn closest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    if let Some(with_unit) = known.iter().find(|candidate| candidate.strip_suffix("_ms") == Some(word)) {
        return Some(with_unit);
    }
    let distance = |candidate: &str| strsim::damerau_levenshtein(word, candidate);
    let (distance, candidate) = known.iter().map(|candidate| (distance(candidate), *candidate)).min()?;
    (distance <= 2.min(candidate.len() / 2)).then_some(candidate)
}

/// Follows a path through a document and fails at its end. The location of that error is the result.
struct Seek<'a>(&'a [&'a str]);

impl<'de> DeserializeSeed<'de> for Seek<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seek<'_> {
    type Value = ();

    /// Every value here is unexpected, so that the visit ends here.
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("another key")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Some((step, rest)) = self.0.split_first() else { return Err(A::Error::custom("found")) };
        while let Some(here) = map.next_key_seed(SeekKey { key: step, last: rest.is_empty() })? {
            if here {
                map.next_value_seed(Seek(rest))?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<(), A::Error> {
        let Some((step, rest)) = self.0.split_first() else { return Err(A::Error::custom("found")) };
        let Ok(before) = step.parse::<usize>() else { return Ok(()) };
        for _ in 0..before {
            seq.next_element::<IgnoredAny>()?;
        }
        seq.next_element_seed(Seek(rest))?;
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(())
    }

    fn visit_str<E: serde::de::Error>(self, _: &str) -> Result<(), E> {
        if self.0.is_empty() { Err(E::custom("found")) } else { Ok(()) }
    }

    fn visit_unit<E: serde::de::Error>(self) -> Result<(), E> {
        self.visit_str("")
    }

    fn visit_bool<E: serde::de::Error>(self, _: bool) -> Result<(), E> {
        self.visit_str("")
    }

    fn visit_u64<E: serde::de::Error>(self, _: u64) -> Result<(), E> {
        self.visit_str("")
    }
}

/// Compares one key of a mapping. Fails at the last key of the path.
struct SeekKey<'a> {
    key: &'a str,
    last: bool,
}

impl<'de> DeserializeSeed<'de> for SeekKey<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for SeekKey<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: serde::de::Error>(self, key: &str) -> Result<bool, E> {
        match key == self.key {
            true if self.last => Err(E::custom("found")),
            here => Ok(here),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a: 1\nb:\n  c:\n    - {x: 1, y: 2}\n    - x: 3\n      y: [4, 5]\n# comment\nd: {e: {f: 1}}\n";

    #[test]
    fn a_key_is_found_on_its_line_in_block_and_flow_style() {
        for (path, line) in [("a", 1), ("b", 2), ("b.c", 3), ("b.c[0].y", 4), ("b.c[1]", 5), ("b.c[1].y[1]", 6), ("d.e.f", 8)] {
            assert_eq!(line_of(TEXT, path), Some(line), "{path}");
        }
    }

    #[test]
    fn a_missing_key_is_looked_for_where_it_is_missing() {
        for (path, line) in [("b.z", Some(2)), ("b.c[7].x", Some(3)), ("b.c[1].z", Some(5)), ("a.b", Some(1)), ("z", None)] {
            assert_eq!(line_of(TEXT, path), line, "{path}");
        }
    }
}
