//! Commands and scripts that run on copies send the keyspace notifications of one server.

use weft_txn::Script;

use crate::commands::write_back::SERIES;
use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, STATE, Server, Shards, Way, Weft, encode, eventually};

/// A function never has a proof. This one calls each of its arguments, which is a command with blanks between its words.
const LIBRARY: &str = "#!lua name=lib
redis.register_function('run', function(_, commands)
  local replies = {}
  for at, command in ipairs(commands) do
    local words = {}
    for word in string.gmatch(command, '%S+') do words[#words + 1] = word end
    local reply = redis.pcall(unpack(words))
    replies[at] = type(reply) == 'table' and reply.err and 'error' or reply
  end
  return replies
end)";

/// `@` and `#` stand for two keys with one hash tag.
const WRITES: &str = "SET @ 1|SET @ 2 EX 1000|SET @ 3 NX PX 2000000|SET @ 4 XX KEEPTTL|SET @ 5 GET|SETEX @ 3000 6|PSETEX @ 4000000 7|\
    SETNX @ 8|MSET @ 9 # 10 @ 11|MSETNX @ 12 # 13|GETSET @ 14|GETDEL @|GETEX @ EX 5000|GETEX @ PERSIST|INCR @|INCRBYFLOAT @ 0.5|APPEND @ 0|\
    DEL @ #|UNLINK @|EXPIRE @ 6000|EXPIRE @ 7000 NX|PEXPIRE @ 8000000 XX|EXPIRE @ -1|PEXPIREAT @ 5|PERSIST @|RENAME @ #|RENAMENX @ #|COPY @ # REPLACE|\
    RPUSH @ a b c|LPOP @|LMOVE @ # LEFT RIGHT|LTRIM @ 1 -1|LMPOP 2 @ # RIGHT COUNT 2|HSET @ f 1|HINCRBY @ g 2|HDEL @ f|SADD @ a b|SREM @ a|\
    SMOVE @ # b|SUNIONSTORE @ @ #|ZADD @ 1 a 2 b|ZPOPMIN @|ZUNIONSTORE @ 1 #|SORT @ ALPHA STORE #|XADD @ MAXLEN ~ 1 7-* f v|\
    XGROUP CREATE @ g 0|PFADD @ a|PFMERGE @ #|BITOP NOT @ #";

/// Writes that use another key, and those that give them something to work on.
const DERIVATIONS: &str = "RENAME @ #|RENAMENX @ #|COPY @ #|COPY @ # REPLACE|DEL @|EXPIRE @ 6000|SET @ 1 EX 1000|INCR @|BITOP XOR @ @ #|\
    SADD @ a b|SADD @ b c|SUNIONSTORE @ @ #|SINTERSTORE @ #|SDIFFSTORE @ # @|SMOVE @ # b|ZADD @ 1 a 2 b|ZUNIONSTORE @ 2 @ # WEIGHTS 2 3|\
    ZINTERSTORE @ 1 #|ZDIFFSTORE @ 2 # @|ZRANGESTORE @ # 0 0|GEOADD @ 13 52 a 14 53 b|GEOSEARCHSTORE @ # FROMMEMBER a BYRADIUS 500 km STOREDIST|\
    GEORADIUS # 13 52 50 km STORE @|GEORADIUSBYMEMBER @ a 500 km STORE @|RPUSH @ b a|SORT @ ALPHA STORE #|PFADD @ a|PFMERGE @ #|\
    XADD @ 7-* f v|SET @ 2 PXAT 5";

/// Writes to hashes whose fields expire.
const FIELD_WRITES: &str = "HSET @ f 1 g 2|HSETNX @ f 3|HINCRBY @ f 4|HINCRBYFLOAT @ g 0.5|HDEL @ g|DEL @|EXPIRE @ 9000|\
    HEXPIRE @ 1000 FIELDS 2 f g|HEXPIRE @ 2000 NX FIELDS 2 f h|HPEXPIRE @ 3000000 GT FIELDS 1 g|HEXPIRE @ 500 XX FIELDS 1 f|\
    HEXPIREAT @ 9000000000 FIELDS 1 g|HEXPIRE @ 0 FIELDS 1 f|HPEXPIREAT @ 5 FIELDS 1 g|HPERSIST @ FIELDS 2 f g|\
    HGETEX @ EX 4000 FIELDS 2 f h|HGETEX @ PERSIST FIELDS 1 f|HGETEX @ FIELDS 1 f|HGETDEL @ FIELDS 1 f|\
    HSETEX @ EX 5000 FIELDS 2 f 5 h 6|HSETEX @ FNX PX 6000000 FIELDS 1 g 7|HSETEX @ KEEPTTL FIELDS 1 f 8";

/// A client, and a subscriber to the events of its keys.
struct Side {
    client: Client,
    listener: Client,
}

impl Side {
    fn new(mut client: Client, mut listener: Client) -> Self {
        client.must_bulk(&["FUNCTION", "LOAD", LIBRARY], "lib");
        listener.call("PSUBSCRIBE __keyspace@0__:*");
        Self { client, listener }
    }

    /// Sends a MULTI with a call of the function for each of `calls`. The key `{tag}` is its only declared one.
    fn send(&mut self, calls: &[(&str, Vec<String>)]) {
        self.client.must_ok("MULTI");
        self.client.must_queue("PING");
        for (tag, commands) in calls {
            let head = ["FCALL".to_owned(), "run".to_owned(), "1".to_owned(), format!("{{{tag}}}")];
            self.client.must_queue(&[&head[..], commands].concat()[..]);
        }
        self.client.send("EXEC");
    }

    /// The events since the last call, as key and event, in their order at the shard of each tag.
    fn events(&mut self, tags: &[&str]) -> Vec<String> {
        for tag in tags {
            self.client.must_ok(&format!("SET {{{tag}}}end 1"));
        }
        let (mut events, mut ends) = (Vec::new(), 0);
        while ends < tags.len() {
            let words = Vec::from_iter(self.listener.receive().items().unwrap().iter().filter_map(Reply::text));
            let key = words[2].replace("__keyspace@0__:", "");
            if key.ends_with("end") { ends += usize::from(words[3] == "set") } else { events.push(format!("{key} {}", words[3])) }
        }
        events.sort_by_key(|event| event.split(['}', ' ']).next().map(str::to_owned));
        events
    }

    fn state(&mut self, keys: &[String]) -> Reply {
        let script = STATE.replace("redis.call('PEXPIRETIME', key)", "math.floor(redis.call('TTL', key) / 1000 + 0.5)");
        let head = ["EVAL_RO".to_owned(), script, keys.len().to_string()];
        self.client.call(&[&head[..], keys].concat()[..])
    }
}

const EVENTS: [&str; 2] = ["--notify-keyspace-events", "KA"];

#[test]
fn random_writes_have_the_replies_the_events_and_the_result_of_one_server() {
    let writes = Vec::from_iter(WRITES.split('|'));
    for (seed, (mode, policy)) in
        [(Mode::Static, "noeviction"), (Mode::Cluster, "volatile-lru"), (Mode::Static, "allkeys-lru")].iter().enumerate()
    {
        let shards = Shards::start_with(*mode, Flavor::main(), 2, &[&EVENTS[..], &["--maxmemory-policy", policy]].concat());
        let (weft, plain) = (Weft::start(&shards), Server::start(Flavor::main(), &EVENTS));
        let mut sides = [Side::new(weft.client(), weft.client()), Side::new(plain.client(), plain.client())];
        let tags = [0, 1].map(|shard| shards.key_on(shard, "t"));
        // A cache runs no such transaction across shards.
        let tags = Vec::from_iter(tags.iter().map(String::as_str).take(if *policy == "allkeys-lru" { 1 } else { 2 }));
        let keys_of = |tag: &str| ["a", "b", "c", "d"].map(|name| format!("{{{tag}}}{name}"));
        let mut random = fastrand::Rng::with_seed(seed as u64);
        for _ in 0..150 {
            let mut calls = Vec::new();
            for _ in 0..random.usize(1..3) {
                let tag = *random.choice(&tags).unwrap();
                let mut keys = keys_of(tag);
                let commands = (0..random.usize(1..6)).map(|_| {
                    random.shuffle(&mut keys);
                    random.choice(&writes).unwrap().replace('@', &keys[0]).replace('#', &keys[1])
                });
                calls.push((tag, commands.collect()));
            }
            let [through_weft, expected] = sides.each_mut().map(|side| {
                side.send(&calls);
                (side.client.receive(), side.events(&tags), Vec::from_iter(tags.iter().map(|tag| side.state(&keys_of(tag)))))
            });
            assert_eq!(through_weft.1, expected.1, "{mode:?} {policy}: {calls:?}");
            assert_eq!(through_weft, expected, "{mode:?} {policy}: {calls:?}");
        }
    }
}

#[test]
fn commands_that_derive_a_key_from_another_shard_have_the_events_of_one_server() {
    // Redis 7.0 stores a key whose time has passed. Its next event is then `expired` or `del`, whichever happens first.
    let is_deterministic = |write: &&str| Flavor::main() != Flavor::Redis7 || !write.ends_with("PXAT 5");
    let (writes, events) = (Vec::from_iter(DERIVATIONS.split('|').filter(is_deterministic)), ["--notify-keyspace-events", "KAn"]);
    for (seed, mode) in Mode::ALL.into_iter().enumerate() {
        let shards = Shards::start_with(mode, Flavor::main(), 2, &events);
        let (weft, plain) = (Weft::start(&shards), Server::start(Flavor::main(), &events));
        let mut sides = [Side::new(weft.client(), weft.client()), Side::new(plain.client(), plain.client())];
        let tags = [0, 1].map(|shard| shards.key_on(shard, "t"));
        let tags = tags.each_ref().map(String::as_str);
        let keys = Vec::from_iter(tags.iter().flat_map(|tag| ["a", "b"].map(|name| format!("{{{tag}}}{name}"))));
        let mut random = fastrand::Rng::with_seed(seed as u64);
        for round in 0..240 {
            let commands = Vec::from_iter((0..random.usize(1..6)).map(|_| {
                let pair = random.choose_multiple(&keys, 2);
                let first = random.usize(..2);
                random.choice(&writes).unwrap().replace('@', pair[first]).replace('#', pair[1 - first])
            }));
            let [through_weft, expected] = sides.each_mut().map(|side| {
                let replies = match round % 3 {
                    0 => Vec::from_iter(commands.iter().map(|command| side.client.call(command))),
                    1 => {
                        side.client.must_ok("MULTI");
                        commands.iter().for_each(|command| side.client.must_queue(command));
                        vec![side.client.call("EXEC")]
                    }
                    _ => {
                        side.send(&[(tags[0], commands.clone())]);
                        vec![side.client.receive()]
                    }
                };
                let state = Vec::from_iter(keys.chunks(2).map(|keys| side.state(keys)));
                // A RENAME sends `new` for its destination after `rename_from`, where one server sends it before.
                let mut events = side.events(&tags);
                events.sort_by_key(|event| event.split(' ').next().map(str::to_owned));
                (events, replies, state)
            });
            assert_eq!(through_weft, expected, "{mode:?} {round}: {commands:?}");
        }
    }
}

#[test]
fn a_copy_to_another_database_has_its_own_event() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let (mut side, mut other) = (Side::new(weft.client(), weft.client()), weft.client());
    other.must_ok("SELECT 1");
    other.must_ok("SET {t}a 1 EX 1000");
    other.must_int("COPY {t}a {t}a DB 0", 1);
    assert_eq!(side.events(&["t"]), ["{t}a copy_to"]);
    side.client.must_bulk("GET {t}a", "1");
    side.client.must_int("PERSIST {t}a", 1);
}

#[test]
fn a_script_that_fails_at_a_select_has_no_events() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let mut side = Side::new(weft.client(), weft.client());
    side.client.must_ok("SET {t}a 1");
    side.client.must_err(&["EVAL", "redis.call('DEL', KEYS[1]) redis.call('SELECT', 1)", "1", "{t}a"], "CROSSSLOT");
    assert_eq!(side.events(&["t"]), ["{t}a set"]);
}

#[test]
fn a_key_whose_time_ends_during_the_run_has_the_events_of_its_writes() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let mut side = Side::new(weft.client(), weft.client());
    let keys = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let script = "redis.call('SET', KEYS[1], 1, 'PX', 1) redis.call('INCR', KEYS[1]) for _ = 1, 500000 do end \
        return redis.call('INCR', KEYS[2])";
    side.client.must_int(&["EVAL", script, "2", &keys[0], &keys[1]], 1);
    let events = Vec::from_iter(side.events(&[&keys[0], &keys[1]]).into_iter().filter(|event| event.starts_with(&keys[0])));
    assert_eq!(events[..3], ["set", "expire", "incrby"].map(|event| format!("{} {event}", keys[0])));
}

#[test]
fn a_lone_script_has_the_events_that_copies_would_change() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let mut side = Side::new(weft.client(), weft.client());
    // The second member names a key that exists, so a run on copies would be repeated.
    side.client.must_ok("SET {t}known 1");
    for member in ["{t}unknown", "{t}known"] {
        side.client.must_int(&["SADD", "{t}set", member], 1);
        side.events(&["t"]);
        side.client.call(&["EVAL", "return redis.call('GET', redis.call('SPOP', KEYS[1]))", "1", "{t}set"]);
        assert_eq!(side.events(&["t"]), ["{t}set spop", "{t}set del"], "{member}");
    }

    let script = "redis.call('SET', KEYS[1], 1, 'PX', 1) redis.call('PEXPIRE', KEYS[1], 900) for _ = 1, 500000 do end \
        return redis.call('EXISTS', cjson.decode(ARGV[1]))";
    side.client.must_int(&["EVAL", script, "1", "{t}short", "\"{t}known\""], 1);
    assert_eq!(side.events(&["t"])[..2], ["{t}short set", "{t}short expire"]);
}

#[test]
fn a_move_at_a_static_shard_has_its_own_events() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let mut side = Side::new(weft.client(), weft.client());
    side.listener.call("PSUBSCRIBE __keyspace@1__:*");
    let mut other = weft.client();
    other.must_ok("SELECT 1");
    side.client.must_int("RPUSH {t}list a b", 2);
    side.events(&["t"]);

    side.client.must_int("MOVE {t}list 1", 1);
    side.client.must_int("MOVE {t}list 1", 0);
    assert_eq!(side.events(&["t"]), ["__keyspace@1__:{t}list move_to", "{t}list move_from"]);
    other.must_reply("LRANGE {t}list 0 -1", Reply::array(["a", "b"]));

    shards.servers()[shards.shard_of("{t}")].client().must_ok("CONFIG SET maxmemory 1");
    other.must_int("MOVE {t}list 0", 1);
    side.client.must_int("LLEN {t}list", 2);
}

#[test]
fn a_move_with_its_own_events_waits_for_a_lock_in_either_database() {
    let shards = Shards::fixed_with(Flavor::main(), 1, &EVENTS);
    let server = &shards.servers()[0];
    let wire = FaultProxy::start(server.address());
    let (slow, weft) = (Weft::setup(&shards).through(&wire, server).start(), Weft::start(&shards));
    let (mut writer, mut mover) = (slow.client(), weft.client());
    for (select, write) in [("SELECT 0", "DEL key"), ("SELECT 1", "SET key other")] {
        mover.must_ok("SET key 1");
        writer.must_ok("MULTI");
        for command in [select, write, "SELECT 2", "SET other 1"] {
            writer.must_queue(command);
        }
        wire.set(Way::Requests, Script::Commit.head()[1], Fault::Hold);
        writer.send("EXEC");
        wire.must_spring();
        // It finishes that transaction after its lease.
        mover.must_int("MOVE key 1", 0);
        wire.release();
        assert!(writer.receive().items().is_some());
    }
}

/// It deletes and writes keys of its group, and then reads the key that ARGV names.
const STRAYING: &str = "redis.call('DEL', KEYS[1]) redis.call('RPUSH', KEYS[1], 'job') redis.call('GET', KEYS[1] .. ':lease') \
    return redis.call('EXISTS', cjson.decode(ARGV[1]))";

fn straying(key: &str, read: &str) -> [String; 5] {
    ["EVAL", STRAYING, "1", key, &format!("{read:?}")].map(str::to_owned)
}

#[test]
fn a_script_stays_in_place_while_events_are_on_and_no_weft_passes_on_its_undo() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 2, &EVENTS);
        let (weft, other) = (Weft::start(&shards), Weft::start(&shards));
        let mut side = Side::new(weft.client(), other.client());
        let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let list = format!("{{{near}}}list");
        side.client.must_int(&["RPUSH", &list, "job"], 1);
        side.events(&[&near]);
        let expected = |calls: usize| vec![[format!("{list} del"), format!("{list} rpush")]; calls].concat();

        (0..100).for_each(|_| side.client.must_int(&straying(&list, &list)[..], 1));
        assert_eq!(side.events(&[&near]), expected(100));
        assert_eq!(shards.servers().iter().map(|server| server.calls("restore")).sum::<usize>(), 0);

        side.client.must_int(&straying(&list, &far)[..], 0);
        assert_eq!(side.events(&[&near]), expected(1));
    }
}

#[test]
fn an_expiry_during_an_undone_run_is_heard() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--notify-keyspace-events", "KEA"]);
    let weft = Weft::start(&shards);
    let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let (list, lease) = (format!("{{{near}}}list"), format!("{{{near}}}list:lease"));
    let mut direct = shards.servers()[0].client();
    direct.must_ok("DEBUG SET-ACTIVE-EXPIRE 0");
    direct.must_ok(&["SET", &lease, "1", "PX", "1"]);
    direct.must_ok("DEBUG SLEEP 0.005");
    let (mut side, mut listener) = (Side::new(weft.client(), weft.client()), weft.client());
    listener.call("SUBSCRIBE __keyevent@0__:expired");

    side.client.must_int(&straying(&list, &far)[..], 0);

    assert_eq!(side.events(&[&near]), [format!("{lease} expired"), format!("{list} rpush")]);
    assert_eq!(listener.receive(), Reply::array(["message", "__keyevent@0__:expired", &lease]));
}

#[test]
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
fn a_hash_that_expires_during_an_undone_run_is_heard() {
    const SCRIPT: &str = "redis.call('SET', KEYS[1], 1) redis.call('HGET', KEYS[2], 'f') redis.call('GET', cjson.decode(ARGV[1]))";
    let shards = Shards::fixed_with(Flavor::Redis8, 2, &EVENTS);
    let weft = Weft::start(&shards);
    let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let hash = format!("{{{near}}}hash");
    let mut direct = shards.servers()[0].client();
    direct.must_ok("DEBUG SET-ACTIVE-EXPIRE 0");
    direct.must_int(&format!("HSETEX {hash} PX 5 FIELDS 1 f 1"), 1);
    direct.must_ok("DEBUG SLEEP 0.01");
    let mut side = Side::new(weft.client(), weft.client());
    side.client.must_nil(&["EVAL", SCRIPT, "2", &near, &hash, &format!("{far:?}")]);
    let events = side.events(&[&near]);
    assert!(events.contains(&format!("{hash} del")), "{events:?}");
}

#[test]
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
fn an_expiry_that_an_undone_run_has_caused_is_not_heard() {
    const SCRIPT: &str = "redis.call('EXPIRE', KEYS[1], 0) redis.call('GET', cjson.decode(ARGV[1]))";
    let shards = Shards::fixed_with(Flavor::Valkey, 2, &["--notify-keyspace-events", "Ex"]);
    let weft = Weft::start(&shards);
    let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let last = format!("{{{near}}}last");
    let (mut client, mut listener) = (weft.client(), weft.client());
    listener.call("SUBSCRIBE __keyevent@0__:expired");
    client.must_ok(&["MSET", &near, "1", &last, "1"]);
    client.must_nil(&["EVAL", SCRIPT, "1", &near, &format!("{far:?}")]);
    client.must_int(&["EXPIRE", &last, "0"], 1);
    for key in [&near, &last] {
        assert_eq!(listener.receive(), Reply::array(["message", "__keyevent@0__:expired", key]));
    }

    client.must_int(&["HSET", &near, "f", "1", "g", "1"], 2);
    client.must_ok("CONFIG SET notify-keyspace-events KA");
    let mut side = Side::new(client, weft.client());
    let script = SCRIPT.replace("'EXPIRE', KEYS[1], 0", "'HEXPIRE', KEYS[1], 0, 'FIELDS', 1, 'f'");
    side.client.must_nil(&["EVAL", &script, "1", &near, &format!("{far:?}")]);
    assert_eq!(side.events(&[&near]), [format!("{near} hexpired")]);
}

#[test]
fn a_message_that_comes_during_an_undone_run_is_heard() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let mut listener = weft.client();
    listener.call("PSUBSCRIBE *");
    let mut direct = shards.servers()[0].client();
    direct.must_ok("MULTI");
    for [channel, text] in [["__weft:n1:undo:", "begin"], ["news", "first"], ["__weft:n1:undo:", NOTHING_UNDONE]] {
        direct.must_queue(&["PUBLISH", channel, text]);
    }
    direct.call("EXEC");
    direct.call("PUBLISH news second");
    assert_eq!(listener.receive(), Reply::array(["pmessage", "*", "news", "first"]));
}

#[test]
fn the_undo_of_more_writes_than_the_budget_has_room_for_is_not_heard() {
    const SCRIPT: &str = "for _ = 1, 20000 do redis.call('INCR', KEYS[1]) end redis.call('GET', cjson.decode(ARGV[1]))";
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::setup(&shards).set("limits.clients_bytes_max", 1 << 20).start();
    let mut side = Side::new(weft.client(), weft.client());
    let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    assert!(matches!(side.client.call(&["EVAL", SCRIPT, "1", &near, &format!("{far:?}")]), Reply::Error(_)));
    assert_eq!(side.events(&[&near]), Vec::<String>::new());
}

/// The notice of an undone run that has written no key.
const NOTHING_UNDONE: &str = "*0\r\n";

#[test]
fn the_undo_at_one_node_hides_no_event_of_another() {
    let shards = Shards::start_with(Mode::Cluster, Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let mut side = Side::new(weft.client(), weft.client());
    let far = shards.key_on(1, "k");
    let [mut undoing, mut relayed] = [0, 1].map(|shard| shards.servers()[shard].client());
    let channel = format!("__weft:n1:undo:{}", undoing.call("CLUSTER MYID").text().unwrap());
    relayed.call(&["SUBSCRIBE", &channel]);
    let mut announce = |text| {
        undoing.must_int(&["PUBLISH", &channel, text], 1);
        relayed.receive();
    };
    announce("begin");
    side.client.must_ok(&["SET", &far, "1"]);
    announce(NOTHING_UNDONE);
    assert_eq!(side.events(&[&far]), [format!("{far} set")]);
}

#[test]
fn events_go_on_after_a_script_that_has_told_no_outcome_and_no_client_can_hide_them() {
    const CHANNEL: &str = "__weft:n1:undo:";
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let mut side = Side::new(weft.client(), weft.client());
    let mut direct = shards.servers()[shards.shard_of("{t}")].client();
    direct.must_int(&["PUBLISH", CHANNEL, "begin"], 1);
    side.client.must_ok("SET {t}a 1");
    assert_eq!(side.events(&["t"]), ["{t}a set"]);

    let published = || shards.servers().iter().map(|server| server.calls("publish")).sum::<usize>();
    let before = published();
    side.client.must_err(&["PUBLISH", CHANNEL, "begin"], "ERR");
    side.client.call(&["EVAL", "redis.call('PUBLISH', '_' .. ARGV[1], 'begin')", "1", "{t}", &CHANNEL[1..]]);
    assert_eq!(published(), before);
}

#[test]
fn a_script_runs_on_copies_if_it_may_not_announce_its_undo() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER default -publish"));
    let weft = Weft::start(&shards);
    let mut side = Side::new(weft.client(), weft.client());
    let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let list = format!("{{{near}}}list");
    side.client.must_int(&straying(&list, &far)[..], 0);
    assert_eq!(side.events(&[&near]), [format!("{list} rpush")]);
}

#[test]
fn a_sort_by_patterns_stores_with_its_own_event_as_soon_as_events_are_on() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        for server in shards.servers() {
            server.client().must_ok("CONFIG SET notify-keyspace-events KA");
        }
        let mut side = Side::new(weft.client(), weft.client());
        let [list, sorted] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let tags = [list.as_str(), sorted.as_str()];
        side.client.must_ok("MSET weight:a 2 weight:b 1");
        side.client.must_int(&["RPUSH", &list, "a", "b"], 2);
        side.events(&tags);
        let sort = format!("SORT {list} BY weight:* STORE {sorted}");
        side.client.must_ok("MULTI");
        side.client.must_queue(&sort);
        side.client.must_reply("EXEC", Reply::array([2]));
        side.client.must_int(&sort, 2);
        side.client.must_reply(&format!("LRANGE {sorted} 0 -1"), Reply::array(["b", "a"]));
        side.client.must_int(&sort.replace(" BY", " LIMIT 5 1 BY"), 0);
        assert_eq!(side.events(&tags), ["sortstore", "sortstore", "del"].map(|event| format!("{sorted} {event}")));
    }
}

#[test]
fn a_script_that_finds_a_key_of_another_shard_sends_no_event_of_an_undo() {
    const ORDER: &str = "redis.call('RPUSH', KEYS[1], 'order') return redis.call('GET', redis.call('GET', KEYS[2]))";
    for (mode, is_on_from_start) in [(Mode::Static, true), (Mode::Cluster, false)] {
        let shards = Shards::start_with(mode, Flavor::main(), 2, if is_on_from_start { &EVENTS } else { &[] });
        let weft = Weft::start(&shards);
        let [tag, price] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let [orders, pointer] = ["orders", "pointer"].map(|name| format!("{{{tag}}}{name}"));
        weft.client().must_ok(&["MSET", &pointer, &price, &price, "10"]);
        for server in shards.servers() {
            server.client().must_ok("CONFIG SET notify-keyspace-events KA");
        }
        let mut side = Side::new(weft.client(), weft.client());
        let call = ["EVAL", ORDER, "2", &orders, &pointer];
        side.client.must_bulk(&call, "10");
        side.client.must_ok("MULTI");
        side.client.must_queue(&call);
        side.client.must_reply("EXEC", Reply::array(["10"]));
        side.client.send_raw(encode(&call).repeat(4));
        (0..4).for_each(|_| assert_eq!(side.client.receive(), "10".into()));
        assert_eq!(side.events(&[&tag, &price]), vec![format!("{orders} rpush"); 6]);
    }
}

#[test]
fn writes_that_cannot_have_their_events_are_refused_while_a_client_would_hear_them() {
    const FILL: &str = "for _ = 1, 40 do redis.call('SET', cjson.decode(ARGV[1]), string.rep('x', 50000)) end return 1";
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::setup(&shards).set("transactions.compute_bytes_max", 1_000_000).start();
    let (mut client, mut listener) = (weft.client(), weft.client());
    let mut exec = || {
        client.must_ok("MULTI");
        client.must_queue("INCR {t}count");
        client.must_queue(&["EVAL", FILL, "1", "{t}", "\"{t}text\""]);
        client.call("EXEC")
    };
    listener.call("SUBSCRIBE __keyspace@0__:other");
    assert_eq!(exec(), Reply::array([1, 1]));
    listener.call("SUBSCRIBE __keyspace@0__:{t}text");
    let refusal = exec();
    assert!(matches!(&refusal, Reply::Error(text) if text.contains("false keyspace notifications")), "{refusal:?}");
    client.must_bulk("GET {t}count", "1");
    // Alone, the script can run where its keys are.
    client.must_int(&["EVAL", FILL, "1", "{t}", "\"{t}text\""], 1);
    assert_eq!(listener.receive(), Reply::array(["message", "__keyspace@0__:{t}text", "set"]));
}

#[test]
fn a_lone_script_has_its_own_events_across_shards_and_wherever_earlier_calls_have_run() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let mut side = Side::new(weft.client(), weft.client());
    let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let tags = [near.as_str(), far.as_str()];
    let script = "local key = cjson.decode(ARGV[1]) redis.call('GET', key) redis.call('SETEX', key, 100, 1) return redis.call('DEL', key)";
    // Only the first call needs copies.
    for key in [&far, &near] {
        side.client.must_int(&["EVAL", script, "1", &near, &format!("{key:?}")], 1);
        assert_eq!(side.events(&tags), ["set", "expire", "del"].map(|event| format!("{key} {event}")));
    }
}

#[test]
fn a_script_across_shards_has_its_own_events_however_much_it_writes() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let weft = Weft::start(&shards);
    let mut side = Side::new(weft.client(), weft.client());
    let [near, far] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let script = "redis.call('SET', KEYS[1], string.rep('x', 500000)) return redis.call('INCR', KEYS[2])";
    side.client.must_int(&["EVAL", script, "2", &near, &far], 1);
    let mut expected = [format!("{near} set"), format!("{far} incrby")];
    expected.sort();
    assert_eq!(side.events(&[&near, &far]), expected);
}

#[test]
fn large_values_and_many_writes_have_the_events_of_one_server() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let (weft, plain) = (Weft::start(&shards), Server::start(Flavor::main(), &EVENTS));
    let mut sides = [Side::new(weft.client(), weft.client()), Side::new(plain.client(), plain.client())];
    let keys = ["list", "hash", "stream", "text"].map(|name| format!("{{t}}{name}"));
    let many = |template: &str| Vec::from_iter((0..1000).map(|number| template.replace('#', &number.to_string())));
    let few = |commands: &str| Vec::from_iter(commands.split('|').map(str::to_owned));
    for commands in [
        many("RPUSH {t}list a-long-element-#"),
        many("HSET {t}hash a-long-field-# #"),
        many("XADD {t}stream 1-* a-long-field-# #"),
        vec![format!("SET {{t}}text {} EX 1000", "x".repeat(100_000))],
        vec![format!("SET {{t}}huge {} EX 1000", "y".repeat(3_000_000))],
        few("LPOP {t}list|EXPIRE {t}list 2000|HINCRBY {t}hash f 1|XADD {t}stream MAXLEN 900 2-* f v|APPEND {t}text y|PERSIST {t}text"),
        few("DEL {t}list|SADD {t}list a|SET {t}hash 1|INCR {t}hash|RENAME {t}text {t}stream"),
    ] {
        let [through_weft, expected] = sides.each_mut().map(|side| {
            side.send(&[("t", commands.clone())]);
            (side.client.receive(), side.events(&["t"]), side.state(&keys))
        });
        assert!(through_weft == expected, "{}: {:?}", commands[0], through_weft.1.first_chunk::<5>());
    }
}

/// How the commit at one shard begins. A connection for plain writes may send a WATCH of the lock set before that.
const WATCH_OF_LOCKS: &str = "WATCH\r\n$12\r\n__weft:x:{t}\r\n";

#[test]
fn writes_find_a_key_that_has_expired_since_their_script_has_read_it() {
    must_find_expired_keys(false);
    must_find_expired_keys(true);
}

fn must_find_expired_keys(is_cross_shard: bool) {
    let shards = Shards::fixed_with(Flavor::main(), 2, &EVENTS);
    let server = &shards.servers()[shards.shard_of("{t}")];
    let wire = FaultProxy::start(server.address());
    let weft = Weft::setup(&shards).through(&wire, server).start();
    let (mut side, mut direct) = (Side::new(weft.client(), server.client()), server.client());
    for key in ["{t}kept", "{t}prolonged", "{t}moved"] {
        side.client.must_ok(&["SET", key, "5", "EXAT", "9000000000"]);
    }
    wire.set(Way::Requests, if is_cross_shard { Script::Commit.head()[1] } else { WATCH_OF_LOCKS }, Fault::Hold);
    let commands = ["INCR {t}kept", "INCR {t}prolonged", "EXPIRE {t}prolonged 1000", "PEXPIRETIME {t}prolonged", "RENAME {t}moved {t}new"];
    let far = shards.key_on(1 - shards.shard_of("{t}"), "far");
    let calls = [("t", commands.map(str::to_owned).to_vec()), (&far, vec![format!("INCR {{{far}}}n")])];
    side.send(&calls[..if is_cross_shard { 2 } else { 1 }]);
    wire.must_spring();
    for key in ["{t}kept", "{t}prolonged", "{t}moved"] {
        direct.must_int(&["PEXPIRE", key, "1"], 1);
    }
    eventually(PATIENCE, "the keys expire", || direct.call("EXISTS {t}kept {t}prolonged {t}moved") == 0.into());
    wire.release();
    let replies = side.client.receive().items().unwrap()[1].items().unwrap().to_vec();
    assert_eq!(replies[0], 6.into(), "the script has read its keys before they expired");
    let expiry = replies[3].clone();
    side.client.must_reply("MGET {t}kept {t}prolonged {t}moved {t}new", Reply::array(["6".into(), "6".into(), Reply::Nil, "5".into()]));
    side.client.must_reply("PEXPIRETIME {t}prolonged", expiry);
    for key in ["{t}kept", "{t}new"] {
        side.client.must_int(&["EXPIRETIME", key], 9_000_000_000);
    }
}

#[test]
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
fn writes_to_expiring_fields_have_the_events_and_the_result_of_one_server() {
    let writes = Vec::from_iter(FIELD_WRITES.split('|'));
    let padding = Vec::from_iter((0..600).map(|number| format!("HSET {{t}}large a-long-field-{number} {number}")));
    for flavor in [Flavor::Redis8, Flavor::Valkey] {
        let shards = Shards::fixed_with(flavor, 2, &EVENTS);
        let (weft, plain) = (Weft::start(&shards), Server::start(flavor, &EVENTS));
        let mut sides = [Side::new(weft.client(), weft.client()), Side::new(plain.client(), plain.client())];
        let mut random = fastrand::Rng::with_seed(1);
        for round in 0..200 {
            let key = ["{t}small", "{t}large"][round % 2];
            let commands = Vec::from_iter((0..random.usize(1..5)).map(|_| random.choice(&writes).unwrap().replace('@', key)));
            let [through_weft, expected] = sides.each_mut().map(|side| {
                if round % 40 == 0 {
                    side.client.must_ok("MULTI");
                    padding.iter().for_each(|command| side.client.must_queue(command));
                    side.client.call("EXEC");
                    side.events(&["t"]);
                }
                side.send(&[("t", commands.clone())]);
                let outcome = (side.client.receive(), side.events(&["t"]), side.client.call(&format!("HMGET {key} f g h")));
                let times = side.client.call(&format!("HTTL {key} FIELDS 3 f g h"));
                // In hundreds of seconds, if the field expires.
                let rough = |time: &Reply| match time {
                    Reply::Integer(seconds @ 0..) => Reply::Integer(((seconds + 70) / 100).min(1000)),
                    other => other.clone(),
                };
                (outcome, Vec::from_iter(times.items().unwrap().iter().map(rough)))
            });
            assert_eq!(through_weft, expected, "{flavor:?} {round}: {commands:?}");
        }
    }
}

#[test]
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
fn writes_find_a_field_that_has_expired_since_their_script_has_read_it() {
    let shards = Shards::fixed_with(Flavor::Redis8, 2, &EVENTS);
    let server = &shards.servers()[shards.shard_of("{t}")];
    let wire = FaultProxy::start(server.address());
    let weft = Weft::setup(&shards).through(&wire, server).start();
    let (mut side, mut direct) = (Side::new(weft.client(), server.client()), server.client());
    side.client.must_int("HSETEX {t}h EXAT 9000000000 FIELDS 3 kept 5 prolonged 5 unused 5", 1);
    wire.set(Way::Requests, WATCH_OF_LOCKS, Fault::Hold);
    let commands = ["HINCRBY {t}h kept 1", "HEXPIRE {t}h 10 NX FIELDS 1 kept", "HEXPIREAT {t}h 9000000001 GT FIELDS 1 prolonged"];
    side.send(&[("t", commands.map(str::to_owned).to_vec())]);
    wire.must_spring();
    direct.call("HPEXPIRE {t}h 1 FIELDS 3 kept prolonged unused");
    eventually(PATIENCE, "the fields expire", || direct.call("EXISTS {t}h") == 0.into());
    wire.release();
    side.client.receive();
    side.client.must_reply("HMGET {t}h kept prolonged unused", Reply::array(["6".into(), "5".into(), Reply::Nil]));
    side.client.must_reply("HEXPIRETIME {t}h FIELDS 2 kept prolonged", Reply::array([9_000_000_000_i64, 9_000_000_001]));
}

#[test]
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
fn writes_of_modules_have_the_events_of_one_server() {
    let arguments = [&EVENTS[..], &["--loadmodule", &SERIES]].concat();
    let shards = Shards::fixed_with(Flavor::Redis8, 2, &arguments);
    let (weft, plain) = (Weft::start(&shards), Server::start(Flavor::Redis8, &arguments));
    let mut sides = [Side::new(weft.client(), weft.client()), Side::new(plain.client(), plain.client())];
    for (writes, read) in [
        ("JSON.MSET {t}j 1 5|EXPIRE {t}j 1000", "JSON.MGET {t}j 1"),
        ("JSON.MSET {t}j 1 6", "JSON.MGET {t}j 1"),
        ("TS.ADD {t}s 1 5|TS.MADD {t}s 2 6 {t}other 3 7|EXPIRE {t}s 1000", "TS.RANGE {t}s 0 9"),
        ("TS.DEL {t}s 1 1|JSON.MSET {t}j 2 7 {t}k 2 8", "TS.RANGE {t}s 0 9"),
        ("VADD {t}v VALUES 2 1 0 a|VADD {t}v VALUES 2 0 1 b", "VCARD {t}v"),
        ("VREM {t}v a|VSETATTR {t}v b {}", "VCARD {t}v"),
    ] {
        let [through_weft, expected] = sides.each_mut().map(|side| {
            side.send(&[("t", writes.split('|').map(str::to_owned).collect())]);
            (side.client.receive(), side.events(&["t"]), side.client.call(read))
        });
        assert_eq!(through_weft, expected, "{writes}");
    }
}
