//! The keys that some of a script's commands may use.

use std::collections::HashSet;

use super::keys::{Name, Words};
use super::{TEMPLATES_MAX, fill_in};
use crate::command::CommandSpec;

/// Such keys in terms of KEYS and ARGV. `None` stands for any key.
#[derive(Debug, Default)]
pub(super) struct KeyTemplates(Option<Vec<Name>>);

/// Such keys for one call of the script.
#[derive(Debug, Default)]
pub struct KeySet {
    names: HashSet<Vec<u8>>,
    prefixes: Vec<Vec<u8>>,
}

impl KeyTemplates {
    pub(super) fn empty() -> Self {
        Self(Some(Vec::new()))
    }

    pub(super) fn is_any(&self) -> bool {
        self.0.is_none()
    }

    /// Adds all keys of a call of `spec`.
    pub(super) fn add(&mut self, spec: &'static CommandSpec, words: &Words) {
        self.0 = self.0.take().and_then(|mut names| {
            for name in words.keys(spec).ok()? {
                if !names.contains(name) {
                    names.push(name.clone());
                }
                if names.len() > TEMPLATES_MAX {
                    return None;
                }
            }
            Some(names)
        });
    }

    /// The keys for a call with these KEYS and ARGV. `None` if it may be any key.
    pub(super) fn fill_in(&self, keys: &[&[u8]], args: &[&[u8]]) -> Option<KeySet> {
        let mut names = Vec::new();
        for template in self.0.as_ref()? {
            fill_in(template, false, keys, args, &mut names).ok()?;
        }
        let mut set = KeySet::default();
        for name in names {
            if name.is_prefix {
                set.prefixes.push(name.text);
            } else {
                set.names.insert(name.text);
            }
        }
        Some(set)
    }
}

impl KeySet {
    /// Whether the commands may use `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.names.contains(key) || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}
