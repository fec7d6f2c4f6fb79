//! What a script chooses for its own commands does not change the commands that weft adds to them.

use super::{Reply, eval};
use crate::support::{Client, Flavor, Mode, PATIENCE, STATE, Server, Shards, Weft, encode, eventually};

const KEYS: [&str; 2] = ["{k}", "{k}other"];

/// Lua for `commands`, which `;` separates. `ALL`, `NONE` and `AOF` set the mode of replication.
fn calls(commands: &str) -> String {
    let word = |word: &str| match word {
        "K" => "KEYS[1]".to_owned(),
        "O" => "KEYS[2]".to_owned(),
        _ => format!("'{word}'"),
    };
    let call = |command: &str| match command {
        "ALL" | "NONE" | "AOF" => format!("redis.set_repl(redis.REPL_{command}) "),
        _ => format!("redis.call({}) ", Vec::from_iter(command.split(' ').map(word)).join(",")),
    };
    commands.split(';').map(call).collect()
}

/// Two shards, of which that of [`KEYS`] has a replica.
struct Replicated {
    client: Client,
    primary: Client,
    replica: Client,
    foreign: String,
    marks: usize,
    _weft: Weft,
    follower: Server,
    shards: Shards,
}

impl Replicated {
    fn start() -> Self {
        let shards = Shards::fixed(Flavor::main(), 2);
        let home = shards.shard_of(KEYS[0]);
        let replica = shards.follower_of(home);
        let weft = Weft::start(&shards);
        Self {
            client: weft.client(),
            primary: shards.servers()[home].client(),
            replica: replica.client(),
            foreign: shards.key_on(1 - home, "foreign"),
            marks: 0,
            _weft: weft,
            follower: replica,
            shards,
        }
    }

    /// The values of [`KEYS`] at the primary and at the replica, once that has all writes. Neither may have a copy, a note or a baton.
    fn states(&mut self) -> [Reply; 2] {
        self.marks += 1;
        let mark = self.marks.to_string();
        self.primary.must_ok(&["SET", "mark", &mark]);
        eventually(PATIENCE, "the replica has all writes", || self.replica.call("GET mark").text().as_ref() == Some(&mark));
        [&mut self.primary, &mut self.replica].map(|server| {
            server.must_reply("KEYS __weft:[cnq]*", Reply::Array(Vec::new()));
            eval(server, STATE, &KEYS, &[])
        })
    }
}

#[test]
fn an_undo_replicates_as_its_write_did() {
    let mut setup = Replicated::start();
    for (fill, writes) in [
        ("SET K 1000", "DECRBY K 100;NONE"),
        ("SET K 1000", "DECRBY K 100;AOF;SET O scratch"),
        ("SET K 1000", "INCR K;NONE;DECR K"),
        ("SET K 1000", "NONE;INCR K;ALL;INCR K"),
        ("SET K 1000", "NONE;SADD O scratch;ALL;SADD O more;INCR K;NONE;DEL O"),
        ("RPUSH K a b c", "NONE;RPUSH K d;ALL"),
        ("RPUSH K a b c", "RPUSH K d;NONE;LPUSH K e;ALL;RPOPLPUSH K O"),
        ("SET K 1;PEXPIREAT K 9999999999999", "NONE;SET O 2;ALL;RENAME O K"),
        ("SETRANGE K 99999 x", "NONE;DEL K;ALL;SET O 1"),
        ("SETRANGE K 99999 x", "DEL K;NONE;PUBLISH channel text"),
    ] {
        eval(&mut setup.primary, &calls(&format!("DEL K O;{fill}")), &KEYS, &[]);
        let before = setup.states();
        let refused = eval(&mut setup.client, &calls(&format!("{writes};FLUSHALL")), &KEYS, &[]);
        super::must_refuse(&refused, "CROSSSLOT");
        assert!(setup.states() == before, "{writes}");
    }
}

#[test]
fn a_script_that_stays_in_place_replicates_as_on_a_plain_server() {
    let mut setup = Replicated::start();
    let fill = calls("SET K 0;DEL K O;SETRANGE K 99999 x");
    for writes in ["DEL K;NONE;SET O 1", "NONE;DEL K;ALL;SET O 1", "NONE;SET O 1;PUBLISH channel text;ALL;APPEND K y"] {
        let script = format!("if false then redis.call('FLUSHALL') end {}", calls(writes));
        eval(&mut setup.primary, &fill, &KEYS, &[]);
        eval(&mut setup.primary, &script, &KEYS, &[]);
        let expected = setup.states();
        eval(&mut setup.primary, &format!("{} {fill}", calls("SET O 0")), &KEYS, &[]);
        assert_eq!(eval(&mut setup.client, &script, &KEYS, &[]), Reply::Nil);
        assert!(setup.states() == expected, "{writes}");
        eval(&mut setup.primary, &calls("SET O 0"), &KEYS, &[]);
    }
    for wrong in ["9", "", "1, 2"] {
        let script = format!("local key = table.concat(KEYS) redis.call('GET', KEYS[1]:sub(1))\n\nredis.set_repl({wrong})");
        assert_eq!(eval(&mut setup.client, &script, &KEYS, &[]), eval(&mut setup.primary, &script, &KEYS, &[]));
    }
}

#[test]
fn a_script_that_runs_again_on_copies_writes_once_at_the_replica_and_leaves_nothing_there() {
    let mut setup = Replicated::start();
    setup.client.must_ok(&["MSET", KEYS[0], "1000", KEYS[1], "a value that makes this shard run the script"]);
    let script = format!("{} redis.call('GET', ARGV[1]) {}", calls("DECRBY K 100;NONE"), calls("DEL K O;ALL;SET K 900;NONE;DEL O"));
    let debit = format!("{} return redis.call('GET', ARGV[1])", calls("DECRBY K 100;NONE"));
    let purge = format!("{} return redis.call('GET', ARGV[1])", calls("GET K;NONE;DEL K O"));
    for (script, balance) in [(debit, "900".into()), (script, "900".into()), (purge, Reply::Nil)] {
        assert_eq!(eval(&mut setup.client, &script, &KEYS, &[&setup.foreign]), Reply::Nil);
        let [primary, replica] = setup.states();
        assert_eq!(primary, replica);
        assert_eq!(setup.replica.call(&["GET", KEYS[0]]), balance);
    }
}

#[test]
fn the_baton_replicates_whatever_mode_a_script_ends_in() {
    let mut setup = Replicated::start();
    let script = calls("INCR K;NONE");
    eval(&mut setup.client, &script, &KEYS, &[]);
    let mut sets = 0;
    eventually(PATIENCE, "a pipeline goes as a chain", || {
        setup.client.send_raw(encode(&["EVAL", &script, "1", KEYS[0]]).repeat(5));
        (0..5).for_each(|_| assert_eq!(setup.client.receive(), Reply::Nil));
        sets = setup.shards.servers()[setup.shards.shard_of(KEYS[0])].calls("set");
        sets > 1
    });
    setup.states();
    // The last SET is the mark of `states`.
    assert_eq!(setup.follower.calls("set"), sets + 1);
}

#[test]
fn a_script_that_changes_its_keys_or_its_protocol_finds_its_other_keys() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let foreign = shards.key_on(1 - shards.shard_of(KEYS[0]), "foreign");
    for change in ["KEYS[1] = 5", "KEYS[1] = nil setmetatable(KEYS, { __index = error })", "redis.setresp(3.5)"] {
        eval(&mut client, &calls("DEL K"), &KEYS, &[]);
        eval(&mut client, "for number = 1, 600 do redis.call('ZADD', KEYS[1], 1, number) end", &KEYS, &[]);
        let script = format!("local key = KEYS[1] {change} redis.call('ZINCRBY', key, 1, 7) return redis.call('EXISTS', ARGV[1])");
        assert_eq!(eval(&mut client, &script, &KEYS, &[&foreign]), 0.into(), "{change}");
        client.must_bulk(&["ZSCORE", KEYS[0], "7"], "2");
    }
}

#[test]
fn a_script_sorts_a_set_by_other_keys_in_either_protocol() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        for (id, name) in ["c", "a", "b"].into_iter().enumerate() {
            client.must_int(&format!("SADD user:all {id}"), 1);
            client.must_int(&format!("HSET user:{id} name {name}"), 1);
        }
        for resp in [2, 3] {
            let script = format!("redis.setresp({resp}) return redis.call('SORT', 'user:all', 'BY', ARGV[1], 'GET', ARGV[1], 'ALPHA')");
            let reply = eval(&mut client, &script, &[], &["user:*->name"]);
            if mode == Mode::Cluster && Flavor::main() == Flavor::Redis7 {
                super::must_refuse(&reply, "CROSSSLOT");
            } else {
                assert_eq!(reply, Reply::array(["a", "b", "c"]), "{mode:?}, RESP{resp}");
            }
        }
    }
}

#[test]
fn a_denial_is_logged_although_the_script_has_selected_another_database() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    let (mut operator, mut client) = (weft.client(), weft.client());
    operator.must_ok("ACL SETUSER app on >secret ~app:* +@all");
    client.must_ok("AUTH app secret");
    let script = "redis.call('SELECT', 1) redis.pcall('GET', 'other') return redis.call('INCR', KEYS[1])";
    assert_eq!(eval(&mut client, script, &["app:count"], &[]), 1.into());
    assert_eq!(operator.call("ACL LOG").items().unwrap().len(), 1);
    let mut server = shards.servers()[0].client();
    server.must_ok("SELECT 1");
    server.must_reply("KEYS *", Reply::array(["app:count"]));
}
