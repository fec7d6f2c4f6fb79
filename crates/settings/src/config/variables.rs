//! The `WEFT_` variables: which setting each stands for, and warnings about those that have no effect.
//!
//! A warning never repeats a value, which may be a password.
//!
//! The variables that Kubernetes sets for a Service get no warning, and none do if the file is a pipe. Without a file, an unknown key in a
//! known section, such as `WEFT_LOG_LEVL`, is an error.

use std::path::Path;

use serde_yaml::Value;

use super::raw::{self, SECTIONS, is_key};
use super::{Options, UPSTREAM_VARIABLE, expansion};
use crate::encoding;

/// The variables that tests and benchmarks use to steer weft. They also work beside a file.
pub const TEST_SWITCHES: &[&str] = &["WEFT_FAILPOINT", "WEFT_ROVING", "WEFT_SMALL_BYTES", "WEFT_THRESHOLD_MIN_MS", "WEFT_WAYS"];

/// The password of the target of `weft replay --against`.
pub const AGAINST_PASSWORD: &str = "WEFT_AGAINST_PASSWORD";

/// The warnings for a command that takes its settings from variables. `has_upstream` says whether `--upstream` is given.
pub fn unused_without_file(options: &Options, has_upstream: bool) -> Vec<String> {
    warnings(|name| {
        let option = match name {
            UPSTREAM_VARIABLE => has_upstream.then_some("--upstream"),
            "WEFT_LISTEN" => options.replacing("listen"),
            _ if let Some(key) = key_of(name) => options.replacing(&key),
            _ => return Some(unknown(name)),
        };
        option.map(|option| format!("{option} replaces it"))
    })
}

/// The warnings for a command that takes its settings from `file`. Only the variables that the file names as `${NAME}` have an effect.
pub fn unused_beside(file: &Path) -> Vec<String> {
    let Some(document) = peek(file) else { return Vec::new() };
    warnings(|name| {
        if refers_to(&document, name) {
            return None;
        }
        let reason = format!("the settings come from {}", file.display());
        Some(match nearest_key(name).as_deref() {
            Some("upstream") => format!("{reason}; set `topology` there"),
            Some(key) => format!("{reason}; set `{key}` there"),
            None => reason,
        })
    })
}

/// The warnings for `weft dev`, which reads no settings.
pub fn unused_by_dev() -> Vec<String> {
    warnings(|_| Some("`weft dev` takes only options".to_owned()))
}

/// A warning for each variable for which there is a `reason` why it has no effect.
fn warnings(reason: impl Fn(&str) -> Option<String>) -> Vec<String> {
    names().filter_map(|name| Some(format!("{} has no effect: {}", name.escape_debug(), reason(&name)?))).collect()
}

/// The names of the variables in the environment that are meant as settings.
pub(super) fn names() -> impl Iterator<Item = String> {
    std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok().filter(|name| name.starts_with(PREFIX))?;
        let is_other =
            TEST_SWITCHES.contains(&name.as_str()) || name == AGAINST_PASSWORD || is_service_variable(&name, &value.to_string_lossy());
        (!is_other).then_some(name)
    })
}

/// Whether Kubernetes sets such a variable for a Service whose name begins with `weft`.
fn is_service_variable(name: &str, value: &str) -> bool {
    let words = Vec::from_iter(name.split('_'));
    let is_address = words.windows(2).any(|pair| matches!(pair, ["SERVICE", "HOST" | "PORT"]));
    let is_port = words.windows(3).any(|triple| matches!(triple, ["PORT", _, "TCP" | "UDP" | "SCTP"]));
    let is_url = name.ends_with("_PORT") && matches!(value.split_once("://"), Some(("tcp" | "udp" | "sctp", _)));
    is_address || is_port || is_url
}

/// The key with a single value that the variable `name` sets. Within a section that may be an unknown key.
pub(super) fn key_of(name: &str) -> Option<String> {
    let key = name.strip_prefix(PREFIX)?.to_lowercase();
    match key.split_once('_') {
        Some((section, key)) if SECTIONS.contains(&section) => Some(format!("{section}.{key}")),
        _ => (key != "listen" && !key.contains('.') && has_variable(&key)).then_some(key),
    }
}

/// Whether a variable can set the key at the path `key`.
pub(super) fn has_variable(key: &str) -> bool {
    let needs_file = ["topology", "affinity", "upstream.overrides"].iter().any(|part| key.starts_with(part));
    !needs_file && !SECTIONS.contains(&key) && is_key(key)
}

/// The name of the variable for `key`.
pub(super) fn variable(key: &str) -> String {
    format!("{PREFIX}{}", key.replace('.', "_").to_uppercase())
}

/// What to tell about a variable that stands for no setting.
pub(super) fn unknown(name: &str) -> String {
    if name.starts_with("WEFT_CONFIG") {
        return "name the file with --config".to_owned();
    }
    match nearest_key(name) {
        Some(key) if key == "upstream" || has_variable(&key) => format!("did you mean `{}`?", variable(&key)),
        Some(key) => format!("only a file for --config can set `{key}`"),
        None => "no setting has this name".to_owned(),
    }
}

/// The key whose variable resembles `name` most, with or without its section.
fn nearest_key(name: &str) -> Option<String> {
    let word = name.strip_prefix(PREFIX)?.to_lowercase();
    match word.as_str() {
        "port" | "bind" | "host" => return Some("listen".to_owned()),
        _ if word.starts_with("topology_") => return Some("topology".to_owned()),
        _ => {}
    }
    let mut nearest = None;
    let mut best = SIMILARITY_MIN;
    for key in raw::keys().iter().filter(|key| *key == "upstream" || !SECTIONS.contains(&key.as_str())) {
        for spelling in [key.replace('.', "_").as_str(), key.rsplit('.').next()?] {
            let is_abbreviation = word.len() >= 3 && word.len() < spelling.len() && spelling.starts_with(&word);
            let similarity =
                if is_abbreviation { ABBREVIATION_SIMILARITY } else { strsim::normalized_damerau_levenshtein(&word, spelling) };
            if similarity > best {
                best = similarity;
                nearest = Some(key.clone());
            }
        }
    }
    nearest
}

/// The YAML in `file`, whether or not its settings are valid. `None` for a pipe, which can be read only once.
pub(super) fn peek(file: &Path) -> Option<Value> {
    if !file.is_file() {
        return None;
    }
    let bytes = std::fs::read(file).ok()?;
    serde_yaml::from_str(&encoding::decode(&bytes).ok()?).ok()
}

fn refers_to(document: &Value, name: &str) -> bool {
    match document {
        Value::String(text) => expansion::variables(text).any(|variable| variable == name),
        Value::Sequence(items) => items.iter().any(|item| refers_to(item, name)),
        Value::Mapping(entries) => entries.values().any(|entry| refers_to(entry, name)),
        _ => false,
    }
}

const PREFIX: &str = "WEFT_";

/// With fewer characters in common, a suggestion is more often wrong than right.
const SIMILARITY_MIN: f64 = 0.6;

/// By edit distance alone, `WEFT_UPSTREAM_PASS` would be nearer to `WEFT_UPSTREAM_TLS` than to `WEFT_UPSTREAM_PASSWORD`.
const ABBREVIATION_SIMILARITY: f64 = 0.9;
