//! Work that is small in bytes and large in number: keys, queued commands, watched keys, subscriptions and prefixes.
//!
//! weft may have [`MEMORY`], so one client may use 32 MiB, and all clients together may keep 24 MiB.

use std::thread;

use super::{MIB, allow_descriptors};
use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, encode, eventually};

const MEMORY: u64 = 64 * MIB;

const TOO_LARGE: &str = "OOM command not allowed when it needs more memory than weft may use for one client; give weft more memory";
const TOO_MUCH_KEPT: &str =
    "OOM command not allowed when clients would keep more channels, keys and prefixes than weft may hold; give weft more memory";

/// A weft of limited memory before `shards`. Its budget is so small that every large request has to go beyond it.
fn limited(shards: &Shards) -> Weft {
    let setup = Weft::setup(shards).set("workers", 1).set("limits.clients_bytes_max", MIB);
    // A debug build on a busy machine takes long for thousands of keys.
    let waits = ["upstream.reply_timeout_ms", "transactions.lock_wait_timeout_ms", "transactions.patience_ms"];
    let setup = waits.into_iter().fold(setup, |setup, key| setup.set(key, 3 * PATIENCE.as_millis()));
    setup.within(MEMORY).env("MALLOC_MMAP_THRESHOLD_", "1048576").env("MALLOC_TRIM_THRESHOLD_", "4194304").start()
}

fn patient(weft: &Weft) -> Client {
    let mut client = weft.client();
    client.set_patience(3 * PATIENCE);
    client
}

/// So many different names, with spaces between them.
fn names(prefix: &str, count: usize) -> String {
    (0..count).map(|number| format!("{prefix}{number}")).collect::<Vec<_>>().join(" ")
}

/// Sends `command`. Returns false if it is refused because clients keep too much.
fn is_kept(client: &mut Client, command: &str) -> bool {
    match client.call(command) {
        Reply::Error(text) => {
            assert_eq!(text, TOO_MUCH_KEPT);
            false
        }
        _ => true,
    }
}

/// Does the same for a `command` that subscribes to `count` names, and reads all confirmations.
fn subscribes(client: &mut Client, command: &str, prefix: &str, count: usize) -> bool {
    let is_kept = is_kept(client, &format!("{command} {}", names(prefix, count)));
    if is_kept {
        (1..count).for_each(|_| assert!(matches!(client.receive(), Reply::Array(_))));
    }
    is_kept
}

#[test]
fn writes_that_commit_as_they_were_called_stay_within_the_memory() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--notify-keyspace-events", "KA"]);
    let weft = limited(&shards);
    let mut listener = weft.client();
    listener.call("SUBSCRIBE __keyspace@0__:other");
    let script = "for _ = 1, 16 do redis.call('SET', cjson.decode(ARGV[1]), string.rep('x', 1000000)) end return 1";
    let mut clients = ["a", "b", "c", "d"].map(|tag| (tag, patient(&weft)));
    for (tag, client) in &mut clients {
        client.must_ok("MULTI");
        client.must_queue(&format!("INCR {{{tag}}}n"));
        client.must_queue(&["EVAL", script, "1", &format!("{{{tag}}}"), &format!("\"{{{tag}}}text\"")]);
    }
    clients.iter_mut().for_each(|(_, client)| client.send("EXEC"));
    for (_, client) in &mut clients {
        assert_eq!(client.receive(), Reply::array([1, 1]));
    }
}

#[test]
fn a_command_of_too_many_keys_is_refused_and_changes_nothing() {
    let (many, some) = (names("k", 100_000), names("k", 40_000));
    let commands = [
        format!("MGET {many}"),
        format!("EXISTS {many}"),
        format!("DEL {many}"),
        format!("MSET {} v", many.replace(' ', " v ")),
        format!("WATCH {many}"),
        format!("SUNION {some}"),
        format!("SUNIONSTORE k0 {some}"),
        format!("EVAL return(redis.call('del',KEYS[1])) 40000 {some}"),
        format!("BLPOP {some} 0"),
        format!("XREAD BLOCK 0 STREAMS {some}{}", " 0".repeat(40_000)),
        format!("SUBSCRIBE {some}"),
        format!("PSUBSCRIBE {some}"),
        format!("SSUBSCRIBE {some}"),
        format!("PUBSUB NUMSUB {some}"),
    ];
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = limited(&shards);
        let mut client = patient(&weft);
        client.must_ok("SET k0 before");
        for command in &commands {
            assert_eq!(client.call(command), Reply::Error(TOO_LARGE.to_owned()), "{}", &command[..20]);
            client.must_bulk("GET k0", "before");
        }
        client.must_int("DBSIZE", 1);
    }
}

#[test]
fn many_keys_of_one_participant_weigh_little() {
    let shards = Shards::fixed(Flavor::main(), 3);
    patient(&limited(&shards)).must_int(&format!("EXISTS {}", names("{tag}", 100_000)), 0);
}

#[test]
fn nothing_is_refused_while_the_memory_has_no_limit() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("limits.clients_bytes_max", MIB).set("upstream.reply_timeout_ms", PATIENCE.as_millis()).start();
    let mut client = patient(&weft);
    client.must_int(&format!("EXISTS {}", names("k", 10_000)), 0);
    assert!(subscribes(&mut client, "SUBSCRIBE", "c", 5000));
}

#[test]
fn a_transaction_of_too_many_small_commands_fails_whole() {
    const COMMANDS: usize = 50_000;
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = limited(&shards);
    let mut client = patient(&weft);
    client.must_ok("MULTI");
    let mut refusals = Vec::new();
    for first in (0..COMMANDS).step_by(1000) {
        client.send_raw((first..first + 1000).flat_map(|number| encode(&format!("INCR k{number}"))).collect::<Vec<u8>>());
        refusals.extend((0..1000).map(|_| client.receive()).filter(|reply| *reply != Reply::Simple("QUEUED".to_owned())));
    }
    assert_eq!(refusals, [Reply::Error(TOO_LARGE.to_owned())]);
    client.must_err("EXEC", "EXECABORT");
    client.must_int("DBSIZE", 0);
}

#[test]
fn commands_that_fit_only_alone_wait_for_each_other() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let mut weft = limited(&shards);
    // Commands for the same keys would wait for each other's locks anyway.
    let unions: Vec<String> = (0..10).map(|number| format!("SUNIONSTORE all{number} {}", names(&format!("s{number}:"), 12_000))).collect();
    (0..10).for_each(|number| patient(&weft).must_int(&format!("SADD s{number}:7 member"), 1));
    thread::scope(|scope| {
        for union in &unions {
            let mut client = patient(&weft);
            // The last one waits for all others.
            client.set_patience(10 * PATIENCE);
            scope.spawn(move || client.must_int(union, 1));
        }
    });
    assert_eq!(weft.process().exit_status(), None);
}

#[test]
fn subscriptions_are_refused_when_they_fill_their_room_and_nobody_else_suffers() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = limited(&shards);
    let [mut greedy, mut modest, mut other] = [(); 3].map(|()| patient(&weft));
    let refused = (0..40).find(|round| !subscribes(&mut greedy, "SUBSCRIBE", &format!("c{round}:"), 1000)).expect("there is a limit");
    other.must_int(&format!("PUBLISH c{refused}:0 text"), 0);
    assert!(subscribes(&mut modest, "SUBSCRIBE", "own", 10));
    // This goes beyond the budget, which the subscriber must not have taken.
    other.must_int(&format!("EXISTS {}", names("k", 5000)), 0);
    other.must_int("PUBLISH c0:0 text", 1);
    assert_eq!(greedy.receive(), Reply::array(["message", "c0:0", "text"]));
    greedy.must_reply("RESET", Reply::Simple("RESET".to_owned()));
    assert!(subscribes(&mut other, "SSUBSCRIBE", "d", 2000));
}

#[test]
fn clients_share_the_memory_for_a_channel() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = limited(&shards);
    let mut clients: Vec<Client> = (0..40).map(|_| patient(&weft)).collect();
    assert!(clients.iter_mut().all(|client| subscribes(client, "SUBSCRIBE", "c", 1000)));
}

#[test]
fn watched_keys_of_all_clients_count_until_their_watch_ends() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = limited(&shards);
    let watch = |round: usize| format!("WATCH {}", names(&format!("w{round}:"), 1000));
    let mut clients: Vec<Client> = (0..40).map(|_| patient(&weft)).collect();
    let refused = (0..80).find(|round| !is_kept(&mut clients[round / 2], &watch(*round))).expect("there is a limit");
    for (number, end) in [&["UNWATCH"][..], &["MULTI", "DISCARD"], &["MULTI", "EXEC"], &["RESET"]].into_iter().enumerate() {
        end.iter().for_each(|command| assert!(!matches!(clients[number].call(*command), Reply::Error(_))));
        let kept = (0..4).filter(|round| is_kept(&mut clients[refused / 2], &watch(100 + 4 * number + round))).count();
        assert!((1..4).contains(&kept), "{kept} after {end:?}");
    }
}

#[test]
fn blocked_clients_are_refused_when_their_keys_fill_the_room_and_hold_nobody_up() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = limited(&shards);
    let mut other = patient(&weft);
    // Each keeps 5 MiB.
    let pop = |number: usize| format!("BLPOP {} 0", names(&format!("q{number}:"), 4000));
    let mut clients: Vec<Client> = (0..5).map(|_| patient(&weft)).collect();
    for (number, client) in clients[..4].iter_mut().enumerate() {
        client.send(&pop(number));
        let blocked = format!("blocked_clients:{}\r", number + 1);
        eventually(3 * PATIENCE, "it is blocked", || other.call("INFO clients").text().unwrap().contains(&blocked));
    }
    clients[4].must_err(&pop(4), TOO_MUCH_KEPT);
    other.must_int("RPUSH q0:3999 job", 1);
    assert_eq!(clients[0].receive(), Reply::array(["q0:3999", "job"]));
}

#[test]
fn prefixes_of_all_clients_count() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = limited(&shards);
    let prefix = |client: usize, number: usize| format!(" PREFIX {client}:{number}:{}", "p".repeat(10_000));
    let track = |client: usize| format!("CLIENT TRACKING ON BCAST{}", (0..100).map(|number| prefix(client, number)).collect::<String>());
    let mut clients: Vec<Client> = (0..30).map(|_| patient(&weft)).collect();
    let refused = (0..30).find(|number| !is_kept(&mut clients[*number], &track(*number))).expect("there is a limit");
    clients[refused].must_int("CLIENT GETREDIR", -1);
    clients[0].must_ok("CLIENT TRACKING OFF");
    clients[refused].must_ok(&track(refused));
}

#[test]
fn the_table_of_tracked_keys_stays_within_the_memory() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = limited(&shards);
    let mut client = weft.client_resp3();
    client.set_patience(3 * PATIENCE);
    client.must_ok("CLIENT TRACKING ON");
    for round in 0..45 {
        client.send(&format!("EXISTS {}", names(&format!("k{round}:"), 1000)));
        // The keys that weft drops come as invalidations.
        while client.receive() != Reply::Integer(0) {}
    }
    let info = weft.client().call("INFO stats").text().unwrap();
    let keys: usize = info.lines().find_map(|line| line.strip_prefix("tracking_total_keys:")).unwrap().parse().unwrap();
    assert!(keys < 42_000, "{keys}");
}

/// The replies of so many clients that send `command` at once, each with its number in place of `#`.
fn all_at_once(weft: &Weft, clients: usize, command: &str) -> Vec<Reply> {
    let mut clients: Vec<Client> = (0..clients).map(|_| patient(weft)).collect();
    clients.iter_mut().enumerate().for_each(|(number, client)| client.send(&command.replace('#', &number.to_string())));
    clients.iter_mut().map(Client::receive).collect()
}

#[test]
fn a_command_that_finds_too_many_keys_is_refused_and_changes_nothing() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = limited(&shards);
    let (mut client, list) = (patient(&weft), shards.key_on(0, "list"));
    let elements = format!("RPUSH {list} {}", names("", 150_000));
    shards.servers()[0].client().must_int(&elements, 150_000);
    let fill = ["EVAL", "for i = 1, 400000 do redis.call('SET', i, 1) end", "0"];
    shards.servers()[1].client().must_nil(&fill);
    // The third run gets 20,480 keys, which just fit, and finds as many further ones as the setting allows.
    let search = "redis.call('DEL', KEYS[1]) for i = 1, 100000 do redis.call('EXISTS', 'none' .. i) end";
    for command in [
        &["SORT", &list, "BY", "weight*"][..],
        &["SORT", &list, "GET", "value*", "STORE", &list],
        &["KEYS", "*"],
        &["EVAL", "redis.call('DEL', KEYS[1]) return #redis.call('KEYS', '*')", "1", &list],
        &["EVAL", search, "1", &list],
    ] {
        client.must_err(command, TOO_LARGE);
        client.must_int(&["LLEN", &list], 150_000);
    }
}

#[test]
fn a_script_that_writes_many_undeclared_keys_is_applied_or_refused_whole() {
    const WRITE: &str = "for i = 1, tonumber(ARGV[1]) do redis.call('SET', ARGV[2] .. i, i) end return 1";
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = limited(&shards);
    let (mut client, [here, there]) = (patient(&weft), [0, 1].map(|index| shards.key_on(index, "k")));
    for count in ["30000", "100000"] {
        client.must_err(&["EVAL", WRITE, "2", &here, &there, count, "many"], TOO_LARGE);
    }
    client.must_ok("MULTI");
    for script in 0..24 {
        let reply = client.call(&["EVAL", WRITE, "2", &here, &there, "4000", &format!("many{script}:")]);
        assert_eq!(reply, Reply::Simple("QUEUED".to_owned()));
    }
    assert!(matches!(client.call("EXEC"), Reply::Error(text) if text.contains(TOO_LARGE)));
    client.must_int("DBSIZE", 0);
    client.must_int(&["EVAL", WRITE, "2", &here, &there, "20000", "some"], 1);
    client.must_int("DBSIZE", 20_000);
}

#[test]
fn a_large_reply_does_not_abort_a_weft_whose_heap_is_fragmented() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = limited(&shards);
    let (mut client, [count, hash]) = (patient(&weft), [0, 1].map(|index| shards.key_on(index, "k")));
    let repeated = |call: &str| format!("local tail = string.rep('x', 10000) for i = 1, 3000 do redis.call({call}, i .. tail, 1) end");
    let scripts = ["redis.call('SET', string.rep('k', 3e7), 1)".to_owned(), repeated("'HSET', KEYS[2]"), repeated("'PUBLISH'")];
    for script in scripts {
        client.must_ok("FLUSHALL");
        client.must_int(&format!("HSET {hash} {}", names("", 4000)), 2000);
        client.call(&["EVAL", &format!("redis.call('INCR', KEYS[1]) {script}"), "2", &count, &hash]);
        assert!(client.answers());
    }
}

#[test]
fn long_names_and_repeated_values_count_by_their_bytes() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = limited(&shards);
    let (mut client, [list, large]) = (patient(&weft), [0, 1].map(|index| shards.key_on(index, "k")));
    client.must_int(&format!("RPUSH {list} {}", names("", 2000)), 2000);
    client.must_int(&["SETRANGE", &large, "999999", "x"], 1_000_000);
    let on_each = |command: &str| format!("local tail = string.rep('x', 4000) for i = 1, 2000 do redis.call('{command}', i .. tail) end");
    let pattern = format!("{}*", "x".repeat(40_000));
    let columns = [&["SORT", &list, "BY", "weight*"][..], &["GET", "#"].repeat(2000)].concat();
    for command in [
        &["EVAL", &on_each("INCR"), "0"][..],
        &["EVAL", &on_each("DEL"), "0"],
        &["EVAL", "for i = 1, 300 do redis.call('KEYS', i .. string.rep('x', 100000)) end", "0"],
        &["RENAME", &format!("{{{list}}}{}", "x".repeat(6_000_000)), &large],
        &["SET", &"x".repeat(9_000_000), "value"],
        &["SUBSCRIBE", &"x".repeat(13_000_000)],
        &["SORT", &list, "BY", &pattern],
        &columns,
    ] {
        client.must_err(command, TOO_LARGE);
        client.must_int("DBSIZE", 2);
    }
    let reads = "local bytes = 0 for _ = 1, 200 do bytes = bytes + #redis.call('GET', KEYS[2]) end return bytes";
    client.must_int(&["EVAL", reads, "2", &list, &large], 200_000_000);
}

#[test]
fn calls_that_wait_for_one_key_are_refused_when_they_fill_the_room() {
    const COUNT: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";
    allow_descriptors();
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut weft = limited(&shards);
    let [here, there] = [0, 1].map(|index| shards.key_on(index, "k"));
    let digest = weft.client().call(&["SCRIPT", "LOAD", COUNT]).text().unwrap();
    let mut clients = Vec::from_iter((0..1400).map(|_| patient(&weft)));
    weft.process().pause();
    for client in &mut clients {
        client.send(&["EVALSHA", &digest, "2", &here, &there, &"x".repeat(15_000)]);
    }
    weft.process().resume();
    let served = clients.iter_mut().map(Client::receive).filter(|reply| *reply != Reply::Error(TOO_MUCH_KEPT.to_owned())).count();
    assert!(served > 300, "{served}");
    weft.client().must_bulk(&["GET", &there], &served.to_string());
}

#[test]
fn a_script_that_publishes_too_many_messages_is_refused_and_changes_nothing() {
    const PUBLISH: &str = "for i = 1, tonumber(ARGV[1]) do redis.call('PUBLISH', 'c', i) end return redis.call('INCR', KEYS[2])";
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = limited(&shards);
    let (mut client, [here, there]) = (patient(&weft), [0, 1].map(|index| shards.key_on(index, "k")));
    client.must_err(&["EVAL", PUBLISH, "2", &here, &there, "400000"], TOO_LARGE);
    client.must_int(&["EVAL", PUBLISH, "2", &here, &there, "80000"], 1);
}

#[test]
fn a_script_that_publishes_many_long_messages_is_applied_or_refused() {
    const PUBLISH: &str = "local text = string.rep('x', ARGV[2]) for i = 1, tonumber(ARGV[1]) do redis.call('PUBLISH', 'c', text) end \
        return redis.call('INCR', KEYS[2])";
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = limited(&shards);
    let (mut client, [here, there]) = (patient(&weft), [0, 1].map(|index| shards.key_on(index, "k")));
    client.must_int(&["EVAL", PUBLISH, "2", &here, &there, "133000", "100"], 1);
    client.must_int(&["EVAL", PUBLISH, "2", &here, &there, "200", "100000"], 2);
    client.must_err(&["EVAL", PUBLISH, "2", &here, &there, "150000", "100"], TOO_LARGE);
    client.must_bulk(&["GET", &there], "2");
}

#[test]
fn clients_that_copy_large_values_take_turns() {
    const CLIENTS: usize = 10;
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = limited(&shards);
    let (mut rng, [here, there]) = (fastrand::Rng::with_seed(20), [0, 1].map(|index| shards.key_on(index, "k")));
    // DUMP compresses what is not random.
    let value: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(4 * MIB as usize).collect();
    for number in 0..CLIENTS {
        shards.servers()[0].client().must_ok(&[b"SET", format!("{{{here}}}{number}").as_bytes(), &value]);
    }
    assert_eq!(all_at_once(&weft, CLIENTS, &format!("RENAME {{{here}}}# {{{there}}}#")), vec![Reply::ok(); CLIENTS]);
    assert_eq!(all_at_once(&weft, CLIENTS, &format!("STRLEN {{{there}}}#")), vec![Reply::Integer(4 * MIB as i64); CLIENTS]);
}

#[test]
fn a_crowd_of_small_pipelines_stays_within_the_memory() {
    allow_descriptors();
    let shards = Shards::fixed(Flavor::main(), 3);
    let mut weft = limited(&shards);
    let mut clients = Vec::from_iter((0..1200).map(|_| patient(&weft)));
    weft.process().pause();
    for (number, client) in clients.iter_mut().enumerate() {
        client.send_raw(Vec::from_iter((0..30).flat_map(|key| encode(&format!("SET k{number}-{key} 1")))));
    }
    weft.process().resume();
    for client in &mut clients {
        assert_eq!([(); 30].map(|()| client.receive()), [(); 30].map(|()| Reply::ok()));
    }
}
