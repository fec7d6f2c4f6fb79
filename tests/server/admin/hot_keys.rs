//! Which shard is hot, and why: the requests of each shard, and WEFT HOTKEYS.

use super::Administered;
use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};
use crate::txn::operators::field;

fn repeat(client: &mut Client, command: &str, times: usize) {
    for _ in 0..times {
        client.send(command);
    }
    for _ in 0..times {
        let reply = client.receive();
        assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    }
}

/// The field `name` of each entry in one list of WEFT HOTKEYS.
fn column(client: &mut Client, list: &str, name: &str) -> Vec<String> {
    field(&client.call("WEFT HOTKEYS"), list).items().unwrap().iter().map(|entry| field(entry, name).text().unwrap()).collect()
}

/// Each block of 32 commands has one sample, so whole blocks give exact counts.
#[test]
fn every_kind_of_request_counts_for_its_keys_groups_and_shards() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let admin = Administered::with(Weft::setup(&shards).set("workers", 1));
        let [hot, tag] = [shards.key_on(0, "secret"), shards.key_on(1, "tag")];
        let mut client = admin.weft.client();
        repeat(&mut client, "PING", 32 - admin.metric("weft_commands_total") as usize % 32);
        repeat(&mut client, &format!("GET {hot}"), 128);
        repeat(&mut client, &format!("EVAL return(1) 1 {hot}"), 64);
        repeat(&mut client, &format!("MSET {hot} 1 {{{tag}}}a 1"), 32);
        repeat(&mut client, &format!("MGET {{{tag}}}a {{{tag}}}b {{{tag}}}b"), 96);

        let overview = admin.overview("");
        let names = [0, 1].map(|index| overview["shards"][index]["name"].as_str().unwrap());
        assert_eq!(names.map(|name| admin.metric(&format!("weft_shard_requests_total{{shard=\"{name}\"}}"))), [224.0, 128.0]);
        assert_eq!(column(&mut client, "keys", "key"), [hot, format!("{{{tag}}}a"), format!("{{{tag}}}b")]);
        assert_eq!(column(&mut client, "keys", "share"), ["0.7000", "0.4000", "0.3000"]);
        assert_eq!(column(&mut client, "keys", "shard"), [names[0], names[1], names[1]]);
        assert_eq!(column(&mut client, "groups", "group"), [format!("{{{tag}}}")]);
        assert_eq!(overview["hot_keys"]["groups"][0]["share"], "0.4000");
        assert_eq!([&overview["hot_keys"]["noted"], &overview["hot_keys"]["keys"][0]["count"]], [10, 7]);
        assert_eq!(field(&admin.weft.client_resp3().call("WEFT HOTKEYS COUNT 1"), "keys").items().unwrap().len(), 1);
        assert!(!admin.answer("GET /metrics").1.contains("secret"));
    }
}

#[test]
fn a_request_without_keys_counts_for_the_shards_that_it_goes_to() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let admin = Administered::with(Weft::setup(&shards).set("workers", 1));
        let overview = admin.overview("");
        let series = [0, 1].map(|index| format!("weft_shard_requests_total{{shard={}}}", overview["shards"][index]["name"]));
        let mut client = admin.weft.client();
        let keys = [0, 1].map(|index| shards.key_on(index, "k"));
        client.must_ok(&["MSET", &keys[0], "1", &keys[1], "1"]);
        let mut cursor = "0".to_owned();
        let first_key = loop {
            let page = client.call(&["SCAN", &cursor, "COUNT", "1"]);
            let page = page.items().unwrap();
            match page[1].items().unwrap().first() {
                Some(key) => break key.text().unwrap(),
                None => cursor = page[0].text().unwrap(),
            }
        };
        let first_scanned = keys.map(|key| if key == first_key { 32.0 } else { 0.0 });
        repeat(&mut client, "PING", 32 - admin.metric("weft_commands_total") as usize % 32);
        for (command, expected) in [
            ("PUBLISH $ hello", [32.0, 0.0]),
            ("SPUBLISH $ hello", [0.0, 32.0]),
            ("PUBSUB SHARDNUMSUB $ $", [0.0, 32.0]),
            ("EVAL return(1) 0", [32.0, 0.0]),
            ("EVAL redis.call('PUBLISH','chat','hello') 1 $", [32.0, 32.0]),
            ("SCAN 0 COUNT 1", first_scanned),
            ("SCAN 0 COUNT 1000", [32.0, 32.0]),
            ("EVAL return(redis.call('KEYS','*')) 1 $", [32.0, 64.0]),
            ("DBSIZE", [32.0, 32.0]),
            ("ECHO hello", [0.0, 0.0]),
        ] {
            let before = series.each_ref().map(|name| admin.metric(name));
            repeat(&mut client, &command.replace('$', &shards.key_on(1, "name")), 32);
            assert_eq!([0, 1].map(|index| admin.metric(&series[index]) - before[index]), expected, "{mode:?} {command}");
        }
    }
}

#[test]
fn a_counter_for_each_second_is_listed_by_its_pattern() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for second in 0..5 {
        repeat(&mut client, &format!("INCR hits:7:{}", 1_900_000_000 + second), 192);
    }
    assert_eq!(column(&mut client, "keys", "key"), ["hits:7:*"]);
    assert_eq!(column(&mut client, "keys", "share"), ["1.0000"]);
}

#[test]
fn a_wait_at_a_shard_counts_for_the_locked_key() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let [locked, free] = [shards.key_on(0, "locked"), shards.key_on(1, "free")];
        shards.lock(&locked, "1-1-1-1", 9_999_999_999_999);
        for command in ["GET L", "SET L 1", "MGET L F", "MSET L 1 F 1", "RENAME F L", "EVAL return(1) 1 L"] {
            let weft = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 60_000).start();
            let mut waiter = weft.client();
            waiter.send(&command.replace(" L", &format!(" {locked}")).replace(" F", &format!(" {free}")));
            eventually(PATIENCE, "it has met the lock", || !weft.client().call("INFO weft").text().unwrap().contains("\nlock_waits:0"));
            shards.unlock(&locked, "1-1-1-1");
            waiter.receive();
            assert_eq!(column(&mut waiter, "lock-waits", "key").first(), Some(&locked), "{mode:?} {command}");
            // This write waits until the command has released its own locks.
            waiter.must_ok(&["SET", &free, "1"]);
            waiter.must_ok(&["SET", &locked, "1"]);
            shards.lock(&locked, "1-1-1-1", 9_999_999_999_999);
        }
    }
}

#[test]
fn transactions_of_one_weft_that_queue_for_a_key_count_for_it() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let common = shards.key_on(0, "common");
    let mut clients = Vec::from_iter((0..8).map(|_| weft.client()));
    eventually(PATIENCE, "the common key is first", || {
        for (number, client) in clients.iter_mut().enumerate() {
            client.send(&["MSET", &common, "1", &shards.key_on(1, &format!("own{number}:")), "1"]);
        }
        for client in &mut clients {
            assert_eq!(client.receive(), Reply::ok());
        }
        column(&mut clients[0], "lock-waits", "key").first() == Some(&common)
    });
}

#[test]
fn a_user_sees_only_the_keys_that_it_may_read() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 2000).start();
    let mut client = weft.client();
    for key in ["cart:a", "wage:{b}", "wage:1", "wage:2", "wage:3", &format!("cart:{}", "x".repeat(300))] {
        repeat(&mut client, &format!("GET {key}"), 192);
    }
    shards.lock("wage:locked", "1-1-1-1", 9_999_999_999_999);
    client.must_err("GET wage:locked", "LOCKWAIT");
    let lengths = |client: &mut Client| ["keys", "groups", "lock-waits"].map(|list| column(client, list, "shard").len());
    assert_eq!(lengths(&mut client), [4, 1, 1]);
    client.must_ok("ACL SETUSER default resetkeys %R~cart:* %W~wage:*");
    assert_eq!(lengths(&mut client), [1, 0, 0]);
    assert_eq!(column(&mut client, "keys", "key"), ["cart:a"]);
    for wrong in ["COUNT", "COUNT 0", "COUNT x", "COUNT 1 1", "OTHER 1"] {
        client.must_err(&format!("WEFT HOTKEYS {wrong}"), "ERR");
    }
    client.must_ok("ACL SETUSER default -@admin");
    client.must_err("WEFT HOTKEYS", "NOPERM");
}
