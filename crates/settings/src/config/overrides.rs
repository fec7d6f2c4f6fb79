//! Servers with a login and TLS of their own, such as the target of a migration.
//!
//! Each weft finds them by their addresses in its own file. So the layout at the shards needs no secret.
//!
//! An address is compared as the file, the cluster or the sentinels give it, without resolving it. A reload can add an entry for servers
//! that weft does not use yet, and change an entry that keeps its first address.

use std::fmt::{self, Display, Formatter};
use std::sync::{Arc, PoisonError, RwLock};

use weft_redis::glob;

use super::raw::RawOverride;
use super::read::Reader;
use super::secret::Origin;
use super::show::access;
use super::value::Text;
use super::{ConfigError, Credentials, RawUpstream, UpstreamConfig};
use crate::node_addr::NodeAddr;
use crate::tls::ClientTls;

/// The entries of `upstream.overrides`. Clones share them, so a reload reaches all.
#[derive(Clone, Debug, Default)]
pub struct Overrides(Arc<RwLock<Arc<[Override]>>>);

/// How weft gets into some servers. It inherits nothing, so that they never get the others' password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Override {
    /// Patterns of `host:port`.
    addresses: Vec<String>,
    /// What weft authenticates with.
    pub credentials: Credentials,
    tls: Option<ClientTls>,
}

impl UpstreamConfig {
    /// Whether a URL of `address`, whose scheme says `is_tls`, agrees with these settings.
    pub fn fits_scheme(&self, address: &NodeAddr, is_tls: Option<bool>) -> bool {
        is_tls.is_none_or(|is_tls| is_tls == self.at(address).tls.is_some())
    }

    /// The settings for the server at `address` alone.
    pub fn at(&self, address: &NodeAddr) -> Self {
        let common = Self { overrides: Overrides::default(), ..self.clone() };
        let Some(Override { credentials, tls, .. }) = self.overrides.find(address) else { return common };
        Self { credentials, tls, ..common }
    }

    /// Whether weft has a password for any server.
    pub fn has_password(&self) -> bool {
        !self.credentials.is_none() || self.overrides.all().iter().any(|entry| !entry.credentials.is_none())
    }

    /// Which settings to change when the server at `address` refuses weft's login.
    pub fn login_remedy(&self, address: &NodeAddr) -> String {
        if self.overrides.find(address).is_some() {
            return format!("correct the user and the password for {address} under `upstream.overrides`");
        }
        let Some(login) = self.credentials.login() else { return "set `upstream.password` or `upstream.password_file`".to_owned() };
        let key = if matches!(login.password.origin(), Origin::File(_)) { "upstream.password_file" } else { "upstream.password" };
        match login.username {
            Some(_) => format!("check the user's name, and correct `{key}`"),
            None => format!("correct `{key}`, or unset it if the server needs no password; an ACL user also needs `upstream.username`"),
        }
    }

    /// Each kind of TLS that weft speaks to servers, with the beginning of its settings' names.
    pub fn all_tls(&self) -> Vec<(String, ClientTls)> {
        let entries = self.overrides.all();
        let others = entries.iter().enumerate().filter_map(|(at, entry)| Some((section(at), entry.tls.clone()?)));
        self.tls.clone().map(|tls| ("upstream.".to_owned(), tls)).into_iter().chain(others).collect()
    }
}

impl Overrides {
    /// The first entry that has `address`.
    pub fn find(&self, address: &NodeAddr) -> Option<Override> {
        // The brackets of an IPv6 address are no class of characters.
        let matches =
            |pattern: &String| glob::matches(pattern.replace('[', "\\[").as_bytes(), address.to_string().to_lowercase().as_bytes());
        self.all().iter().find(|entry| entry.addresses.iter().any(matches)).cloned()
    }

    /// Whether all servers have the same login.
    pub fn is_empty(&self) -> bool {
        self.all().is_empty()
    }

    /// Takes the entries of `wanted`. One that keeps its first address also reaches the connections that are open.
    pub(super) fn replace(&self, wanted: &Self) {
        let (mut former, mut entries) = (self.all().to_vec(), wanted.all().to_vec());
        for entry in &mut entries {
            let Some(kept) = former.extract_if(.., |other| other.addresses[0] == entry.addresses[0]).next() else { continue };
            kept.credentials.replace(&entry.credentials);
            entry.credentials = kept.credentials;
            if entry.tls == kept.tls {
                entry.tls = kept.tls;
            }
        }
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = entries.into();
    }

    pub(super) fn all(&self) -> Arc<[Override]> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl PartialEq for Overrides {
    fn eq(&self, other: &Self) -> bool {
        self.all() == other.all()
    }
}

impl Eq for Overrides {}

impl Display for Overrides {
    /// The lines of `weft check`.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "  overrides:{}", if self.is_empty() { " []" } else { "" })?;
        self.all().iter().try_for_each(|Override { addresses, credentials, tls }| {
            writeln!(f, "    - addresses: {addresses:?}")?;
            access(credentials, tls.as_ref()).lines().try_for_each(|line| writeln!(f, "    {line}"))
        })
    }
}

impl Reader<'_> {
    pub(super) fn overrides(&self, raw: Vec<RawOverride>) -> Result<Overrides, ConfigError> {
        let read = |(at, raw)| {
            let RawOverride {
                addresses,
                username,
                password,
                password_file,
                tls,
                tls_ca_cert_file,
                tls_cert_file,
                tls_key_file,
                tls_server_name,
            } = raw;
            let raw = RawUpstream {
                username,
                password,
                password_file,
                tls,
                tls_ca_cert_file,
                tls_cert_file,
                tls_key_file,
                tls_server_name,
                ..RawUpstream::default()
            };
            let (section, addresses) = (section(at), Vec::from_iter(addresses.iter().map(|Text(pattern)| pattern.to_lowercase())));
            if addresses.is_empty()
                || addresses.iter().any(|pattern| !pattern.contains(':') || pattern.contains("://") || pattern.contains('@'))
            {
                let remedy = "write each as host:port, where * stands for any text".into();
                return Err(self.fail(&format!("{section}addresses"), "not a list of addresses".into(), remedy));
            }
            Ok(Override { addresses, credentials: self.login(&section, &raw)?, tls: self.client_tls(&section, &raw)? })
        };
        Ok(Overrides(Arc::new(RwLock::new(raw.into_iter().enumerate().map(read).collect::<Result<_, _>>()?))))
    }
}

pub(super) fn section(at: usize) -> String {
    format!("upstream.overrides[{at}].")
}
