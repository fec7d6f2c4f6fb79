//! weft before imitations of the managed services that put an endpoint before their servers.

mod imitation;

use std::collections::BTreeSet;
use std::process::Command;

use self::imitation::{Imitation, Service};
use crate::support::{Administered, Client, PATIENCE, Reply, binary, encode, eventually};

/// Runs `test` before each service that weft supports. No key may reach the wrong server, and no request may cross slots.
fn before_each(test: impl Fn(&Imitation)) {
    for service in [Service::Enterprise, Service::Serverless] {
        let imitation = Imitation::start(service);
        test(&imitation);
        assert_eq!(imitation.misplaced(), [""; 0], "{service:?}");
        assert_eq!(*imitation.endpoint.crossings.lock().unwrap(), [""; 0], "{service:?}");
    }
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("k{number}")).collect()
}

/// Sets each of `keys` to its name.
fn mset(client: &mut Client, keys: &[String]) {
    client.must_ok(&format!("MSET {}", Vec::from_iter(keys.iter().map(|key| format!("{key} {key}"))).join(" ")));
}

fn exec(client: &mut Client, commands: &[&str]) -> Reply {
    client.must_ok("MULTI");
    commands.iter().for_each(|command| client.must_queue(*command));
    client.call("EXEC")
}

#[test]
fn writes_reach_the_server_of_their_slot() {
    before_each(|imitation| {
        for mode in ["atomic", "split"] {
            let forced = imitation.weft().env("WEFT_WAYS", "groups=on,bundles=on");
            let (weft, keys) = (forced.set("transactions.multi_key", mode).start(), keys(100));
            let mut client = weft.client();
            client.send_raw(Vec::from_iter(keys.iter().flat_map(|key| [encode(&["SET", key, "1"]), encode(&["INCR", key])].concat())));
            client.must_receive("+OK\r\n:2\r\n".repeat(100));
            assert_eq!(exec(&mut client, &["INCR k0", "INCR k1", "INCR k2", "INCR k3"]), Reply::array([3; 4]));
            mset(&mut client, &keys);
            keys.iter().for_each(|key| client.must_bulk(&["GET", key], key));
            client.must_int(&format!("DEL {}", keys[50..].join(" ")), 50);
        }
    });
}

#[test]
fn reads_and_watches_span_slots() {
    before_each(|imitation| {
        let (weft, keys) = (imitation.weft().start(), keys(40));
        let (mut client, mut other) = (weft.client(), weft.client());
        mset(&mut client, &keys);
        for some in [&keys[..5], &keys] {
            client.must_reply(&format!("MGET {}", some.join(" ")), Reply::array(some.iter().map(String::as_str)));
            client.must_int(&format!("EXISTS none {}", some.join(" ")), some.len() as i64);
        }
        for changed in ["a", "b", "c", "{a}2", "unwatched"] {
            client.must_ok("WATCH a b");
            client.must_ok("WATCH c {a}2");
            other.must_ok(&["SET", changed, "5", "EX", "10000"]);
            let expected = if changed == "unwatched" { Reply::array([6, 4, 1]) } else { Reply::NilArray };
            assert_eq!(exec(&mut client, &["INCR a", "DECR b", "INCR d"]), expected, "{changed}");
        }
    });
}

#[test]
fn scripts_and_computed_commands_span_slots() {
    before_each(|imitation| {
        let weft = imitation.weft().start();
        let mut client = weft.client();
        client.must_int(&["EVAL", "return redis.call('INCR', KEYS[1]) + redis.call('INCR', KEYS[2])", "2", "a", "b"], 2);
        client.must_int(&["EVAL", "return redis.call('INCR', KEYS[1]) + redis.call('INCR', ARGV[1])", "1", "a", "b"], 4);
        let keyless = ["EVAL", "return redis.call('INCR', '{a}n') + redis.call('INCR', '{b}n')", "0"];
        match imitation.endpoint.service {
            Service::Serverless => drop(client.must_err(&keyless, "ERR Lua scripts without any input keys")),
            _ => client.must_int(&keyless, 2),
        }
        client.must_ok("RENAME a c");
        client.must_reply("MGET a b c", Reply::Array(vec![Reply::Nil, "2".into(), "2".into()]));
        client.must_reply("PUBSUB NUMSUB news", Reply::Array(vec!["news".into(), 0.into()]));
        client.send("BLPOP first second 0");
        imitation.weft().start().client().must_int("RPUSH second job", 1);
        assert_eq!(client.receive(), Reply::array(["second", "job"]));
    });
}

#[test]
fn commands_about_all_keys_see_every_server_and_none_of_wefts_keys() {
    before_each(|imitation| {
        let (weft, keys) = (imitation.weft().start(), keys(30));
        let (mut client, mut met, mut cursor) = (weft.client(), BTreeSet::new(), "0".to_owned());
        mset(&mut client, &keys);
        client.must_int("DBSIZE", 30);
        assert!(client.call("INFO keyspace").text().unwrap().contains("db0:keys=30,"));
        while met.is_empty() || cursor != "0" {
            let page = client.call(&["SCAN", &cursor]);
            let Some([next, Reply::Array(names)]) = page.items() else { panic!("{page:?}") };
            met.extend(names.iter().filter_map(Reply::text));
            cursor = next.text().unwrap();
        }
        assert_eq!(met, BTreeSet::from_iter(keys.iter().cloned()));
        let mut direct = Client::connect(imitation.endpoint.address);
        eventually(PATIENCE, "the records are forgotten", || direct.call("DBSIZE") == 30.into());
        assert!(met.contains(&client.call("RANDOMKEY").text().unwrap()));
        client.must_ok("FLUSHALL");
        direct.must_int("DBSIZE", 0);
    });
}

#[test]
fn a_count_finishes_what_a_dead_weft_left_among_few_keys_or_many() {
    for others in [0, 40_000] {
        let imitation = Imitation::start(Service::Serverless);
        let fill = format!("for n = 1, {others} do redis.call('SET', '{{b}}' .. n, n) end");
        imitation.shards.servers()[0].client().must_nil(&["EVAL", &fill, "0"]);
        let dying = imitation.weft().env("WEFT_FAILPOINT", "after-prepare:2").set("transactions.lease_ms", 100).start();
        let mut client = dying.client();
        client.send("MSET a 1 b 2");
        client.must_be_closed();
        let weft = imitation.weft().set("transactions.lock_wait_timeout_ms", 60_000).start();
        let mut client = weft.client();
        client.set_patience(6 * PATIENCE);
        client.must_int("DBSIZE", others + 2);
        client.must_reply("MGET a b", Reply::array(["1", "2"]));
    }
}

#[test]
fn the_doctor_names_an_endpoint_and_passes_it() {
    before_each(|imitation| {
        let url = format!("redis://{}", imitation.endpoint.address);
        let output = Command::new(binary()).args(["doctor", "--upstream", &url]).output().unwrap();
        assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("keeps to one slot"), "{output:?}");
        Administered::with(imitation.weft()).must_report(&["endpoint"]);
    });
}

#[test]
fn an_endpoint_that_hides_its_slots_is_never_ready_and_gets_no_stray_write() {
    let imitation = Imitation::start(Service::EnterpriseAsOneServer);
    let administered = Administered::with(imitation.weft().env("WEFT_WAYS", "gate=off"));
    let (status, reason) = administered.answer("GET /readyz");
    assert!(status == 503 && reason.contains("cluster API"), "{reason}");
    administered.weft.client().must_err("SET a 1", "CROSSSLOT");
    assert_eq!(imitation.misplaced(), [""; 0]);
}
