//! Reads over shards that begin together.

use super::*;
use crate::support::{Fault, Way};

const SHARED: &str = "weft_ways_total{way=\"shared_snapshot\"}";

fn one_worker(shards: &Shards) -> crate::support::Setup {
    Weft::setup(shards).set("workers", 1).set("transactions.lock_wait_timeout_ms", 20_000)
}

/// A client for each of `requests`, which all reach `weft` in one turn of its worker. Every second one speaks RESP3 if they are `mixed`.
fn send_together(weft: &mut Weft, requests: &[String], mixed: bool) -> Vec<Client> {
    let mut clients = Vec::from_iter((0..requests.len()).map(|at| if mixed && at % 2 == 1 { weft.client_resp3() } else { weft.client() }));
    clients.iter_mut().for_each(|client| assert!(client.answers()));
    weft.process().pause();
    clients.iter_mut().zip(requests).for_each(|(client, request)| client.send(request));
    weft.process().resume();
    clients
}

#[test]
fn each_reader_of_a_shared_snapshot_gets_its_own_values() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let mut administered = Administered::with(one_worker(&shards).env("WEFT_WAYS", "shared_snapshots=on"));
        let keys =
            Vec::from_iter((0..8).map(|number| [number % 2, 1 - number % 2].map(|shard| shards.key_on(shard, &format!("k{number}-")))));
        let mut writer = administered.weft.client();
        keys.iter().enumerate().for_each(|(number, [key, _])| writer.must_ok(&format!("SET {key} {number}")));
        let mut requests = Vec::from_iter(keys.iter().map(|[key, absent]| format!("MGET {key} {absent}")));
        requests.push(format!("EXISTS {}", keys.concat().join(" ")));
        // One that has to connect first may take too long for its readers.
        eventually(PATIENCE, "snapshots are shared", || {
            let mut clients = send_together(&mut administered.weft, &requests, true);
            clients.pop().unwrap().must_receive(":8\r\n");
            for (number, client) in clients.iter_mut().enumerate() {
                client.must_receive(format!("*2\r\n$1\r\n{number}\r\n{}\r\n", ["$-1", "_"][number % 2]));
            }
            administered.metric(SHARED) >= 2.0
        });
    }
}

#[test]
fn a_transfer_between_the_reads_of_a_shared_snapshot_is_seen_whole() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (wire, [a, b]) = (FaultProxy::start(shards.servers()[1].address()), [0, 1].map(|shard| shards.key_on(shard, "k")));
    let (other, mut weft) = (Weft::start(&shards), one_worker(&shards).through(&wire, &shards.servers()[1]).start());
    let mut writer = other.client();
    wire.set(Way::Requests, "MGET", Fault::Hold);
    let clients = send_together(&mut weft, &vec![format!("MGET {a} {b}"); 4], false);
    wire.must_spring();
    eventually(PATIENCE, "the first shard has answered", || shards.servers()[0].calls("mget") > 0);
    writer.must_int(&["MSETNX", &a, "1", &b, "1"], 1);
    wire.release();
    for mut client in clients {
        let read = client.receive();
        assert!(read == Reply::array(["1", "1"]) || read == Reply::array([Reply::Nil, Reply::Nil]), "{read:?}");
    }
}

#[test]
fn no_reader_waits_for_the_lock_the_frozen_shard_or_the_large_value_of_another() {
    for trouble in ["lock", "frozen", "large"] {
        let mut shards = Shards::fixed(Flavor::main(), 3);
        let mut weft = one_worker(&shards).set("upstream.reply_timeout_ms", 60_000).start();
        let [a, b, c, d] = [(0, "a"), (1, "b"), (2, "c"), (0, "d")].map(|(shard, name)| shards.key_on(shard, name));
        let value = "v".repeat(if trouble == "large" { 3 << 20 } else { 1 });
        [(&a, "1"), (&b, "2"), (&c, &value), (&d, "4")].iter().for_each(|(key, value)| weft.client().must_ok(&["SET", key, value]));
        match trouble {
            "lock" => shards.lock(&c, "1-2-3-4", u64::from(u32::MAX) * 1000),
            "frozen" => shards.server(2).process().pause(),
            _ => {}
        }
        let mut clients = send_together(&mut weft, &[format!("MGET {d} {c}"), format!("MGET {a} {b}")], false);
        assert_eq!(clients[1].receive(), Reply::array(["1", "2"]), "{trouble}");
        shards.server(2).process().resume();
        if trouble == "lock" {
            shards.unlock(&c, "1-2-3-4");
        }
        assert!(clients[0].receive() == Reply::array(["4", &value]), "{trouble}");
    }
}

#[test]
fn the_part_of_a_split_command_that_meets_a_lock_waits_alone() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = one_worker(&shards).set("transactions.multi_key", "split").start();
        let (mut client, [a, b]) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
        let steps = [
            ("set", format!("MSET {b} 2 {a} 1"), Reply::ok()),
            ("mget", format!("MGET {b} {a} {b}"), Reply::array(["2", "1", "2"])),
            ("unlink", format!("UNLINK {a} {b}"), Reply::Integer(2)),
        ];
        for (name, request, reply) in steps {
            let before = shards.servers()[1].client().call(&["GET", &b]);
            shards.lock(&b, "1-2-3-4", u64::from(u32::MAX) * 1000);
            let calls = shards.servers()[0].calls(name) + 1;
            client.send(&request);
            eventually(PATIENCE, "the free part has run", || shards.servers()[0].calls(name) == calls);
            client.must_stay_silent(std::time::Duration::from_millis(100));
            shards.servers()[1].client().must_reply(&["GET", &b], before);
            shards.unlock(&b, "1-2-3-4");
            assert_eq!((client.receive(), shards.servers()[0].calls(name)), (reply, calls), "{request}");
        }
    }
}
