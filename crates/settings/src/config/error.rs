//! Errors in a configuration. The message suffices to correct them.

use std::fmt;
use std::io;

/// An invalid configuration. Shown as `file:line: key: what is wrong; what to do`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    file: String,
    line: Option<usize>,
    /// Dotted, as `topology.static.shards[1].address`. Empty if the error is not about a single key.
    key: String,
    problem: String,
    remedy: String,
}

impl ConfigError {
    /// A `problem` with the setting `key` in `file`.
    pub fn new(file: &str, line: Option<usize>, key: &str, problem: String, remedy: String) -> Self {
        Self { file: file.into(), line, key: key.into(), problem, remedy }
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }

    /// The same error about a text that weft has made from `file`. `origin` turns its key into the line and the key there.
    pub(super) fn traced(self, file: &str, origin: impl FnOnce(&str) -> (Option<usize>, String)) -> Self {
        let (line, key) = origin(&self.key);
        Self { file: file.into(), line, key, ..self }
    }

    /// The same error in other words. `reword` gets the section of the key, and a text.
    pub(super) fn reworded(self, reword: impl Fn(&str, &str) -> String) -> Self {
        let section = self.key.split('.').next().unwrap_or_default();
        let problem = reword(section, &self.problem);
        let remedy = reword(section, &self.remedy);
        Self { problem, remedy, ..self }
    }

    /// The same error, with `summary` before its problem.
    pub(super) fn introduced(self, summary: &str) -> Self {
        let problem = format!("{summary}: {}", self.problem);
        Self { problem, ..self }
    }

    pub(super) fn unreadable(file: &str, error: &io::Error) -> Self {
        let remedy = "name a readable file with --config, or copy the documented sample `proxy.yaml`".into();
        Self::new(file, None, "", format!("cannot be read: {error}"), remedy)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file)?;
        if let Some(line) = self.line {
            write!(f, ":{line}")?;
        }
        if !self.key.is_empty() {
            write!(f, ": {}", self.key)?;
        }
        write!(f, ": {}; {}", self.problem, self.remedy)
    }
}

impl std::error::Error for ConfigError {}
