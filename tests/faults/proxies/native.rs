//! Commands that cannot run in a script, in a transaction whose coordinator died. A resolver runs them natively, once.

use super::*;
use crate::support::{PATIENCE, eventually};

const APPEND: &str = "return redis.call('APPEND', KEYS[1], ARGV[1])";

fn queue_script(client: &mut Client, keys: &[String]) {
    client.must_ok("MULTI");
    client.must_queue(&["EVAL", APPEND, "1", &keys[0], "x"]);
    client.must_queue(&format!("INCR {}", keys[1]));
}

#[test]
fn a_users_script_that_was_prepared_is_run_once_by_whoever_comes_next() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let keys = keys(&shards, 2, "k");
        for key in &keys {
            assert!(shards.servers()[shards.shard_of(key)].client().answers());
        }
        let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
        let mut client = doomed.client();
        queue_script(&mut client, &keys);
        client.send("EXEC");
        doomed.process().must_exit();
        assert_eq!(left(&shards, &[]), [(0, 't'), (0, 'x'), (1, 't'), (1, 'x')]);

        let survivor = short_lease(&shards).start();
        let mut client = survivor.client();
        client.must_bulk(&format!("GET {}", keys[1]), "1");
        client.must_bulk(&format!("GET {}", keys[0]), "x");
        must_have_no_locks(&shards);
    }
}

#[test]
fn a_coordinator_runs_a_users_script_natively_itself() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let weft = short_lease(&shards).start();
    let mut client = weft.client();
    for round in 1..=2 {
        queue_script(&mut client, &keys);
        client.must_reply("EXEC", integers([round, round]));
    }
    must_have_no_locks(&shards);
}

/// Sends a native transaction with a command that Valkey 9 knows, and Redis 7.0 does not.
fn send_unknown(client: &mut Client, keys: &[String]) {
    queue_script(client, keys);
    client.must_queue(&format!("DELIFEQ {} x", keys[0]));
    client.send("EXEC");
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_command_that_a_shard_will_never_queue_aborts_the_transaction() {
    let mut shards = Shards::fixed(Flavor::Redis7, 2);
    let (weft, keys) = (short_lease(&shards).start(), keys(&shards, 2, "k"));
    let mut client = weft.client();
    // The client hears of the refusal at once. The other shard may prepare after that, and is aborted then.
    shards.server(1).process().pause();
    send_unknown(&mut client, &keys);
    assert_eq!(client.receive(), Reply::Error("EXECABORT Transaction discarded because of: unknown command 'DELIFEQ'".into()));
    shards.server(1).process().resume();
    eventually(PATIENCE, "abort has left the lock set", || shards.servers()[1].calls("srem") > 0);
    client.must_int(&["EXISTS", &keys[0], &keys[1]], 0);
    must_have_no_locks(&shards);
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn what_the_early_releases_have_prepared_with_such_a_command_is_committed_without_it() {
    let (shards, earlier) = (Shards::fixed(Flavor::Redis7, 2), crate::support::earlier());
    let (mut doomed, keys) = (short_lease(&shards).of(earlier).env("WEFT_FAILPOINT", "before-commit").start(), keys(&shards, 2, "k"));
    send_unknown(&mut doomed.client(), &keys);
    doomed.process().must_exit();
    short_lease(&shards).start().client().must_reply(&["MGET", &keys[0], &keys[1]], Reply::array(["x", "1"]));
    must_have_no_locks(&shards);
}
