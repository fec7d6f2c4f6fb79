//! Host names whose name server is slow, fails, names an address that is silent, or withdraws one.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use socket2::SockRef;
use tempfile::TempDir;

use crate::support::{FaultProxy, Flavor, Mode, PATIENCE, Process, Reply, Setup, Shards, Weft, binary, eventually, library};

/// What `tests/support/names.c` answers for every name.
struct NameServer(TempDir);

impl NameServer {
    fn start(delay_ms: u32, addresses: &str) -> Self {
        let this = Self(tempfile::tempdir().unwrap());
        this.answer(delay_ms, addresses);
        this
    }

    fn answer(&self, delay_ms: u32, addresses: &str) {
        let next = self.0.path().join("next");
        std::fs::write(&next, format!("{delay_ms} {addresses}")).unwrap();
        std::fs::rename(next, self.0.path().join("answer")).unwrap();
    }

    /// A weft that knows the one server of `shards` only by names. A cluster's node has another name than its seed.
    fn weft(&self, shards: &Shards) -> Setup {
        shards.servers()[0].client().must_ok("CONFIG SET cluster-announce-hostname node.test cluster-preferred-endpoint-type hostname");
        Weft::setup(shards)
            .before(&shards.topology().replace("127.0.0.1", "shard.test"))
            .env("LD_PRELOAD", LIBRARY.to_str().unwrap())
            .env("NAMES_ANSWER", self.0.path().join("answer").to_str().unwrap())
    }
}

/// The port of the one server of `shards`, at another address of this machine.
fn elsewhere(shards: &Shards) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 2], shards.servers()[0].address().port()))
}

/// Closes all connections of `weft`, and waits until it serves by new ones.
#[track_caller]
fn must_connect_again(weft: &Weft, shards: &Shards) {
    shards.servers()[0].client().call("CLIENT KILL TYPE normal");
    let mut client = weft.client();
    eventually(PATIENCE, "weft has a new connection", || client.call("SET key 1") == Reply::ok());
}

#[test]
fn a_lookup_may_take_longer_than_a_connection() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 1);
        let names = NameServer::start(1200, "127.0.0.1");
        let weft = names.weft(&shards).start();
        weft.client().must_ok("SET key 1");
    }
}

#[test]
fn advise_waits_for_a_slow_lookup_too() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let server = &shards.servers()[0];
    let names = NameServer::start(1500, "127.0.0.1");
    let mut command = Command::new(binary());
    command.args(["advise", "--upstream", &format!("redis://shard.test:{}", server.address().port())]);
    command.env("LD_PRELOAD", &*LIBRARY).env("NAMES_ANSWER", names.0.path().join("answer"));
    let mut advise = Process::start("weft advise", command, names.0.path().join("log"));
    eventually(PATIENCE, "it listens or ends", || server.calls("monitor") > 0 || advise.exit_status().is_some());
    assert_eq!(server.calls("monitor"), 1, "{}", advise.log());
}

#[test]
fn a_silent_address_is_not_waited_out() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 1);
        // The kernel ignores attempts to connect while the backlog is full, and one connection fills this one.
        let silent = TcpListener::bind(elsewhere(&shards)).unwrap();
        SockRef::from(&silent).listen(0).unwrap();
        let _filler = TcpStream::connect(elsewhere(&shards)).unwrap();
        let names = NameServer::start(0, "127.0.0.2 127.0.0.1");
        let weft = names.weft(&shards).set("upstream.connect_timeout_ms", 60_000).start();
        weft.client().must_ok("SET key 1");
    }
}

#[test]
fn the_last_answer_serves_while_the_name_server_fails_or_is_silent() {
    let shards = Shards::cluster(Flavor::main(), 1);
    let names = NameServer::start(0, "127.0.0.1");
    let mut weft = names.weft(&shards).set("upstream.dns_refresh_ms", 0).start();
    names.answer(0, "");
    must_connect_again(&weft, &shards);
    eventually(PATIENCE, "weft warns", || weft.process().log().contains("its last addresses stay in use"));
    names.answer(600_000, "");
    must_connect_again(&weft, &shards);
    assert_eq!(weft.terminate().code(), Some(0), "a stop waits for no lookup");
}

#[test]
fn an_answer_is_kept_until_a_connection_fails() {
    let shards = Shards::cluster(Flavor::main(), 1);
    let former = FaultProxy::start_at(elsewhere(&shards), shards.servers()[0].address());
    let names = NameServer::start(0, "127.0.0.2");
    let mut weft = names.weft(&shards).set("upstream.dns_refresh_ms", 3_600_000).set("upstream.connect_timeout_ms", 60_000).start();
    weft.client().must_ok("MSET a 1 b 2");
    assert_eq!(weft.process().log().matches("lookup of node.test").count(), 1);
    names.answer(0, "127.0.0.1");
    drop(former);
    must_connect_again(&weft, &shards);
}

#[test]
fn a_known_server_stays_in_use_when_its_name_is_gone() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 1);
        let names = NameServer::start(0, "127.0.0.1");
        let mut weft = names.weft(&shards).set("upstream.dns_refresh_ms", 0).start();
        weft.client().must_ok("SET key 1");
        names.answer(0, NO_SUCH_NAME);
        must_connect_again(&weft, &shards);
        eventually(PATIENCE, "weft warns", || weft.process().log().contains("the name does not exist any more"));
        must_connect_again(&weft, &shards);
    }
}

#[test]
fn a_server_that_restarts_while_the_name_server_fails_is_used() {
    let mut shards = Shards::fixed(Flavor::main(), 1);
    let names = NameServer::start(0, "127.0.0.1");
    let weft = names.weft(&shards).start();
    names.answer(0, "");
    shards.server(0).restart();
    must_connect_again(&weft, &shards);
}

#[test]
fn another_server_at_a_former_address_is_not_used_until_the_name_gives_it() {
    for (mode, answer) in [(Mode::Static, NO_SUCH_NAME), (Mode::Static, "127.0.0.3"), (Mode::Cluster, NO_SUCH_NAME)] {
        let mut own = Shards::start(mode, Flavor::main(), 1);
        let foreign = Shards::start(mode, Flavor::main(), 1);
        let mut theirs = foreign.servers()[0].client();
        theirs.must_ok("SET owner them");
        let pod = FaultProxy::start_at(elsewhere(&own), own.servers()[0].address());
        let names = NameServer::start(0, "127.0.0.2");
        let mut weft = names.weft(&own).set("upstream.dns_refresh_ms", 0).set("upstream.reply_timeout_ms", 2000).start();
        let mut client = weft.client();
        client.must_ok("SET owner us");

        names.answer(0, answer);
        let mut lookups = || weft.process().log().matches("lookup of shard.test").count();
        let before = lookups();
        // The first of these lookups may have read the former answer. The third begins after weft has got the answer of the second.
        eventually(PATIENCE, "weft has the new answer", || {
            pod.cut_all();
            client.call("GET owner");
            lookups() >= before + 3
        });
        pod.lead_to(foreign.servers()[0].address());
        own.server(0).process().kill();
        pod.cut_all();
        // weft replaces a lost cluster after five seconds.
        let end = Instant::now() + Duration::from_secs(if mode == Mode::Cluster { 7 } else { 1 });
        eventually(PATIENCE, "weft has had the time to accept the server", || {
            client.must_err("GET owner", "UNAVAILABLE");
            assert!(matches!(client.call("INCR orders"), Reply::Error(_)));
            Instant::now() >= end
        });
        theirs.must_reply("KEYS *", Reply::array(["owner"]));

        names.answer(0, "127.0.0.2");
        eventually(3 * PATIENCE, "weft follows the name", || client.call("GET owner") == "them".into());
    }
}

/// See `tests/support/names.c`.
const NO_SUCH_NAME: &str = "-";

static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| library("names"));
