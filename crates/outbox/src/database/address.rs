//! Where the database is, by libpq's options, variables and default files.
//!
//! Each option is obeyed, or refused by its name. None is ignored that could ask for more security.
//!
//! These are refused: `service`, `channel_binding=require`, GSSAPI, `require_auth`, `requirepeer`, `sslcrl`, `sslpassword` and narrower
//! ranges of TLS versions. Of several hosts it takes the first primary that lets it in within `connect_timeout`, 5 s by default. A password
//! file overrides the password in an address, which overrides the variable. Password files and certificates are read again for each
//! connection.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode};
use weft_settings::config::Secret;

use super::tls::TlsSettings;
use super::{conninfo, passfile};

/// How to reach the database, and how to log in.
#[derive(Clone)]
pub struct DatabaseAddress {
    /// The hosts, in the order in which they are tried.
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) tls: TlsSettings,
    /// Whether a primary is passed over if its transactions are read-only by default.
    pub(super) needs_read_write: bool,
    /// What all hosts have in common.
    config: Config,
    /// Replaces the password of `config`.
    password: Option<Secret>,
    passfile: Option<PathBuf>,
}

/// One of the hosts.
#[derive(Clone)]
pub(super) struct Endpoint {
    /// A name, an IP address or the folder of a socket.
    host: String,
    hostaddr: Option<IpAddr>,
    port: u16,
    /// As in libpq, it covers the login too, so that a frozen server does not keep the next host from its turn.
    pub(super) login_timeout: Duration,
}

impl DatabaseAddress {
    /// Reads a URL or `key=value` pairs, and checks the files that they name. `variable` reads the environment, for what they leave out.
    ///
    /// # Errors
    /// They cannot be used. The error repeats no value, since that may be a part of a password.
    pub fn parse(text: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let options = Options::read(text, &variable)?;
        let home = variable("HOME").map(PathBuf::from);
        let tls = options.tls(home.as_ref().map(|home| home.join(".postgresql")))?;
        let mut config = options.driver_config()?;
        config.ssl_mode(tls.mode);
        if config.get_application_name().is_none() {
            config.application_name(options.get("fallback_application_name").unwrap_or("weft outbox"));
        }
        let connect_timeout = config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT).min(CONNECT_TIMEOUT_MAX);
        config.connect_timeout(connect_timeout);
        Ok(Self {
            endpoints: options.endpoints(connect_timeout)?,
            tls,
            needs_read_write: options.get("target_session_attrs") == Some("read-write"),
            config,
            password: None,
            passfile: options.get("passfile").map(PathBuf::from).or(home.map(|home| home.join(".pgpass"))),
        })
    }

    /// Whether the text had a password.
    pub fn has_password(&self) -> bool {
        self.config.get_password().is_some()
    }

    /// Logs in with `password` instead.
    pub fn set_password(&mut self, password: Secret) {
        self.password = Some(password);
    }

    /// The settings for `endpoint`, with the current password.
    pub(super) fn login(&self, endpoint: &Endpoint) -> Config {
        let mut config = self.config.clone();
        config.host(&endpoint.host).port(endpoint.port);
        // Binding would prove nothing in the modes that take any certificate, and fails behind a load balancer that ends TLS.
        config.channel_binding(ChannelBinding::Disable);
        if let Some(hostaddr) = endpoint.hostaddr {
            config.hostaddr(hostaddr);
        } else if endpoint.host.starts_with('/') {
            // PostgreSQL has no TLS on a Unix socket, and libpq ignores `sslmode` there.
            config.ssl_mode(SslMode::Disable);
        }
        if let Some(password) = &self.password {
            config.password(&*password.expose());
        } else if !self.has_password()
            && let Some(password) = self.password_in_file(endpoint)
        {
            config.password(password);
        }
        config
    }

    fn password_in_file(&self, endpoint: &Endpoint) -> Option<String> {
        let user = self.config.get_user().unwrap_or_default();
        let dbname = self.config.get_dbname().unwrap_or(user);
        passfile::password(self.passfile.as_ref()?, [&endpoint.host, &endpoint.port.to_string(), dbname, user])
    }
}

/// The options that have a value, from the address or else from their variables.
struct Options(BTreeMap<&'static str, String>);

impl Options {
    fn read(text: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let pairs = conninfo::parse(text).context("this is neither a URL nor key=value pairs")?;
        let mut given = BTreeMap::new();
        let mut follows_password = false;
        for (key, value) in pairs {
            let key = if key == "keepalives_retries" { "keepalives_count" } else { &key };
            let Some((name, ..)) = OPTIONS.iter().find(|(name, ..)| *name == key) else {
                ensure!(!follows_password, "the option after `password` is not supported; a password with spaces needs quotes");
                bail!("the option `{key}` is not supported");
            };
            follows_password = key == "password" && conninfo::url_without_scheme(text).is_none();
            given.insert(*name, value);
        }
        let mut options = BTreeMap::new();
        for (name, variable_name, support) in OPTIONS {
            let (value, source) = match given.remove(name) {
                Some(value) => (Some(value), name),
                None if variable_name.is_empty() => continue,
                None => (variable(variable_name), variable_name),
            };
            let Some(value) = value.filter(|value| !value.is_empty()) else { continue };
            if let Support::Only(values) = support
                && !values.contains(&value.as_str())
            {
                ensure!(!values.is_empty(), "`{source}` is not supported");
                bail!("`{source}` is supported only as {}", values.join(", "));
            }
            options.insert(*name, value);
        }
        Ok(Self(options))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Lets `tokio-postgres` read the options that it knows.
    fn driver_config(&self) -> Result<Config> {
        let mut text = String::new();
        for (name, _, support) in OPTIONS {
            if let (Support::Driver, Some(value)) = (support, self.get(name)) {
                let name = if *name == "keepalives_count" { "keepalives_retries" } else { name };
                text += &format!("{name}='{}' ", value.replace('\\', r"\\").replace('\'', r"\'"));
            }
        }
        text.parse().map_err(|error: tokio_postgres::Error| match std::error::Error::source(&error) {
            Some(cause) => anyhow!("{}", cause.to_string().replace("keepalives_retries", "keepalives_count")),
            None => anyhow!("{error}"),
        })
    }

    /// `folder` has the files that count where no option names one.
    fn tls(&self, folder: Option<PathBuf>) -> Result<TlsSettings> {
        let mode = self.get("sslmode").or((self.get("requiressl") == Some("1")).then_some("require"));
        let is_required = matches!(mode, Some("require" | "verify-ca" | "verify-full"));
        let default = |name: &str| folder.as_ref().map(|folder| folder.join(name)).filter(|file| is_required && file.exists());
        let file = |option: &str, name: &str| self.get(option).map(PathBuf::from).or_else(|| default(name));
        let roots = file("sslrootcert", "root.crt");
        ensure!(roots.is_none() || default("root.crl").is_none(), "~/.postgresql/root.crl is not supported, nor is `sslcrl`");
        let cert = file("sslcert", "postgresql.crt");
        let key = if cert.is_some() { file("sslkey", "postgresql.key") } else { self.get("sslkey").map(PathBuf::from) };
        TlsSettings::new(mode, roots, cert, key)
    }

    fn endpoints(&self, connect_timeout: Duration) -> Result<Vec<Endpoint>> {
        let list = |name| Vec::from_iter(self.get(name).into_iter().flat_map(|list| list.split(',')));
        let hosts = list("host");
        let hostaddrs = list("hostaddr");
        let ports = list("port");
        let count = hosts.len().max(hostaddrs.len()).max(1);
        ensure!([0, count].contains(&hosts.len()) && [0, count].contains(&hostaddrs.len()), "`host` and `hostaddr` differ in length");
        ensure!(ports.len() <= 1 || ports.len() == count, "`port` needs one number, or one for each host");
        let mut endpoints = Vec::new();
        for index in 0..count {
            let hostaddr = item(&hostaddrs, index);
            let host = item(&hosts, index).or(hostaddr).context("no host is named, by `host` or PGHOST")?;
            ensure!(!host.starts_with('@'), "an abstract socket as `host` is not supported");
            let port = item(&ports, if ports.len() == 1 { 0 } else { index }).unwrap_or("5432");
            let is_name = hostaddr.is_none() && !host.starts_with('/') && host.parse::<IpAddr>().is_err();
            endpoints.push(Endpoint {
                host: host.to_owned(),
                hostaddr: hostaddr.map(str::parse).transpose().ok().context("invalid value for option `hostaddr`")?,
                port: port.parse().ok().context("invalid value for option `port`")?,
                login_timeout: if is_name { ADDRESSES_OF_NAME * connect_timeout } else { connect_timeout },
            });
        }
        Ok(endpoints)
    }
}

fn item<'a>(list: &[&'a str], index: usize) -> Option<&'a str> {
    list.get(index).copied().filter(|item| !item.is_empty())
}

enum Support {
    /// `tokio-postgres` obeys it.
    Driver,
    /// This module obeys it, or it makes no difference to a relay.
    Own,
    /// The same for these values. Others are refused.
    Only(&'static [&'static str]),
}

/// The options of libpq 18, with their variables. The command line reads PGPASSWORD, which ranks below a password file.
const OPTIONS: &[(&str, &str, Support)] = &[
    ("application_name", "PGAPPNAME", Support::Driver),
    ("channel_binding", "PGCHANNELBINDING", Support::Only(&["disable", "prefer"])),
    ("client_encoding", "", Support::Own),
    ("connect_timeout", "PGCONNECT_TIMEOUT", Support::Driver),
    ("dbname", "PGDATABASE", Support::Driver),
    ("fallback_application_name", "", Support::Own),
    ("gssdelegation", "", Support::Own),
    ("gssencmode", "PGGSSENCMODE", Support::Only(&["disable", "prefer"])),
    ("gsslib", "", Support::Own),
    ("host", "PGHOST", Support::Own),
    ("hostaddr", "PGHOSTADDR", Support::Own),
    ("keepalives", "", Support::Driver),
    ("keepalives_count", "", Support::Driver),
    ("keepalives_idle", "", Support::Driver),
    ("keepalives_interval", "", Support::Driver),
    ("krbsrvname", "", Support::Own),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS", Support::Driver),
    ("max_protocol_version", "", Support::Own),
    ("min_protocol_version", "PGMINPROTOCOLVERSION", Support::Only(&["3.0"])),
    ("options", "PGOPTIONS", Support::Driver),
    ("passfile", "PGPASSFILE", Support::Own),
    ("password", "", Support::Driver),
    ("port", "PGPORT", Support::Own),
    ("require_auth", "PGREQUIREAUTH", Support::Only(&[])),
    ("requirepeer", "PGREQUIREPEER", Support::Only(&[])),
    ("requiressl", "PGREQUIRESSL", Support::Only(&["0", "1"])),
    ("service", "PGSERVICE", Support::Only(&[])),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", Support::Only(&["TLSv1.3"])),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", Support::Only(&["TLSv1", "TLSv1.1", "TLSv1.2"])),
    ("sslcert", "PGSSLCERT", Support::Own),
    ("sslcertmode", "PGSSLCERTMODE", Support::Only(&["allow"])),
    ("sslcompression", "", Support::Own),
    ("sslcrl", "PGSSLCRL", Support::Only(&[])),
    ("sslcrldir", "PGSSLCRLDIR", Support::Only(&[])),
    ("sslkey", "PGSSLKEY", Support::Own),
    ("sslmode", "PGSSLMODE", Support::Only(&["disable", "allow", "prefer", "require", "verify-ca", "verify-full"])),
    ("sslnegotiation", "PGSSLNEGOTIATION", Support::Driver),
    ("sslpassword", "", Support::Only(&[])),
    ("sslrootcert", "PGSSLROOTCERT", Support::Own),
    ("sslsni", "PGSSLSNI", Support::Only(&["1"])),
    ("target_session_attrs", "PGTARGETSESSIONATTRS", Support::Only(&["any", "primary", "read-write", "prefer-standby"])),
    ("tcp_user_timeout", "", Support::Driver),
    ("user", "PGUSER", Support::Driver),
];

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_hours(1);

/// A name may have several addresses, which the driver tries in turn. So many get the whole `connect_timeout`.
const ADDRESSES_OF_NAME: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_repeat_no_value() {
        for text in ["host=h password=a secret=b", "host=h password='secret", "postgres://u:secret/h", "host=h sslmode=secret", "secret"] {
            let error = DatabaseAddress::parse(text, |_| None).err().map(|error| format!("{error:#}"));
            assert!(error.is_some_and(|error| !error.contains("secret")), "{text}");
        }
    }
}
