//! What is logged, and how.

use std::path::Path;

use serde::Deserialize;
use serde_yaml::Value;

use super::value::Loose;
use super::variables::peek;

/// What is logged, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The least important events that are logged.
    pub level: LogLevel,
    /// How a line is written.
    pub format: LogFormat,
}

impl Default for LogConfig {
    fn default() -> Self {
        // Starts, stops, changes of the topology and faults; nothing for each command.
        Self { level: LogLevel::Info, format: LogFormat::Text }
    }
}

/// How important an event must be to be logged. The aliases are Redis's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the names are the usual ones")]
pub enum LogLevel {
    #[serde(alias = "nothing")]
    Error,
    #[serde(alias = "warning")]
    Warn,
    #[serde(alias = "notice")]
    Info,
    #[serde(alias = "verbose")]
    Debug,
    Trace,
}

/// How a log line is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

impl LogFormat {
    /// The format that the `file` asks for, whatever else is wrong with its settings. Without a file, that of the environment.
    pub fn asked_by(file: Option<&Path>) -> Option<Self> {
        let word = match file {
            Some(file) => peek(file)?["log"]["format"].clone(),
            None => Value::from("${WEFT_LOG_FORMAT}"),
        };
        Loose::deserialize(word).ok().map(|Loose(format)| format)
    }
}
