//! Certificates as `openssl` makes them, which count only if they themselves are listed as trusted.

use std::path::Path;
use std::process::Command;

use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};

use super::*;
use crate::support::{Clock, in_tests};

/// `plain.crt` is by `openssl req -x509`. It has signed `old.crt`, of version 1. `named.crt` is for another host.
fn make(folder: &Path) {
    let made = Command::new("sh").arg(in_tests("server/tls/certificates.sh")).current_dir(folder).output().unwrap();
    assert!(made.status.success(), "{made:?}");
}

/// A shard and the setup of a weft that both show the certificate `own`. weft trusts the file `trusted`.
fn scene(folder: &Path, own: &str, trusted: &str, protocol: &str) -> (Shards, Setup) {
    let file = |name: &str, end: &str| folder.join(name).with_extension(end).display().to_string();
    let ((port, _reservation), certificate, key) = (reserved_port(), file(own, "crt"), file(own, "key"));
    let options = format!(
        "--tls-port {port} --tls-cert-file {certificate} --tls-key-file {key} --tls-ca-cert-file {} --tls-protocols {protocol}",
        file("all", "crt")
    );
    let shards = Shards::fixed_with(Flavor::main(), 1, &Vec::from_iter(options.split(' ')));
    let setup =
        Weft::setup(&shards).on_ports(&shards, &[port]).set("upstream.tls", true).set("upstream.tls_ca_cert_file", file(trusted, "crt"));
    (shards, setup.set("upstream.tls_cert_file", certificate).set("upstream.tls_key_file", key))
}

#[test]
fn a_shard_with_such_a_certificate_is_used() {
    let folder = tempfile::tempdir().unwrap();
    make(folder.path());
    for (own, protocol) in [("plain", "TLSv1.3"), ("old", "TLSv1.3"), ("old", "TLSv1.2")] {
        let (shards, setup) = scene(folder.path(), own, "all", protocol);
        setup.start().client().must_ok("SET k v");
        shards.servers()[0].client().must_bulk("GET k", "v");
    }
}

#[test]
fn one_that_is_not_listed_has_expired_or_names_another_host_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    make(folder.path());
    for (own, trusted, days, told) in [
        ("old", "plain", 0, "is of X.509 version 1; to trust it, list it itself"),
        ("plain", "named", 0, "is that of an authority (CA:TRUE); to trust it"),
        ("named", "all", 0, "not valid for name"),
        ("plain", "all", 40, "has expired"),
        ("old", "all", 40, "has expired"),
    ] {
        let ((_shards, setup), clock) = (scene(folder.path(), own, trusted, "TLSv1.3"), Clock::ahead_by(days * 86_400));
        let mut weft = setup.by(&clock).start();
        weft.client().must_err("GET k", "UNAVAILABLE");
        let log = weft.process().log();
        assert!(log.lines().any(|line| line.contains("no usable answer") && line.contains(told)), "{log}");
    }
}

#[test]
fn a_client_with_such_a_certificate_needs_its_key() {
    let (shards, authority) = (Shards::fixed(Flavor::main(), 1), Authority::new());
    make(authority.folder());
    let listed = ["ca.crt", "plain.crt", "old.crt"].map(|name| std::fs::read(authority.file(name)).unwrap());
    std::fs::write(authority.file("ca.crt"), listed.concat()).unwrap();
    let secured = Secured::start(authority, Weft::setup(&shards));
    let file = |name: &str, end: &str| secured.authority.file(name).with_extension(end);
    let certificate = |name: &str| CertificateDer::from_pem_file(file(name, "crt")).unwrap();
    let cases =
        [("plain", "plain", true), ("old", "old", true), ("plain", "named", false), ("old", "named", false), ("named", "named", false)];
    for (version, (shown, key, is_served)) in [&TLS12, &TLS13].into_iter().flat_map(|version| cases.map(|case| (version, case))) {
        let (provider, mut roots) = (Arc::new(aws_lc_rs::default_provider()), RootCertStore::empty());
        roots.add(certificate("ca")).unwrap();
        let signer = provider.key_provider.load_private_key(PrivateKeyDer::from_pem_file(file(key, "key")).unwrap()).unwrap();
        let config =
            ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version]).unwrap().with_root_certificates(roots);
        let config =
            config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(vec![certificate(shown)], signer))));
        let connection = ClientConnection::new(Arc::new(config), secured.address.ip().into()).unwrap();
        let (mut stream, mut reply) = (StreamOwned::new(connection, TcpStream::connect(secured.address).unwrap()), String::new());
        let result = stream.write_all(b"PING\r\n").and_then(|()| BufReader::new(stream).read_line(&mut reply));
        assert_eq!(reply == "+PONG\r\n", is_served, "{shown} with the key of {key}, {version:?}: {result:?}");
    }
}
