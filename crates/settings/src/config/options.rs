//! The options of the command line that replace settings of a file or variables.

use super::ConfigError;
use super::raw::{RawConfig, RawListen};
use super::value::Text;

/// The values of `--listen` and `--admin`, as they were typed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Each value is one address, or several with commas.
    pub listen: Vec<String>,
    /// The address of the admin port.
    pub admin: Option<String>,
}

impl Options {
    /// Replaces the settings before they are validated, so that an option passes the same checks as a line of the file.
    pub(super) fn apply(&self, raw: &mut RawConfig) {
        if !self.listen.is_empty() {
            let addresses = self.listen.iter().flat_map(|value| value.split(','));
            raw.listen = Some(RawListen(addresses.map(|address| Text(address.trim().to_owned())).collect()));
        }
        if let Some(admin) = &self.admin {
            raw.admin = Some(Text(admin.clone()));
        }
    }

    /// The option that replaces `key`, if it is given.
    pub(super) fn replacing(&self, key: &str) -> Option<&'static str> {
        match key.split('[').next()? {
            "listen" if !self.listen.is_empty() => Some("--listen"),
            "admin" if self.admin.is_some() => Some("--admin"),
            _ => None,
        }
    }

    /// Makes an `error` about a replaced setting name the option instead of a line of the file.
    pub(super) fn locate(&self, error: ConfigError) -> ConfigError {
        match self.replacing(error.key()) {
            Some(option) => error.traced(option, |_| (None, String::new())),
            None => error,
        }
    }
}
