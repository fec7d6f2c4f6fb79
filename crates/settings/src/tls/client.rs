//! TLS to the shards.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::client::{ClientConfig, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{DEFAULT_VERSIONS, NamedGroup, RootCertStore};

use super::files::{Flaw, Identity, Part, authorities};
use super::trust::{Listed, ShardVerifier};
use super::{Loaded, Settings, Tls, provider};

/// TLS to the shards.
pub type ClientTls = Tls<ClientSettings>;

/// How weft speaks TLS to the shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientSettings {
    /// The certificate that weft shows, if it has one.
    pub identity: Option<Identity>,
    /// The authorities of the shards' certificates. Without it, those that the system trusts.
    pub ca_cert_file: Option<PathBuf>,
    /// The name in the shards' certificates.
    pub server_name: ShardName,
}

/// The name that a shard's certificate must have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardName {
    /// The host that weft connects to.
    Host,
    /// This name, for all shards.
    Fixed(ServerName<'static>),
    /// Any, if the authority is right. That is what Redis asks of its peers.
    Any,
}

impl ClientSettings {
    /// The name to ask `host` for.
    pub fn name_of(&self, host: &str) -> Option<ServerName<'static>> {
        match &self.server_name {
            ShardName::Fixed(name) => Some(name.clone()),
            ShardName::Host | ShardName::Any => ServerName::try_from(host.to_owned()).ok(),
        }
    }
}

impl Settings for ClientSettings {
    type Config = ClientConfig;

    fn files(&self) -> Vec<&Path> {
        self.identity.iter().flat_map(Identity::files).chain(self.ca_cert_file.as_deref()).collect()
    }

    fn load(&self) -> Result<Loaded<ClientConfig>, Flaw> {
        let fail = |error: &dyn ToString| Flaw::new(Part::Authorities, error.to_string(), "name another file");
        let roots = match &self.ca_cert_file {
            Some(path) => authorities(path)?,
            None => system_authorities()?,
        };
        let chains =
            WebPkiServerVerifier::builder_with_provider(roots, provider(Part::Authorities)?).build().map_err(|error| fail(&error))?;
        let builder = ClientConfig::builder_with_provider(cheap_for_shards(provider(Part::Authorities)?))
            .with_protocol_versions(DEFAULT_VERSIONS)
            .map_err(|error| fail(&error))?;
        let (listed, takes_any_name) = (Listed::read(self.ca_cert_file.as_deref())?, self.server_name == ShardName::Any);
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(ShardVerifier { chains, listed, takes_any_name }));
        let (config, validity) = match &self.identity {
            Some(identity) => {
                let (key, validity) = identity.load()?;
                (builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))), validity)
            }
            None => (builder.with_no_client_auth(), None),
        };
        Ok(Loaded { config: Arc::new(config), validity })
    }
}

/// `provider` with P-384 as its last choice for the key exchange. OpenSSL 3.0 takes 25 times as long for it as for X25519, in the shard's
/// one thread, and after a restart all proxies come at once.
fn cheap_for_shards(mut provider: Arc<CryptoProvider>) -> Arc<CryptoProvider> {
    Arc::make_mut(&mut provider).kx_groups.sort_by_key(|group| group.name() == NamedGroup::secp384r1);
    provider
}

/// The authorities that the system trusts.
///
/// A Linux distribution's bundle comes first, so that an `SSL_CERT_FILE` that is meant for other programs does not replace it.
fn system_authorities() -> Result<Arc<RootCertStore>, Flaw> {
    if let Some(bundle) = BUNDLES.iter().map(Path::new).find(|path| path.exists()) {
        return authorities(bundle);
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        let problem = "this system has no list of authorities that it trusts";
        return Err(Flaw::new(Part::Authorities, problem, "name the file with the certificate of the shards' authority"));
    }
    Ok(Arc::new(roots))
}

/// Where Debian and Alpine, Red Hat, and SUSE keep them.
const BUNDLES: [&str; 3] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];
