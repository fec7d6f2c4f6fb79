//! Clients that wait for several keys, or until their time-out, while other clients fill these keys. They get the replies of a single
//! server.

use super::{QUIET, everywhere, until_blocked};
use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, Reply, Server, Shards, Way, Weft};

/// Three shards, and a key on each of the first two. One weft reaches the first shard through a fault proxy; the other reaches it directly.
fn behind_a_proxy() -> (Shards, FaultProxy, [Weft; 2], [String; 2]) {
    let shards = Shards::fixed(Flavor::main(), 3);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let through = Weft::setup(&shards).through(&proxy, &shards.servers()[0]).start();
    let (direct, keys) = (Weft::start(&shards), [0, 1].map(|index| shards.key_on(index, "k")));
    (shards, proxy, [through, direct], keys)
}

fn must_exec(client: &mut Client, commands: [String; 2]) {
    client.must_ok("MULTI");
    commands.iter().for_each(|command| client.must_queue(command));
    assert!(matches!(client.call("EXEC"), Reply::Array(_)));
}

#[test]
fn of_two_keys_that_one_transaction_fills_the_first_serves() {
    let (_shards, proxy, [weft, other], [a, b]) = behind_a_proxy();
    let (mut waiter, mut writer) = (weft.client(), other.client());
    let one = |key: &str| Reply::array([key, "x"]);
    let nested = |key: &str| Reply::Array(vec![key.into(), Reply::array(["x"])]);
    for (pop, push, nothing, reply) in [
        (format!("BLPOP {a} {b} 0"), "RPUSH k x", "$-1\r\n", one(&a)),
        (format!("BRPOP {a} {b} 0"), "RPUSH k x", "$-1\r\n", one(&a)),
        (format!("BLMPOP 0 2 {a} {b} LEFT"), "RPUSH k x", "$-1\r\n", nested(&a)),
        (format!("BZPOPMIN {a} {b} 0"), "ZADD k 1 x", "*0\r\n", Reply::array([&a, "x", "1"])),
    ] {
        // The client found nothing under the first key, and is about to try the second.
        proxy.set(Way::Replies, nothing, Fault::Hold);
        waiter.send(&pop);
        proxy.must_spring();
        must_exec(&mut writer, [&a, &b].map(|key| push.replace('k', key)));
        proxy.release();
        assert_eq!(waiter.receive(), reply, "{pop}");
        writer.must_int(&format!("DEL {a} {b}"), 1);
    }
}

#[test]
fn a_key_that_is_filled_while_a_later_one_is_popped_serves() {
    let (_shards, proxy, [weft, other], [a, b]) = behind_a_proxy();
    let (mut waiter, mut writer) = (weft.client(), other.client());
    writer.must_int(&format!("RPUSH {b} 2"), 1);
    // The request that locks the first key, so that it stays empty.
    proxy.set(Way::Requests, "__weft:t:", Fault::Hold);
    waiter.send(&format!("BLPOP {a} {b} 0"));
    proxy.must_spring();
    writer.must_int(&format!("RPUSH {a} 1"), 1);
    proxy.release();
    assert_eq!(waiter.receive(), Reply::array([&a, "1"]));
    waiter.must_reply(&format!("BLPOP {a} {b} 0"), Reply::array([&b, "2"]));
}

#[test]
fn what_came_before_the_time_out_is_handed_over() {
    let (_shards, proxy, [weft, other], [a, b]) = behind_a_proxy();
    let (mut waiter, mut writer) = (weft.client(), other.client());
    let entries = |id: &str| Reply::Array(vec![Reply::Array(vec![id.into(), Reply::array(["f", "v"])])]);
    let streams = |key: &str| Reply::Array(vec![Reply::Array(vec![key.into(), entries("1-1")])]);
    for (pop, push, nothing, reply) in [
        (format!("BLPOP {a} 0.1"), format!("RPUSH {a} x"), "$-1\r\n", Reply::array([&a, "x"])),
        (format!("BLPOP {a} {b} 0.1"), format!("RPUSH {b} x"), "$-1\r\n", Reply::array([&b, "x"])),
        (format!("BLMOVE {a} {b} LEFT LEFT 0.1"), format!("RPUSH {a} x"), "$-1\r\n", "x".into()),
        (format!("XREAD BLOCK 100 STREAMS {a} 0"), format!("XADD {a} 1-1 f v"), "*-1\r\n", streams(&a)),
    ] {
        proxy.set(Way::Replies, nothing, Fault::Hold);
        waiter.send(&pop);
        proxy.must_spring();
        writer.call(&push);
        // The time-out passes before the client's first attempt has its reply.
        waiter.must_stay_silent(QUIET);
        proxy.release();
        assert_eq!(waiter.receive(), reply, "{pop}");
        writer.call(&format!("DEL {a} {b}"));
    }
}

#[test]
fn a_client_whose_time_is_over_lets_those_look_who_came_before() {
    let (_shards, proxy, [weft, other], [a, _]) = behind_a_proxy();
    let (mut first, mut second, mut writer) = (weft.client(), weft.client(), other.client());
    proxy.set(Way::Replies, "$-1\r\n", Fault::Hold);
    first.send(&format!("BLPOP {a} 0"));
    proxy.must_spring();
    writer.must_int(&format!("RPUSH {a} 1 2"), 2);
    second.send(&format!("BLPOP {a} 0.1"));
    second.must_stay_silent(QUIET);
    proxy.release();
    assert_eq!([first.receive(), second.receive()], ["1", "2"].map(|element| Reply::array([&a, element])));
}

#[test]
fn a_key_of_another_type_is_told_as_the_servers_tell_it() {
    for (mode, flavor) in Mode::ALL.into_iter().flat_map(|mode| Flavor::usual().map(move |flavor| (mode, flavor))) {
        let (server, shards) = (Server::start(flavor, &[]), Shards::start(mode, flavor, 2));
        let weft = Weft::start(&shards);
        let [a, b] = [0, 1].map(|index| shards.key_on(index, "k"));
        let near = format!("{{{a}}}near");
        let ways = [[&a, &b], [&a, &near]];
        for [first, second] in ways {
            let replies = [server.address(), weft.address()].map(|address| {
                let [mut waiter, mut earlier, mut writer] = [(); 3].map(|()| Client::connect(address));
                // An earlier client that waits for the key does not keep the error from later ones.
                earlier.send(&format!("BLPOP {first} 0"));
                until_blocked(&mut writer, 1);
                waiter.send(&format!("BLPOP {first} {second} 0"));
                until_blocked(&mut writer, 2);
                writer.must_ok(&format!("SET {first} v"));
                let at_once = Client::connect(address).call(&format!("BLPOP {first} {second} 0"));
                waiter.must_stay_silent(QUIET);
                writer.must_int(&format!("RPUSH {second} x"), 1);
                let later = waiter.receive();
                let left = writer.call(&format!("LRANGE {second} 0 -1"));
                writer.call(&format!("DEL {first} {second}"));
                (at_once, later, left)
            });
            assert_eq!(replies[1], replies[0], "{mode:?} {flavor:?} {first} {second}");
        }
    }
}

#[test]
fn a_transaction_pops_from_the_first_of_its_keys_that_has_something() {
    everywhere(|weft, [a, b, c]| {
        let mut client = weft.client();
        must_exec(&mut client, [format!("RPUSH {b} 2"), format!("RPUSH {c} 3")]);
        client.must_ok("MULTI");
        (0..3).for_each(|_| client.must_queue(&format!("BLPOP {a} {b} {c} 0")));
        client.must_reply("EXEC", Reply::Array(vec![Reply::array([b, "2"]), Reply::array([c, "3"]), Reply::NilArray]));
    });
}
