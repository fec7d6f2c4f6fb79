//! TLS to clients and to the shards: real clients and servers, certificates that change, and peers that speak the wrong protocol.

mod listed;

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::support::{
    Authority, Client, Flavor, Mode, PATIENCE, Process, Reservation, Setup, Shards, Weft, eventually, in_tests, reserved_port, venv,
};

/// A weft that listens with TLS on a second port, and its certificates.
struct Secured {
    weft: Weft,
    address: SocketAddr,
    authority: Authority,
    _reservation: Reservation,
}

impl Secured {
    #[track_caller]
    fn start(authority: Authority, setup: Setup) -> Self {
        let (port, reservation) = reserved_port();
        authority.issue("weft");
        authority.issue("client");
        let mut setup = setup.also_listening_on(&format!("tls:127.0.0.1:{port}"));
        for (key, file) in [("tls_cert_file", "weft.crt"), ("tls_key_file", "weft.key"), ("tls_ca_cert_file", "ca.crt")] {
            setup = setup.set(key, authority.file(file).display());
        }
        Self { weft: setup.start(), address: (Ipv4Addr::LOCALHOST, port).into(), authority, _reservation: reservation }
    }

    /// A client with a certificate.
    fn client(&self) -> io::Result<TlsClient> {
        let read = |name: &str| std::fs::read(self.authority.file(name)).unwrap();
        let certificate = CertificateDer::from_pem_slice(&read("client.crt")).unwrap();
        TlsClient::connect(self.address, &self.authority, Some((certificate, PrivateKeyDer::from_pem_slice(&read("client.key")).unwrap())))
    }

    /// `redis-cli` with the client's certificate.
    fn redis_cli(&self, port: u16) -> Command {
        let file = |name: &str| self.authority.file(name);
        let mut cli = Command::new("redis-cli");
        cli.args(["--tls", "-h", "127.0.0.1", "-p", &port.to_string()]);
        cli.arg("--cacert").arg(file("ca.crt")).arg("--cert").arg(file("client.crt")).arg("--key").arg(file("client.key"));
        cli
    }

    /// How often the log has `text`.
    fn told(&mut self, text: &str) -> usize {
        self.weft.process().log().matches(text).count()
    }

    /// Runs `programs` beside each other, each with the port, certificates, and keys of its own on three shards. They must succeed.
    #[track_caller]
    fn must_serve(&self, shards: &Shards, programs: Vec<Command>) {
        let folder = tempfile::tempdir().unwrap();
        let start = |(mut program, prefix): (Command, &str)| {
            program.arg(self.address.port().to_string()).args((0..3).map(|shard| shards.key_on(shard, prefix)));
            program.env("WEFT_TLS", self.authority.folder());
            Process::start(&format!("{program:?}"), program, folder.path().join(prefix))
        };
        let running: Vec<Process> = programs.into_iter().zip(["k", "keys"]).map(start).collect();
        running.into_iter().for_each(|mut program| program.must_succeed(Duration::from_secs(60)));
    }
}

/// A client that speaks TLS and reads replies of one line.
struct TlsClient(BufReader<StreamOwned<ClientConnection, TcpStream>>);

impl TlsClient {
    fn connect(
        address: SocketAddr,
        authority: &Authority,
        identity: Option<(CertificateDer<'static>, PrivateKeyDer<'static>)>,
    ) -> io::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(&std::fs::read(authority.file("ca.crt")).unwrap()).unwrap()).unwrap();
        let builder =
            ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider())).with_safe_default_protocol_versions().unwrap();
        let builder = builder.with_root_certificates(roots);
        let config = match identity {
            Some((certificate, key)) => builder.with_client_auth_cert(vec![certificate], key).unwrap(),
            None => builder.with_no_client_auth(),
        };
        let connection = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut client = Self(BufReader::new(StreamOwned::new(connection, stream)));
        // With TLS 1.3, a client learns only from the first reply that its certificate is refused.
        client.call("PING").map(|_| client)
    }

    /// The reply to `command`, without its line end.
    fn call(&mut self, command: &str) -> io::Result<String> {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes())?;
        self.line()
    }

    /// The next line. It is empty only after a proper end of the connection; otherwise that is an error.
    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    /// The certificate of weft.
    fn certificate(&self) -> CertificateDer<'static> {
        self.0.get_ref().conn.peer_certificates().unwrap()[0].clone()
    }
}

/// Starts three shards that speak only TLS, and a weft before them.
#[track_caller]
fn only_tls(mode: Mode) -> (Shards, Secured) {
    let (shards, _, secured) = only_tls_with_ports(mode);
    (shards, secured)
}

fn only_tls_with_ports(mode: Mode) -> (Shards, Vec<u16>, Secured) {
    let authority = Authority::new();
    let (shards, ports) = Shards::with_tls(mode, 3, &authority);
    let mut setup = Weft::setup(&shards).on_ports(&shards, &ports).set("upstream.tls", true);
    for (key, file) in [("tls_ca_cert_file", "ca.crt"), ("tls_cert_file", "shard.crt"), ("tls_key_file", "shard.key")] {
        setup = setup.set(&format!("upstream.{key}"), authority.file(file).display());
    }
    (shards, ports, Secured::start(authority, setup))
}

#[test]
fn python_and_redis_cli_use_static_shards_by_tls_alone() {
    let (shards, secured) = only_tls(Mode::Static);
    let mut program = venv("python");
    program.arg(in_tests("libraries/clients/redis_py.py"));
    secured.must_serve(&shards, vec![program]);

    let mut cli = secured.redis_cli(secured.address.port());
    let output = cli.args(["MSET", &shards.key_on(0, "k"), "1", &shards.key_on(1, "k"), "2"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "OK\n", "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn node_uses_a_cluster_by_tls_alone() {
    let (shards, secured) = only_tls(Mode::Cluster);
    let programs = ["libraries/clients/node/node_redis.js", "libraries/clients/node/with_ioredis.js"].map(|program| {
        let mut node = Command::new("node");
        node.arg(in_tests(program));
        node
    });
    secured.must_serve(&shards, programs.into());
}

#[test]
fn a_renewed_certificate_counts_without_a_restart() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut secured = Secured::start(Authority::new(), Weft::setup(&shards));
    let mut client = secured.client().unwrap();
    let (before, (certificate, key)) = (client.certificate(), secured.authority.certificate());

    std::fs::write(secured.authority.file("weft.key"), key).unwrap();
    let broken = "the private key does not belong to the certificate";
    eventually(PATIENCE, "the new key is found wrong", || secured.told(broken) > 0);
    assert_eq!(secured.client().unwrap().certificate(), before);

    std::fs::write(secured.authority.file("weft.crt"), &certificate).unwrap();
    let renewed = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
    eventually(PATIENCE, "new connections get the new certificate", || secured.client().unwrap().certificate() == renewed);
    assert_eq!((client.call("PING").unwrap(), secured.told(broken)), ("+PONG".to_owned(), 1));
}

#[test]
fn what_is_wrong_with_a_client_is_told_once() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut secured = Secured::start(Authority::new(), Weft::setup(&shards).set("workers", 1));
    for _ in 0..3 {
        let mut plain = Client::try_connect(secured.address).unwrap();
        plain.must_err("PING", "ERR this port speaks TLS, and this client does not");
        plain.must_be_closed();
        assert!(TlsClient::connect(secured.weft.address(), &secured.authority, None).is_err(), "a port without TLS");
        assert!(TlsClient::connect(secured.address, &secured.authority, None).is_err(), "a client needs a certificate");
    }
    for line in ["does not speak TLS on a port where it must", "speaks TLS on a port without it", "peer sent no certificates"] {
        eventually(PATIENCE, line, || secured.told(line) == 1);
    }
    assert_eq!(secured.client().unwrap().call("PING").unwrap(), "+PONG");
}

#[test]
fn a_stop_ends_connections_as_tls_wants_it() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut secured = Secured::start(Authority::new(), Weft::setup(&shards));
    let (mut idle, mut busy) = (secured.client().unwrap(), secured.client().unwrap());
    let silent = TcpStream::connect(secured.address).unwrap();
    assert_eq!(busy.call("MULTI").unwrap(), "+OK");
    secured.weft.process().signal(rustix::process::Signal::TERM);
    assert_eq!(idle.line().unwrap(), "", "close_notify");
    assert_eq!(busy.call("PING").unwrap(), "+QUEUED");
    assert_eq!([busy.call("EXEC").unwrap(), busy.line().unwrap(), busy.line().unwrap()], ["*1", "+PONG", ""]);
    assert_eq!(secured.weft.process().must_exit().code(), Some(0));
    drop(silent);
}

#[test]
fn a_node_that_answers_late_need_not_greet_another_connection() {
    let (mut shards, ports, mut secured) = only_tls_with_ports(Mode::Cluster);
    // Workers open new connections to probe a silent node. Those of the control plane have another name.
    let mut cli = secured.redis_cli(ports[2]);
    cli.args(["CLIENT", "LIST"]);
    let port = format!(" laddr=127.0.0.1:{} ", ports[2]);
    let mut of_control_plane = || {
        let list = String::from_utf8(cli.output().unwrap().stdout).unwrap();
        let own = list.lines().filter(|line| line.contains(" name=weft:") && line.contains(&port));
        Vec::from_iter(own.map(|line| line.split(' ').next().unwrap().to_owned()))
    };
    let before = of_control_plane();
    (0..3).for_each(|index| shards.server(index).process().pause());
    let mut is_logged = |text| secured.told(&format!("{text} node=127.0.0.1:{}", ports[2])) > 0;
    eventually(PATIENCE, "the node counts as silent", || is_logged("gives no usable answer"));
    (0..3).for_each(|index| shards.server(index).process().resume());
    eventually(PATIENCE, "it answers again", || is_logged("answers again"));
    assert_eq!(of_control_plane().iter().filter(|id| before.contains(id)).count(), 1, "{}", secured.weft.process().log());
}

#[test]
fn a_subscriber_that_reads_late_gets_shared_messages_whole_and_in_order() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let secured = Secured::start(Authority::new(), Weft::setup(&shards).set("workers", 1));
    let mut listener = secured.client().unwrap();
    assert_eq!(listener.call("SUBSCRIBE news").unwrap(), "*3");
    while listener.line().unwrap() != ":1" {}
    let mut other = secured.weft.client();
    other.call("SUBSCRIBE news");
    // Together they are more than the sockets take.
    let texts: Vec<String> = (0..90).map(|number| format!("{number}{}", "m".repeat([10, 3000, 200_000][number % 3]))).collect();
    let mut publisher = secured.weft.client();
    for text in &texts {
        publisher.must_int(&["PUBLISH", "news", text], 2);
    }
    for text in &texts {
        for expected in ["*3", "$7", "message", "$4", "news", &format!("${}", text.len()), text] {
            assert!(listener.line().unwrap() == expected, "message {}", &text[..2]);
        }
    }
}
