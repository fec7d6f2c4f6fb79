//! Metrics and errors tell which shard is slow or fails.

use super::Administered;
use crate::support::{Fault, FaultProxy, Flavor, Mode, PATIENCE, Shards, Way, Weft, eventually};

#[test]
fn a_slow_shard_and_a_lost_reply_count_for_their_shard() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let proxy = FaultProxy::start(shards.servers()[1].address());
    let admin = Administered::with(Weft::setup(&shards).through(&proxy, &shards.servers()[1]));
    let (mut client, keys) = (admin.weft.client(), [0, 1].map(|shard| shards.key_on(shard, "counted")));
    let within = |shard, bound| admin.metric(&format!("weft_shard_round_trip_seconds_bucket{{shard=\"s{shard}\",le=\"{bound}\"}}"));
    eventually(PATIENCE, "fast and slow round trips are timed", || {
        client.must_nil(&format!("GET {}", keys[0]));
        shards.servers()[1].client().must_ok("CLIENT PAUSE 60");
        client.must_nil(&format!("GET {}", keys[1]));
        within(0, "0.05") >= 5.0 && within(1, "+Inf") - within(1, "0.05") >= 5.0
    });
    proxy.set(Way::Requests, &keys[1], Fault::Cut);
    client.must_err(&format!("INCR {}", keys[1]), "UNKNOWN");
    assert_eq!(["s0", "s1"].map(|shard| errors(&admin, shard, "lost")), [0.0, 1.0]);
}

#[test]
fn a_shard_that_is_down_is_named_and_counted() {
    for mode in Mode::ALL {
        let mut shards = Shards::start(mode, Flavor::main(), 2);
        let name = |at: usize| shards.servers()[at].client().call("CLUSTER MYID").text().unwrap();
        let [up, down] = [0, 1].map(|at| if mode == Mode::Cluster { name(at) } else { format!("s{at}") });
        let (admin, [one, other]) = (Administered::start(&shards), [0, 1].map(|shard| shards.key_on(shard, "k")));
        shards.server(1).process().kill();
        let mut client = admin.weft.client();
        for command in [format!("GET {other}"), format!("SET {other} v"), format!("MSET {one} 1 {other} 2"), "SCRIPT FLUSH".into()] {
            let text = client.must_err(&command, "UNAVAILABLE");
            assert!(text.ends_with(&format!(" (failing: {down})")), "{command}: {text}");
        }
        client.must_ok("MULTI");
        [&one, &other].iter().for_each(|key| client.must_queue(&format!("INCR {key}")));
        let text = client.must_err("EXEC", "");
        assert!(text.ends_with(&format!("nothing was applied (failing: {down})")), "{text}");
        assert!(errors(&admin, &down, "connect") > 0.0 && errors(&admin, &up, "connect") == 0.0);
    }
}

fn errors(admin: &Administered, shard: &str, kind: &str) -> f64 {
    admin.metric(&format!("weft_shard_errors_total{{shard=\"{shard}\",kind=\"{kind}\"}}"))
}
