//! Scripts and functions that write another database of a single server.

use weft_txn::Script;

use super::{Reply, eval};
use crate::support::{Client, Fault, FaultProxy, Flavor, PATIENCE, Shards, Way, Weft, eventually};

const ADD: &str = "redis.call('SELECT',1)return(redis.call('INCR','count'))";

fn load(client: &mut Client, body: &str) {
    let library = format!("#!lua name=lib\nredis.register_function('add', function(keys, args) {body} end)");
    client.must_bulk(&["FUNCTION", "LOAD", "REPLACE", &library], "lib");
}

/// Two wefts. The watcher's transactions can be stopped between prepare and commit.
struct Race {
    watcher: Client,
    writer: Client,
    wire: FaultProxy,
    _wefts: [Weft; 2],
    shards: Shards,
}

impl Race {
    fn start() -> Self {
        let shards = Shards::fixed(Flavor::main(), 1);
        let server = &shards.servers()[0];
        let wire = FaultProxy::start(server.address());
        let weft = Weft::start(&shards);
        weft.client().must_ok("ACL SETUSER app on >secret ~* +@all -debug");
        let wefts = [Weft::setup(&shards).through(&wire, server).start(), weft];
        let [mut watcher, writer] = wefts.each_ref().map(Weft::client);
        watcher.must_ok("SELECT 1");
        Self { watcher, writer, wire, _wefts: wefts, shards }
    }

    /// Sends the writer's `requests`, which `;` separates, while only a lock guards `count`. They must call INCR after the commit.
    fn must_wait(&mut self, has_condition: bool, requests: &str) {
        let Self { watcher, writer, wire, .. } = self;
        let server = &self.shards.servers()[0];
        watcher.must_ok("SET count 0");
        watcher.must_ok(if has_condition { "UNWATCH" } else { "WATCH count" });
        watcher.must_ok("MULTI");
        // With a second database, the key has a lock between prepare and commit.
        for command in ["SET count 10", "SELECT 2", "SET other 1", "SELECT 1"] {
            watcher.must_queue(command);
        }
        wire.set(Way::Requests, Script::Commit.head()[1], Fault::Hold);
        watcher.send(if has_condition { "EXEC IFEQ count 0" } else { "EXEC" });
        wire.must_spring();

        let (writes, checks) = (server.calls("incr"), server.calls("exists"));
        for request in requests.split(';') {
            writer.send(request);
        }
        eventually(PATIENCE, "the script runs or waits", || server.calls("incr") > writes || server.calls("exists") > checks + 200);
        wire.release();
        assert!(watcher.receive().items().is_some(), "{requests}");
        let replies = Vec::from_iter(requests.split(';').map(|_| writer.receive()));
        assert_eq!(watcher.call("GET count"), Reply::from("11"), "{requests}: {replies:?}");
    }

    /// The same for `call` alone, and in each kind of transaction.
    fn must_always_wait(&mut self, call: &str) {
        for form in [
            "@",
            "MULTI;@;EXEC",
            "MULTI;SET key 1;@;EXEC",
            "MULTI;@;SELECT 3;SET key 1;SELECT 0;EXEC",
            "MULTI;@;EXEC NX absent",
            "WATCH key;MULTI;@;EXEC",
            "SELECT 1;WATCH own;SELECT 0;MULTI;@;EXEC",
        ] {
            for has_condition in [false, true] {
                self.must_wait(has_condition, &form.replace('@', call));
            }
        }
    }
}

#[test]
fn a_watch_notices_a_script_that_selects_its_database() {
    let mut race = Race::start();
    race.must_always_wait(&format!("EVAL {ADD} 0"));
    race.must_always_wait(&format!("EVAL {ADD} 1 key"));
}

#[test]
fn a_watch_notices_a_function_that_selects_its_database() {
    let mut race = Race::start();
    load(&mut race.writer, "return 0");
    race.writer.must_int("FCALL add 0", 0);
    load(&mut race.writer, ADD);
    race.must_always_wait("FCALL add 0");

    load(&mut race.writer, "redis.call(args[1], 1) return redis.call('INCR', 'count')");
    race.must_wait(false, "FCALL add 1 key SELECT");

    load(&mut race.writer, ADD);
    race.writer.must_ok("AUTH app secret");
    race.must_always_wait("FCALL add 1 key");
}

#[test]
fn a_watch_notices_a_script_that_only_the_server_knows() {
    let mut race = Race::start();
    let digest = race.shards.servers()[0].client().call(&["SCRIPT", "LOAD", ADD]).text().unwrap();
    race.must_always_wait(&format!("EVALSHA {digest} 0"));
}

#[test]
fn a_watch_notices_a_script_that_copies_to_its_database() {
    let mut race = Race::start();
    race.writer.must_ok("SET source 11");
    let script = "redis.call('COPY',KEYS[1],'count','DB',1,'REPLACE')return(redis.call('INCR','calls'))";
    race.must_always_wait(&format!("EVAL {script} 1 source"));
}

#[test]
fn a_transaction_whose_script_selects_keeps_its_order_its_watch_and_its_conditions() {
    let shards = Shards::fixed_with(Flavor::main(), 1, &["--databases", "4"]);
    let weft = Weft::start(&shards);
    let (mut client, mut other) = (weft.client(), weft.client());
    load(&mut client, ADD);
    let queue = |client: &mut Client| {
        client.must_ok("MULTI");
        for command in ["SELECT 1", "SET count 5", "SELECT 0", "FCALL add 0", "SELECT 1", "INCR count", "SELECT 0"] {
            client.must_queue(command);
        }
    };
    for (first, exec) in [("UNWATCH", "EXEC"), ("WATCH key", "EXEC"), ("WATCH key", "EXEC NX key")] {
        client.must_ok(first);
        queue(&mut client);
        let replies = client.call(exec);
        let replies = replies.items().unwrap();
        assert_eq!([&replies[3], &replies[5]], [&Reply::from(6), &Reply::from(7)], "{first}, {exec}");
    }

    other.must_ok("FLUSHALL");
    client.must_ok("WATCH key");
    other.must_ok("SET key 1");
    queue(&mut client);
    assert!(client.call("EXEC").items().is_none());
    queue(&mut client);
    assert!(client.call("EXEC NX key").items().is_none());
    other.must_ok("SELECT 1");
    other.must_nil("GET count");

    // The connections have returned to their database.
    client.must_ok("WATCH key");
    assert_eq!(eval(&mut client, "return redis.call('GET', KEYS[1])", &["key"], &[]), Reply::from("1"));
    client.must_int("FCALL add 1 key", 1);
    client.must_int("DBSIZE", 1);
}

#[test]
fn a_script_that_selects_takes_no_lock_and_needs_no_further_databases() {
    let shards = Shards::fixed_with(Flavor::main(), 1, &["--databases", "4"]);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for count in 1..=3 {
        assert_eq!(eval(&mut client, "redis.call('SELECT', 3) return redis.call('INCR', KEYS[1])", &["count"], &[]), count.into());
    }
    assert_eq!(shards.servers()[0].calls("mset"), 0);
}

#[test]
fn a_function_that_keeps_to_its_database_checks_no_other() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    load(&mut client, "return redis.call('INCR', select(1, keys[1]))");
    let selects = shards.servers()[0].calls("select");
    for count in 1..=3 {
        client.must_int("FCALL add 1 count", count);
    }
    assert_eq!(shards.servers()[0].calls("select"), selects);
}

#[test]
fn a_script_under_a_watch_neither_sees_its_locks_nor_takes_them_to_another_database() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    let (mut client, mut direct) = (weft.client(), shards.servers()[0].client());
    let digest = direct.call(&["SCRIPT", "LOAD", "redis.call('SWAPDB', 5, 6) redis.call('SELECT', 6) return redis.call('KEYS', '*')"]);
    for (first, exec) in [("WATCH key", "EXEC"), ("UNWATCH", "EXEC XX key"), ("WATCH other", "EXEC XX key")] {
        for command in ["FLUSHALL", "SELECT 5", "SET key 1", first, "MULTI"] {
            client.must_ok(command);
        }
        client.must_queue(&["EVALSHA", &digest.text().unwrap(), "0"]);
        client.must_reply(exec, Reply::array([Reply::array(["key"])]));
        for (database, size) in [(5, 0), (6, 1)] {
            direct.must_ok(&format!("SELECT {database}"));
            direct.must_int("DBSIZE", size);
        }
    }
}

#[test]
fn a_function_that_selects_runs_under_conditions_at_a_server_that_denies_scripts() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut direct = shards.servers()[0].client();
    load(&mut direct, ADD);
    direct.must_ok("ACL SETUSER default -eval -evalsha -script");
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for (exec, expected) in [("EXEC NX key", Some(Reply::from(1))), ("EXEC XX key", None), ("EXEC", Some(Reply::from(2)))] {
        client.must_ok("MULTI");
        client.must_queue("FCALL add 1 key");
        let reply = client.call(exec);
        assert!(!matches!(reply, Reply::Error(_)), "{exec}: {reply:?}");
        assert_eq!(reply.items().map(|replies| replies[0].clone()), expected, "{exec}");
    }
}
