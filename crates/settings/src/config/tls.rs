//! TLS in the configuration: which keys there are, and what `weft check` says and prints about them.
//!
//! The keys have Redis's names. Files are read when the configuration is, so a certificate that cannot be used is an error with its line.

use std::fmt::{self, Display, Formatter};
use std::path::Path;
use std::time::SystemTime;

use serde::Deserialize;
use serde::de::{self, Deserializer, Visitor};

use super::error::ConfigError;
use super::raw::RawConfig;
use super::read::Reader;
use super::value::{Loose, Text};
use super::{Config, ListenConfig, RawUpstream};
use crate::tls::{AuthClients, ClientSettings, ClientTls, Flaw, Identity, Protocols, ServerSettings, ServerTls, ShardName};

impl Reader<'_> {
    /// TLS to clients. `is_used` says whether weft listens for any that speak it.
    pub(super) fn server_tls(&self, raw: &RawConfig, is_used: bool) -> Result<Option<ServerTls>, ConfigError> {
        let Some(Text(certificate)) = &raw.tls_cert_file else {
            return if is_used {
                let problem = "clients are to speak TLS, and weft has no certificate".into();
                Err(self.fail("listen", problem, "set `tls_cert_file` and `tls_key_file`".into()))
            } else {
                Ok(None)
            };
        };
        if !is_used {
            let problem = "weft listens for no clients that speak TLS".into();
            return Err(self.fail("tls_cert_file", problem, "write `tls:` before an address in `listen`, or remove the line".into()));
        }
        let protocols = match &raw.tls_protocols {
            None => Protocols::All,
            Some(text) => text.parse().map_err(|()| {
                self.fail("tls_protocols", "not a list of versions".into(), "write TLSv1.2 TLSv1.3, or one of the two".into())
            })?,
        };
        let settings = ServerSettings {
            identity: self.identity(certificate, raw.tls_key_file.as_ref()),
            ca_cert_file: raw.tls_ca_cert_file.as_ref().map(|path| self.path(path)),
            auth_clients: raw.tls_auth_clients.map_or(AuthClients::Yes, |Loose(YesNo(whether))| whether),
            protocols,
        };
        ServerTls::new(settings).map(Some).map_err(|flaw| self.flaw("", flaw))
    }

    /// TLS to the shards, by the settings whose names begin with `section`.
    pub(super) fn client_tls(&self, section: &str, raw: &RawUpstream) -> Result<Option<ClientTls>, ConfigError> {
        let files =
            [("tls_ca_cert_file", &raw.tls_ca_cert_file), ("tls_cert_file", &raw.tls_cert_file), ("tls_key_file", &raw.tls_key_file)];
        if !matches!(raw.tls, Some(Loose(true))) {
            let idle = files.into_iter().chain([("tls_server_name", &raw.tls_server_name)]).find(|(_, value)| value.is_some());
            return match idle {
                Some((key, _)) => {
                    let problem = "weft does not speak TLS to the shards".into();
                    Err(self.fail(&format!("{section}{key}"), problem, format!("set `{section}tls: true`, or remove the line")))
                }
                None => Ok(None),
            };
        }
        let key = &format!("{section}tls_server_name");
        let server_name = match raw.tls_server_name.as_deref() {
            None => ShardName::Host,
            Some("*") if raw.tls_ca_cert_file.is_none() => {
                let problem = "any name would do, of any certificate that this system trusts".into();
                return Err(self.fail(key, problem, format!("set `{section}tls_ca_cert_file` to the shards' own authority")));
            }
            Some("*") => ShardName::Any,
            Some(name) => ShardName::Fixed(name.to_owned().try_into().map_err(|_| {
                self.fail(key, "not the name of a server".into(), "write it as redis.internal, or \"*\" for any name".into())
            })?),
        };
        if raw.tls_key_file.is_some() && raw.tls_cert_file.is_none() {
            return Err(self.fail(
                &format!("{section}tls_key_file"),
                "a key without a certificate".into(),
                format!("set `{section}tls_cert_file`"),
            ));
        }
        let settings = ClientSettings {
            identity: raw.tls_cert_file.as_ref().map(|certificate| self.identity(certificate, raw.tls_key_file.as_ref())),
            ca_cert_file: raw.tls_ca_cert_file.as_ref().map(|path| self.path(path)),
            server_name,
        };
        ClientTls::new(settings).map(Some).map_err(|flaw| self.flaw(section, flaw))
    }

    /// Without a file for the key, it is in the certificate's.
    fn identity(&self, certificate: &str, key: Option<&Text>) -> Identity {
        let cert_file = self.path(certificate);
        Identity { key_file: key.map_or_else(|| cert_file.clone(), |key| self.path(key)), cert_file }
    }

    fn flaw(&self, section: &str, flaw: Flaw) -> ConfigError {
        self.fail(&format!("{section}{}", flaw.part.key()), flaw.problem, flaw.remedy)
    }
}

impl Config {
    /// What is wrong with weft's certificates now. They do not keep weft from starting, because some clients accept them.
    ///
    /// # Errors
    /// One has expired, or is not valid yet.
    pub fn check_certificates(&self, file: &Path) -> Result<(), ConfigError> {
        let server = self.listen.tls.as_ref().and_then(ServerTls::validity).map(|validity| ("tls_cert_file".to_owned(), validity));
        let client = self.upstream.all_tls().into_iter().filter_map(|(section, tls)| Some((section + "tls_cert_file", tls.validity()?)));
        server.into_iter().chain(client).try_for_each(|(key, validity)| {
            let checked = validity.check(SystemTime::now());
            checked.map_err(|flaw| ConfigError::new(&file.display().to_string(), None, &key, flaw.problem, flaw.remedy))
        })
    }
}

/// Redis's `yes`, `no` and `optional`. [`Loose`] passes the first two on as a switch.
#[derive(Clone, Copy, Debug)]
pub(super) struct YesNo(AuthClients);

impl<'de> Deserialize<'de> for YesNo {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Word;
        impl Visitor<'_> for Word {
            type Value = YesNo;

            fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
                f.write_str("`yes`, `no` or `optional`")
            }

            fn visit_bool<E: de::Error>(self, yes: bool) -> Result<YesNo, E> {
                Ok(YesNo(if yes { AuthClients::Yes } else { AuthClients::No }))
            }

            fn visit_str<E: de::Error>(self, word: &str) -> Result<YesNo, E> {
                match word {
                    "optional" => Ok(YesNo(AuthClients::Optional)),
                    _ => Err(E::invalid_value(de::Unexpected::Other("another word"), &self)),
                }
            }
        }
        deserializer.deserialize_any(Word)
    }
}

/// The lines of `weft check` for TLS to clients.
pub(super) struct ServerLines<'a>(pub(super) &'a ListenConfig);

impl Display for ServerLines<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Some(tls) = &self.0.tls else { return writeln!(f, "tls_cert_file: # none") };
        let ServerSettings { identity, ca_cert_file, auth_clients, protocols } = tls.settings();
        writeln!(f, "tls_cert_file: {:?}\ntls_key_file: {:?}", identity.cert_file, identity.key_file)?;
        ca_cert_file.iter().try_for_each(|path| writeln!(f, "tls_ca_cert_file: {path:?}"))?;
        writeln!(f, "tls_auth_clients: {}\ntls_protocols: {protocols}", super::show::word(auth_clients))
    }
}

/// The lines of `weft check` for TLS to the shards.
pub(super) struct ClientLines<'a>(pub(super) Option<&'a ClientTls>);

impl Display for ClientLines<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Some(tls) = self.0 else { return writeln!(f, "  tls: false") };
        let ClientSettings { identity, ca_cert_file, server_name } = tls.settings();
        writeln!(f, "  tls: true")?;
        ca_cert_file.iter().try_for_each(|path| writeln!(f, "  tls_ca_cert_file: {path:?}"))?;
        if let Some(identity) = identity {
            writeln!(f, "  tls_cert_file: {:?}\n  tls_key_file: {:?}", identity.cert_file, identity.key_file)?;
        }
        match server_name {
            ShardName::Host => writeln!(f, "  tls_server_name: # each shard's own host"),
            ShardName::Fixed(name) => writeln!(f, "  tls_server_name: {}", name.to_str()),
            ShardName::Any => writeln!(f, "  tls_server_name: \"*\""),
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    const SHARDS: &str = "topology: {static: {shards: [{name: a, address: h:1}]}}\n";

    /// A folder with two certificates for `weft`, `a` and `b`, and one that has expired.
    fn folder() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, year) in [("a", 2999), ("b", 2999), ("old", 2001)] {
            let (mut params, key) = (CertificateParams::new(vec!["weft".to_owned()]).unwrap(), KeyPair::generate().unwrap());
            params.not_after = date_time_ymd(year, 1, 31);
            std::fs::write(folder.path().join(format!("{name}.crt")), params.self_signed(&key).unwrap().pem()).unwrap();
            std::fs::write(folder.path().join(format!("{name}.key")), key.serialize_pem()).unwrap();
        }
        std::fs::write(folder.path().join("notes"), "no certificate").unwrap();
        let locked = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
        std::fs::write(folder.path().join("locked.key"), locked).unwrap();
        std::fs::write(folder.path().join("cut.crt"), "-----BEGIN CERTIFICATE-----\nAAAA\n").unwrap();
        folder
    }

    #[test]
    fn an_error_says_in_plain_words_what_is_wrong_with_which_file() {
        let folder = folder();
        let file = folder.path().join("proxy.yaml").display().to_string();
        let server = |text: &str| format!("listen: tls:localhost:1\ntls_auth_clients: no\n{text}");
        for (text, expected) in [
            ("listen: tls:localhost:1".to_owned(), "2: listen: clients are to speak TLS, and weft has no certificate"),
            ("tls_cert_file: a.crt".to_owned(), "2: tls_cert_file: weft listens for no clients that speak TLS"),
            (server("tls_cert_file: none.crt"), "4: tls_cert_file: the file cannot be read: No such file or directory"),
            (server("tls_cert_file: notes"), "4: tls_cert_file: there is no certificate in PEM form in the file"),
            (server("tls_cert_file: a.key"), "4: tls_cert_file: the file has a private key and no certificate"),
            (server("tls_cert_file: cut.crt"), "4: tls_cert_file: the file is damaged"),
            (server("tls_cert_file: a.crt"), ": tls_key_file: there is no private key in PEM form in the file"),
            (server("tls_cert_file: a.crt\ntls_key_file: b.key"), "5: tls_key_file: the private key does not belong to the certificate"),
            (server("tls_cert_file: a.crt\ntls_key_file: locked.key"), "5: tls_key_file: the private key is protected by a passphrase"),
            (server("tls_cert_file: a.crt\ntls_protocols: TLSv1.1"), "5: tls_protocols: not a list of versions"),
            (
                "listen: tls:localhost:1\ntls_cert_file: a.crt\ntls_key_file: a.key".to_owned(),
                ": tls_ca_cert_file: it is needed to check the certificates of clients",
            ),
            ("tls_auth_clients: maybe".to_owned(), "2: tls_auth_clients: not `yes`, `no` or `optional`"),
            ("upstream: {tls_ca_cert_file: a.crt}".to_owned(), "2: upstream.tls_ca_cert_file: weft does not speak TLS to the shards"),
            (
                "upstream: {tls: true, tls_ca_cert_file: notes}".to_owned(),
                "2: upstream.tls_ca_cert_file: there is no certificate in PEM form",
            ),
            ("upstream: {tls: true, tls_server_name: '*'}".to_owned(), "2: upstream.tls_server_name: any name would do"),
            ("upstream: {tls: true, tls_server_name: a b}".to_owned(), "2: upstream.tls_server_name: not the name of a server"),
        ] {
            let error = Config::parse(&format!("{SHARDS}{text}\n"), &file).unwrap_err().to_string();
            assert!(
                error.strip_prefix(&file).unwrap().trim_start_matches(':').starts_with(expected.trim_start_matches(':')),
                "{text}: {error}"
            );
        }
    }

    #[test]
    fn a_certificate_that_has_expired_is_named_by_check_and_keeps_weft_from_nothing() {
        let folder = folder();
        let file = folder.path().join("proxy.yaml");
        let read = |text: &str| Config::parse(&format!("{SHARDS}{text}"), &file.display().to_string()).unwrap();
        for (text, key) in [
            ("listen: tls:localhost:1\ntls_auth_clients: no\ntls_cert_file: old.crt\ntls_key_file: old.key", "tls_cert_file"),
            ("upstream: {tls: true, tls_ca_cert_file: a.crt, tls_cert_file: old.crt, tls_key_file: old.key}", "upstream.tls_cert_file"),
        ] {
            let error = read(text).check_certificates(&file).unwrap_err().to_string();
            assert_eq!(error, format!("{}: {key}: the certificate has expired on 2001-01-31; renew it", file.display()));
        }
        read("").check_certificates(&file).unwrap();
    }

    #[test]
    fn what_check_prints_means_the_same() {
        let folder = folder();
        let file = folder.path().join("proxy.yaml").display().to_string();
        for text in [
            "listen: [127.0.0.1:1, tls:127.0.0.1:2]\ntls_cert_file: a.crt\ntls_key_file: a.key\ntls_auth_clients: false\ntls_protocols: TLSv1.3",
            "listen: tls://[::1]:2\ntls_cert_file: a.crt\ntls_key_file: a.key\ntls_ca_cert_file: b.crt\ntls_auth_clients: Optional",
            "upstream: {tls: true, tls_ca_cert_file: a.crt, tls_cert_file: b.crt, tls_key_file: b.key, tls_server_name: '*'}",
            "upstream: {tls: true, tls_ca_cert_file: a.crt, tls_server_name: redis.internal}",
        ] {
            let config = Config::parse(&format!("{SHARDS}workers: 1\n{text}"), &file).unwrap();
            assert_eq!(Config::parse(&config.to_string(), "printed").unwrap(), config, "{config}");
        }
    }
}
