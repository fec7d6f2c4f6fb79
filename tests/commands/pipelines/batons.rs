//! Chains of unproven scripts that follow each other without waiting for their replies.

use super::{OWNER, pipeline, send, setup, statistic};
use crate::support::{Administered, Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, eventually};

/// Appends its second argument to the list that the first one names, which weft cannot prove to be at its key's shard. Fails afterwards if
/// there is a third.
const APPEND: &str = "return(redis.call('RPUSH',table.concat({ARGV[1]}),ARGV[2])+(ARGV[3]and(error('no'))or(0)))";

/// Each call of it has a chain of its own.
const CLOCK: &str = "redis.call('TIME')";

const FOLLOWERS: &str = "weft_ways_total{way=\"lasting_baton\"}";

fn call(script: &str, key: &str, arguments: &str) -> String {
    format!("EVAL {script} 1 {key} {arguments}")
}

/// Sends `count` calls that each have a chain, and append their numbers to the list `tag` + `log`.
fn send_timed(client: &mut Client, tag: &str, count: usize) {
    let script = format!("{CLOCK}{APPEND}");
    send(client, (0..count).map(|number| call(&script, &format!("{tag}id"), &format!("{tag}log {number}"))));
}

fn must_count_up(client: &mut Client, count: usize) {
    let replies = Vec::from_iter((0..count).map(|_| client.receive()));
    assert_eq!(replies, Vec::from_iter((1..=count as i64).map(Reply::Integer)));
}

fn has_baton(shards: &Shards) -> bool {
    shards.internal_keys().iter().any(|(_, name)| name.ends_with('h'))
}

#[test]
fn they_answer_as_one_server_does_among_errors_strays_and_lost_scripts() {
    let plain = Shards::start(Mode::Static, Flavor::main(), 1);
    let mut rng = fastrand::Rng::with_seed(120);
    let scripts = [APPEND.to_owned(), format!("{CLOCK}{APPEND}")];
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let admin = Administered::with(setup(&shards, "all"));
        let [mut client, mut direct] = [admin.weft.client(), plain.servers()[0].client()];
        direct.must_ok("FLUSHALL");
        for round in 0..12 {
            let mut requests = Vec::new();
            for number in 0..100 {
                let list = if rng.u8(..40) == 0 { format!("elsewhere{}", rng.u8(..4)) } else { "{q}log".to_owned() };
                let ending = if rng.u8(..30) == 0 { " fail" } else { "" };
                requests.push(call(&scripts[usize::from(rng.u8(..4) == 0)], "{q}id", &format!("{list} {number}{ending}")));
            }
            requests.push("LRANGE {q}log 0 -1".to_owned());
            if round % 4 == 3 {
                shards.servers()[shards.shard_of("{q}id")].client().must_ok("SCRIPT FLUSH");
            }
            assert_eq!(pipeline(&mut client, requests.clone()), pipeline(&mut direct, requests), "{mode:?}, round {round}");
        }
        assert!(admin.metric(FOLLOWERS) > 0.0);
        eventually(PATIENCE, "the baton is gone", || !has_baton(&shards));
    }
}

#[test]
fn none_passes_a_script_that_waits_for_a_lock() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let admin = Administered::with(setup(&shards, "all"));
        let [mut client, mut other] = [admin.weft.client(), admin.weft.client()];
        send_timed(&mut client, "{warm}", 40);
        must_count_up(&mut client, 40);
        let script = format!("{CLOCK}{APPEND}");
        let key_of = |number| if number == 10 { "{q}locked" } else { "{q}id" };
        shards.lock("{q}locked", OWNER, u64::MAX / 2);
        let before = statistic(&mut other, "lock_waits");
        send(&mut client, (0..20).map(|number| call(&script, key_of(number), &format!("{{q}}log {number}"))));
        eventually(PATIENCE, "the script waits", || statistic(&mut other, "lock_waits") > before + 8);
        other.must_int("LLEN {q}log", 10);
        shards.unlock("{q}locked", OWNER);
        must_count_up(&mut client, 20);
        assert!(admin.metric(FOLLOWERS) > 0.0);
    }
}

#[test]
fn a_baton_is_no_key_of_a_client_and_is_swept_after_its_proxy_has_died() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let server = &shards.servers()[shards.shard_of("{q}id")];
    let proxy = FaultProxy::start(server.address());
    let doomed = setup(&shards, "all").through(&proxy, server).start();
    let mut client = doomed.client();
    proxy.set(Way::Requests, "$4\r\nHDEL\r\n$8\r\n__weft:h", Fault::Hold);
    send_timed(&mut client, "{q}", 20);
    proxy.must_spring();
    drop(doomed);
    assert!(has_baton(&shards));
    setup(&shards, "all").start().client().must_int("DBSIZE", 1);
    let _sweeper =
        setup(&shards, "all").set("sweep.interval_ms", 100).set("transactions.lease_ms", 100).set("sweep.prepared_age_ms", 300).start();
    eventually(PATIENCE, "the baton is gone", || !has_baton(&shards));
}
