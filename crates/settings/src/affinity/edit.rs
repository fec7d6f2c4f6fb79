//! Lists of rules as an operator writes and changes them.

use std::str::FromStr;

use super::{PRESETS, RULES_MAX, Rule};

/// An entry of `affinity`: a rule, or the rules of a preset.
#[derive(Clone, Debug)]
pub struct Entry(Vec<Rule>);

/// Rules to remove from a list, and rules to append to it after that.
#[derive(Clone, Debug, Default)]
pub struct Edit {
    /// A rule that the list has keeps its place.
    add: Vec<Rule>,
    remove: Vec<Rule>,
}

impl FromStr for Entry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return text.parse::<Rule>().map(|rule| Self(vec![rule])).map_err(|error| error.to_string());
        }
        let presets = Vec::from_iter(PRESETS.iter().map(|(name, _)| *name)).join(", ");
        Rule::preset(text).map(Self).ok_or_else(|| format!("name one of {presets}, or write a rule such as 'cart:{{user}}:*'"))
    }
}

impl Edit {
    /// Removes the rules of the entries `remove`, and appends those of `add`.
    pub fn new(add: Vec<Entry>, remove: Vec<Entry>) -> Self {
        let rules = |entries: Vec<Entry>| Vec::from_iter(entries.into_iter().flat_map(|entry| entry.0));
        Self { add: rules(add), remove: rules(remove) }
    }

    /// Whether it names no rule.
    pub fn is_empty(&self) -> bool {
        self.add.is_empty() && self.remove.is_empty()
    }

    /// Whether a change from the rules `before` to `after` does what it asks for. The order counts, because the first rule that fits wins.
    pub fn is_met_by(&self, before: &[Rule], after: &[Rule]) -> bool {
        let is_removed = |rule: &Rule| !after.contains(rule) || self.add.contains(rule);
        if !self.add.iter().all(|rule| after.contains(rule)) || !self.remove.iter().all(is_removed) {
            return false;
        }
        // From the first rule that it appends, the list may have only its rules, in its order.
        let is_appended = |rule: &Rule| self.add.contains(rule) && (self.remove.contains(rule) || !before.contains(rule));
        let mut added = self.add.iter();
        after.iter().skip_while(|rule| !is_appended(rule)).all(|rule| added.any(|next| next == rule))
    }

    /// A rule that it would add in vain, because `rules` have it.
    pub fn repeated(&self, rules: &[Rule]) -> Option<&Rule> {
        self.add.iter().find(|rule| rules.contains(rule) && !self.remove.contains(rule))
    }

    /// What it makes of `rules`.
    ///
    /// # Errors
    /// It removes a rule that is not there, adds one that no key would reach, or adds too many.
    pub fn apply(&self, rules: &[Rule]) -> Result<Vec<Rule>, String> {
        if let Some(absent) = self.remove.iter().find(|rule| !rules.contains(rule)) {
            return Err(format!("there is no rule `{absent}`; the shards have `{}`", yaml(rules)));
        }
        let mut edited = rules.to_vec();
        edited.retain(|rule| !self.remove.contains(rule));
        for rule in &self.add {
            if edited.contains(rule) {
                continue;
            }
            if let Some(earlier) = edited.iter().find(|earlier| earlier.shadows(rule)) {
                return Err(format!("`{earlier}` comes first, and takes all keys of `{rule}`; pass --remove-affinity for it"));
            }
            if edited.len() >= RULES_MAX {
                return Err(format!("there would be more than {RULES_MAX} rules"));
            }
            edited.push(rule.clone());
        }
        Ok(edited)
    }
}

/// The line of `proxy.yaml` for `rules`. It names presets, because one of them has a rule that a file cannot spell.
pub fn yaml(mut rules: &[Rule]) -> String {
    let mut entries: Vec<&str> = Vec::new();
    while let Some(first) = rules.first() {
        let preset = PRESETS.iter().find(|(name, _)| Rule::preset(name).is_some_and(|preset| rules.starts_with(&preset)));
        entries.push(preset.map_or(first.text.as_str(), |(name, _)| *name));
        rules = &rules[preset.map_or(1, |(_, texts)| texts.len())..];
    }
    format!("affinity: {entries:?}")
}

impl Rule {
    /// Whether it is sure to fit every key that `later` fits.
    fn shadows(&self, later: &Self) -> bool {
        let is_alike = self.before == later.before && self.behind == later.behind && self.open == later.open;
        is_alike || self.open && self.group(later.before.as_bytes()).is_some()
    }
}
