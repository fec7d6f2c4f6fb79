//! Clients that wait for writes from outside their own proxy. The shard's notification wakes them; where a shard sends none, they look
//! again by themselves.

use std::time::{Duration, Instant};

use super::{QUIET, until_blocked};
use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};

/// How many commands the shards have run, beside the INFO that tells it.
fn looks(servers: &mut [Client]) -> u64 {
    let calls = |server: &mut Client| {
        let info = server.call("INFO commandstats").text().unwrap();
        let others = info.lines().filter(|line| !line.starts_with("cmdstat_info:"));
        others.filter_map(|line| line.split_once(":calls=")?.1.split(',').next()?.parse::<u64>().ok()).sum::<u64>()
    };
    servers.iter_mut().map(calls).sum::<u64>()
}

#[test]
fn a_client_that_waits_asks_no_shard_and_is_woken_by_a_write_through_another_proxy() {
    for (mode, flavor) in Mode::ALL.into_iter().flat_map(|mode| Flavor::usual().map(move |flavor| (mode, flavor))) {
        let shards = Shards::start(mode, flavor, 3);
        let [weft, other] = [Weft::start(&shards), Weft::start(&shards)];
        let (mut waiter, mut writer) = (weft.client(), other.client());
        let mut servers = Vec::from_iter(shards.servers().iter().map(|server| server.client()));
        let [a, b, c] = [0, 1, 2].map(|index| shards.key_on(index, "k"));
        for (pop, push, reply) in [
            (format!("BLPOP {a} {b} {c} 0"), format!("RPUSH {b} v"), Reply::array([&b, "v"])),
            (format!("BLPOP {a} {b} {c} 0"), format!("RPUSH {b} v"), Reply::array([&b, "v"])),
            (format!("BZPOPMIN {c} {a} 0"), format!("ZADD {c} 1 v"), Reply::array([&c, "v", "1"])),
            (format!("BLMOVE {c} {a} LEFT LEFT 0"), format!("RPUSH {c} v"), "v".into()),
        ] {
            waiter.send(&pop);
            until_blocked(&mut weft.client(), 1);
            eventually(PATIENCE, "nothing is asked while it waits", || {
                let before = looks(&mut servers);
                waiter.must_stay_silent(QUIET);
                looks(&mut servers) == before
            });
            let start = Instant::now();
            writer.must_int(&push, 1);
            assert_eq!(waiter.receive(), reply, "{pop}");
            assert!(start.elapsed() < Duration::from_secs(10), "{pop} was served after {:?}", start.elapsed());
        }
    }
}

#[test]
fn a_client_is_served_when_the_word_of_its_key_is_lost_or_never_given() {
    let mute = ["--user", "default", "on", "nopass", "~*", "&*", "+@all", "-client|tracking"];
    for options in [&mute[..], &[]] {
        let shards = Shards::start_with(Mode::Static, Flavor::main(), 1, options);
        let (weft, mut server) = (Weft::start(&shards), shards.servers()[0].client());
        let mut waiter = weft.client();
        waiter.send("BLPOP k 0");
        until_blocked(&mut weft.client(), 1);
        let is_heard = |server: &mut Client| server.call("CLIENT LIST").text().unwrap().lines().any(|line| line.contains(" flags=t "));
        if options.is_empty() {
            eventually(PATIENCE, "the key is listened to", || is_heard(&mut server));
            assert!(matches!(server.call("CLIENT KILL TYPE normal SKIPME yes"), Reply::Integer(1..)));
        }
        server.must_int("RPUSH k v", 1);
        assert_eq!(waiter.receive(), Reply::array(["k", "v"]));
    }
}

#[test]
fn a_stream_that_gets_another_type_does_not_hide_the_entries_of_the_others() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut waiter, mut writer) = (weft.client(), weft.client());
    for other in [0, 1] {
        let [a, b] = [shards.key_on(0, &format!("a{other}")), shards.key_on(other, &format!("b{other}"))];
        waiter.send(&format!("XREAD BLOCK 0 STREAMS {a} {b} 0 0"));
        until_blocked(&mut writer, 1);
        writer.must_ok(&["SET", &a, "v"]);
        writer.must_bulk(&["XADD", &b, "1-0", "f", "v"], "1-0");
        let entry = Reply::array(["1-0".into(), Reply::array(["f", "v"])]);
        assert_eq!(waiter.receive(), Reply::array([Reply::array([b.as_str().into(), Reply::array([entry])])]));
    }
}
