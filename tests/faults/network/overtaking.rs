//! Small reads overtake another client's large reply, which a wire holds halfway.

use super::*;
use crate::support::{Fault, FaultProxy, PATIENCE, Way, encode, eventually};

const HALFWAY: &str = "halfway";

/// One worker, and a client whose large reply is held on the shared connection to the first shard.
struct Congested {
    shards: Shards,
    wires: Vec<FaultProxy>,
    weft: Weft,
    reader: Client,
    large: String,
}

impl Congested {
    fn start(mode: Mode, isolation: &str) -> Self {
        let mut shards = Shards::start(mode, Flavor::main(), 2);
        let wires: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
        if mode == Mode::Cluster {
            shards.announce(&wires);
        }
        let setup = Weft::setup(&shards)
            .set("pipeline_order", "none")
            .set("workers", 1)
            .set("isolation", isolation)
            .set("upstream.reply_timeout_ms", 60_000);
        let weft = if mode == Mode::Cluster { setup } else { setup.through(&wires[0], &shards.servers()[0]) }.start();
        let (mut reader, large) = (weft.client(), shards.key_on(0, "large"));
        shards.servers()[0].client().must_ok(&["SET", &large, &value()]);
        wires[0].set(Way::Replies, HALFWAY, Fault::Hold);
        reader.send(&["GET", &large]);
        wires[0].must_spring();
        Self { shards, wires, weft, reader, large }
    }

    /// A new key of the first shard.
    fn small(&self, value: &str) -> String {
        let key = self.shards.key_on(0, value);
        self.shards.servers()[0].client().must_ok(&["SET", &key, value]);
        key
    }

    fn calls(&self, command: &str) -> usize {
        self.shards.servers()[0].calls(command)
    }

    fn release(&mut self) {
        self.wires[0].release();
        assert!(self.reader.receive().text() == Some(value()));
    }
}

/// It has the word in several places, because the wire may get one of them in two pieces.
fn value() -> String {
    format!("{}{}", "x".repeat(4_000_000), format!("{HALFWAY}{}", "x".repeat(100_000)).repeat(5))
}

#[test]
fn small_reads_do_not_wait_for_the_large_reply_of_another_client() {
    for (mode, isolation) in [(Mode::Static, "strict"), (Mode::Static, "relaxed"), (Mode::Cluster, "strict")] {
        let mut scene = Congested::start(mode, isolation);
        let (one, two, mut client) = (scene.small("one"), scene.small("two"), scene.weft.client());
        client.must_bulk(&["GET", &one], "one");
        let (none, far) = (scene.shards.key_on(0, "none"), scene.shards.key_on(1, "far"));
        let pipeline = [format!("GET {two}"), "PING".into(), format!("GET {none}"), format!("LLEN {far}"), format!("MGET {one} {one}")];
        client.send_raw(pipeline.map(|command| encode(&command)).concat());
        client.must_receive("$3\r\ntwo\r\n+PONG\r\n$-1\r\n:0\r\n*2\r\n$3\r\none\r\n$3\r\none\r\n");
        scene.release();
        // The replies that were overtaken answer no later request.
        client.must_int(&["STRLEN", &two], 3);
    }
}

#[test]
fn a_client_that_caches_overtakes_with_a_longer_value_and_hears_of_its_change() {
    let mut scene = Congested::start(Mode::Static, "strict");
    let (key, page, mut client) = (scene.small("page"), "p".repeat(100_000), scene.weft.client_resp3());
    let mut direct = scene.shards.servers()[0].client();
    direct.must_ok(&["SET", &key, &page]);
    client.must_ok("CLIENT TRACKING ON");
    client.must_bulk(&["GET", &key], &page);
    direct.must_ok(&["SET", &key, "new"]);
    client.must_receive(format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n${}\r\n{key}\r\n", key.len()));
    scene.release();
}

#[test]
fn a_large_read_is_not_sent_twice() {
    let mut scene = Congested::start(Mode::Static, "strict");
    let (mut client, asked) = (scene.weft.client(), scene.calls("memory|usage"));
    client.send(&["SUBSTR", &scene.large, "0", "-1"]);
    eventually(PATIENCE, "weft asks for the key's size", || scene.calls("memory|usage") > asked);
    scene.weft.client().must_bulk(&["GET", &scene.small("one")], "one");
    scene.release();
    assert!(client.receive().text() == Some(value()));
    assert_eq!(scene.calls("substr"), 1);
}

#[test]
fn a_read_does_not_overtake_a_lock() {
    let mut scene = Congested::start(Mode::Static, "strict");
    let (key, mut client) = (scene.small("old"), scene.weft.client());
    scene.shards.lock(&key, "1-1-1-1", 9_999_999_999_999);
    client.send(&["SUBSTR", &key, "0", "-1"]);
    eventually(PATIENCE, "both connections have sent the read", || scene.calls("substr") == 2);
    scene.weft.client().must_bulk(&["GET", &scene.small("one")], "one");
    scene.shards.servers()[0].client().must_ok(&["SET", &key, "new"]);
    scene.shards.unlock(&key, "1-1-1-1");
    scene.release();
    client.must_receive("$3\r\nnew\r\n");
}

#[test]
fn a_read_does_not_see_a_later_write_of_its_client() {
    let mut scene = Congested::start(Mode::Static, "relaxed");
    let (key, mut client) = (scene.small("old"), scene.weft.client());
    client.send_raw([encode(&["GET", &key]), encode(&["APPEND", &key, "er"])].concat());
    eventually(PATIENCE, "the write has happened", || scene.calls("append") == 1);
    scene.weft.client().must_bulk(&["GET", &key], "older");
    scene.release();
    client.must_receive("$3\r\nold\r\n:5\r\n");
}
