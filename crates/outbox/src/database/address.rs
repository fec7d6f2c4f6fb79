//! Where the database is: a URL or `key=value` pairs, as for libpq.
//!
//! `tokio-postgres` reads both forms, but not their TLS settings. So this module takes these out first.

use std::path::PathBuf;

use anyhow::{Result, anyhow, bail};
use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::ChannelBinding;
use weft_settings::config::Secret;

use super::tls::TlsSettings;

/// How to reach the database, and how to log in.
#[derive(Clone)]
pub struct DatabaseAddress {
    pub(super) config: Config,
    pub(super) tls: TlsSettings,
    /// Replaces the password of `config`.
    pub(super) password: Option<Secret>,
}

impl DatabaseAddress {
    /// Reads a URL or `key=value` pairs, and checks the files that they name.
    ///
    /// # Errors
    /// They cannot be used. The error repeats no value, since that may be a part of a password.
    pub fn parse(text: &str) -> Result<Self> {
        let is_url = text.starts_with("postgres://") || text.starts_with("postgresql://");
        let (rest, taken) = if is_url { split_url(text) } else { split_pairs(text) };
        let mut config: Config = rest.parse().map_err(|error| anyhow!(describe(&error)))?;
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            bail!("no host is named");
        }
        if config.get_channel_binding() == ChannelBinding::Require {
            bail!("channel binding is not supported, but sslmode=verify-full is");
        }
        if config.get_application_name().is_none() {
            config.application_name("weft outbox");
        }
        let value = |key: &str| taken.iter().rfind(|(name, _)| name == key).map(|(_, value)| value.as_str());
        let file = |key: &str| value(key).map(PathBuf::from);
        let tls = TlsSettings::new(value("sslmode"), file("sslrootcert"), file("sslcert"), file("sslkey"))?;
        config.ssl_mode(tls.mode);
        Ok(Self { config, tls, password: None })
    }

    /// Whether the text had a password.
    pub fn has_password(&self) -> bool {
        self.config.get_password().is_some()
    }

    /// Logs in with `password` instead.
    pub fn set_password(&mut self, password: Secret) {
        self.password = Some(password);
    }
}

const TLS_KEYS: [&str; 4] = ["sslmode", "sslrootcert", "sslcert", "sslkey"];

/// The text without its TLS settings, and these.
type Split = (String, Vec<(String, String)>);

fn split_url(url: &str) -> Split {
    let host = url.find('@').unwrap_or(0);
    let Some(mark) = url[host..].find('?') else { return (url.to_owned(), Vec::new()) };
    let (base, query) = url.split_at(host + mark + 1);
    let mut others = Vec::new();
    let mut taken = Vec::new();
    for pair in query.split('&') {
        match pair.split_once('=') {
            Some((key, value)) if TLS_KEYS.contains(&key) => {
                taken.push((key.to_owned(), percent_decode_str(value).decode_utf8_lossy().into_owned()));
            }
            _ => others.push(pair),
        }
    }
    (format!("{base}{}", others.join("&")), taken)
}

fn split_pairs(mut text: &str) -> Split {
    let mut others = String::new();
    let mut taken = Vec::new();
    while let Some((key, rest)) = text.split_once('=')
        && let Some((value, after)) = first_value(rest.trim_start())
    {
        if TLS_KEYS.contains(&key.trim()) {
            taken.push((key.trim().to_owned(), value));
        } else {
            others.push_str(&text[..text.len() - after.len()]);
        }
        others.push(' ');
        text = after;
    }
    (others + text, taken)
}

/// The value with which `text` begins, without quotes and escapes, and the text after it. `None` if its quote is not closed.
fn first_value(text: &str) -> Option<(String, &str)> {
    let is_quoted = text.starts_with('\'');
    let mut chars = text[usize::from(is_quoted)..].chars();
    let mut value = String::new();
    while let Some(c) = chars.next() {
        match c {
            '\\' => value.extend(chars.next()),
            '\'' if is_quoted => return Some((value, chars.as_str())),
            _ if c.is_whitespace() && !is_quoted => return Some((value, chars.as_str())),
            _ => value.push(c),
        }
    }
    (!is_quoted).then_some((value, ""))
}

/// Only the message about an invalid value is sure to repeat nothing of a badly quoted password.
fn describe(error: &tokio_postgres::Error) -> String {
    match std::error::Error::source(error).map(ToString::to_string) {
        Some(cause) if cause.starts_with("invalid value for option") => cause,
        Some(cause) if cause.starts_with("unknown option") => "one of the options is not supported".to_owned(),
        _ => "this is neither a URL nor key=value pairs".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_settings_are_taken_out_of_both_forms() {
        let taken = vec![("sslmode".to_owned(), "verify-full".to_owned()), ("sslrootcert".to_owned(), "/a b'".to_owned())];
        let url = split_url("postgres://u:a?b@h/d?sslmode=verify-full&port=1&sslrootcert=/a%20b'");
        assert_eq!(url, ("postgres://u:a?b@h/d?port=1".to_owned(), taken.clone()));
        let (rest, found) = split_pairs(r"password='x sslmode=disable' sslmode = verify-full sslrootcert='/a b\''host=h");
        assert_eq!(found, taken);
        assert_eq!(Vec::from_iter(rest.split_whitespace()), ["password='x", "sslmode=disable'", "host=h"]);
    }

    #[test]
    fn errors_repeat_no_value() {
        for text in ["host=h password=a secret=b", "host=h password='secret", "postgres://u:secret/h", "host=h sslmode=secret", "secret"] {
            let error = DatabaseAddress::parse(text).err().map(|error| format!("{error:#}"));
            assert!(error.is_some_and(|error| !error.contains("secret")), "{text}");
        }
    }
}
