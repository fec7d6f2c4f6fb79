//! Conditions on EXEC. No server that the tests install has them, so [`expected`] judges them on a plain server by Valkey's rules.

use fastrand::Rng;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Server, Shards, Weft, encode, eventually, on_each};

const WRONG_TYPE: &str = "EXECABORT Transaction discarded because of: WRONGTYPE Operation against a key holding the wrong kind of value";

/// Sends `commands`, which semicolons separate, in one write. Returns their replies.
fn pipeline(client: &mut Client, commands: &str) -> Vec<Reply> {
    client.send_raw(Vec::from_iter(commands.split("; ").flat_map(encode)));
    commands.split("; ").map(|_| client.receive()).collect()
}

fn last(client: &mut Client, commands: &str) -> Reply {
    pipeline(client, commands).pop().unwrap()
}

/// The reply to `command` on a server with conditions. `judge` is another client of the `plain` one.
fn expected(plain: &mut Client, judge: &mut Client, command: &str, nil: &Reply) -> Reply {
    let Some(mut words) = command.strip_prefix("EXEC ").map(|conditions| conditions.split(' ')) else { return plain.call(command) };
    while let Some((test, key)) = words.next().zip(words.next()) {
        let (found, value) = (judge.call(&["GET", key]), test.starts_with("IF").then(|| Reply::from(words.next().unwrap())));
        let verdict = match value {
            Some(_) if matches!(found, Reply::Error(_)) => Reply::Error(WRONG_TYPE.into()),
            Some(value) if (found == value) == (test == "IFEQ") => continue,
            None if (found == Reply::Nil) == (test == "NX") => continue,
            _ => nil.clone(),
        };
        plain.must_ok("DISCARD");
        return verdict;
    }
    plain.call("EXEC")
}

/// A request of one of the `kinds`. Each `@` becomes the end of a key's name, and each `#` a value.
fn random_request(rng: &mut Rng, kinds: &[&str], keys: &[String]) -> String {
    const TESTS: [&str; 10] =
        ["NX k@", "XX k@", "IFEQ k@ #", "IFNE k@ #", "IFNE k@ #", "IFNE k@ 9", "NX n@", "NX n@", "XX h@", "IFNE h@ #"];
    let (kind, test) = (rng.choice(kinds).unwrap(), rng.choice(TESTS).unwrap());
    let more = if test.contains("E h") { 0 } else { rng.usize(..3) };
    let conditions = Vec::from_iter((0..more).map(|_| TESTS[rng.usize(..9)]).chain([test])).join(" ");
    let template = match rng.u8(..10) {
        0 => format!("WATCH k@; MULTI; {kind}; EXEC {conditions}"),
        1 => (*kind).to_owned(),
        _ => format!("MULTI; {kind}; EXEC {conditions}"),
    };
    let fill = |letter| match letter {
        '@' => rng.choice(keys).unwrap().clone(),
        '#' => rng.choice(["1", "2", "12"]).unwrap().to_owned(),
        other => other.to_string(),
    };
    template.chars().map(fill).collect()
}

#[test]
fn any_transaction_with_conditions_is_answered_as_by_one_server() {
    const KINDS: [&str; 13] = [
        "SET k@ #",
        "SET k@ #; SET k@ #",
        "SET k@ # EX 3600; INCR k@; DECR k@; GET k@",
        "DEL k@ k@ h@",
        "GET k@; MGET k@ k@",
        "PING",
        "HSET h@ f #; HGETALL h@",
        "ZINCRBY z@ 0.1 m; ZMPOP 1 y@ MIN",
        "BITFIELD b@ INCRBY i64 0 9007199254740993",
        "EVAL return(redis.call('INCR',KEYS[1])) 1 k@",
        "EVAL_RO return(redis.call('GET',KEYS[1])) 1 k@",
        "EVAL redis.call('DECR',KEYS[1])return(redis.call('INCR',KEYS[2])) 2 k@ k@",
        "MSETNX k@ # k@ #; SUNION s@ s@",
    ];
    let (server, mut rng) = (Server::start(Flavor::main(), &[]), Rng::with_seed(63));
    for (mode, order) in [(Mode::Static, "all"), (Mode::Cluster, "all"), (Mode::Cluster, "none")] {
        let (shards, mut judge) = (Shards::start(mode, Flavor::main(), 3), server.client());
        let weft = Weft::setup(&shards).set("pipeline_order", order).start();
        judge.must_ok("FLUSHALL");
        for round in 0..48 {
            let connect = if round % 2 == 0 { Client::connect } else { Client::connect_resp3 };
            let [mut client, mut plain] = [weft.address(), server.address()].map(connect);
            let (nil, kinds) = (plain.call("LPOP nothing 1"), [(); 3].map(|()| rng.choice(KINDS).unwrap()));
            let keys = Vec::from_iter((0..[4, 4, 60][round % 3]).map(|number| format!("{}{number}", ["{t}", "", ""][round % 3])));
            let requests = Vec::from_iter((0..24).map(|_| random_request(&mut rng, &kinds, &keys))).join("; ");
            for (at, (command, reply)) in requests.split("; ").zip(pipeline(&mut client, &requests)).enumerate() {
                assert_eq!(reply, expected(&mut plain, &mut judge, command, &nil), "{mode:?} {order}: {at}, {command}, of {requests}");
            }
        }
    }
}

#[test]
fn a_broken_watch_and_then_the_first_unmet_condition_decide_the_reply() {
    on_each(|stage| {
        let ([list, absent, count], mut client) = (stage.keys(), stage.client());
        client.must_int(&["RPUSH", &list, "v"], 1);
        for command in [format!("INCR {count}"), format!("GET {count}"), format!("COPY {list} {count}")] {
            assert_eq!(last(&mut client, &format!("MULTI; {command}; EXEC xx {absent} IFEQ {list} v")), Reply::NilArray);
            assert_eq!(last(&mut client, &format!("MULTI; {command}; EXEC ifne {list} v XX {absent}")), Reply::Error(WRONG_TYPE.into()));
        }
        let broken = format!("WATCH {absent}; SET {absent} 1; MULTI; INCR {count}; EXEC IFEQ {list} v");
        assert_eq!(last(&mut client, &broken), Reply::NilArray);
        client.must_nil(&["GET", &count]);
    });
}

#[test]
fn an_empty_string_is_no_absent_key() {
    on_each(|stage| {
        let ([empty, absent, count], mut client) = (stage.keys(), stage.client());
        client.must_ok(&["SET", &empty, ""]);
        for command in ["DEL", "EXISTS"] {
            for (test, key, holds) in [("IFEQ", &empty, true), ("IFEQ", &absent, false), ("IFNE", &empty, false), ("IFNE", &absent, true)] {
                pipeline(&mut client, &format!("MULTI; {command} {count}"));
                client.must_reply(&["EXEC", test, key, ""], if holds { Reply::array([0]) } else { Reply::NilArray });
            }
        }
    });
}

#[test]
fn a_refused_exec_applies_nothing_and_ends_the_transaction() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.watch_keys_max", 2).start();
    let mut client = weft.client();
    client.must_ok("ACL SETUSER clerk on nopass +@all ~k %R~read %W~written");
    for (commands, reason) in [
        ("MULTI; INCR k; EXEC IFEQ k", "because of: invalid check condition syntax"),
        ("MULTI; INCR k; EXEC XX k OR k", "because of: invalid check condition syntax"),
        ("MULTI; INCR; EXEC NX", "because of previous errors"),
        ("MULTI; INCR k; EXEC NX __weft:g", "__weft:"),
        ("MULTI; INCR k; EXEC NX a NX b NX c", "watch_keys_max"),
        ("MULTI; FLUSHDB; EXEC NX k", "flushdb"),
        ("AUTH clerk any; MULTI; INCR k; EXEC NX read NX written", "because of: NOPERM"),
    ] {
        let reply = last(&mut client, commands);
        assert!(matches!(&reply, Reply::Error(text) if text.starts_with("EXECABORT") && text.contains(reason)), "{commands}: {reply:?}");
        client.must_err("EXEC NX k", "ERR EXEC without MULTI");
    }
    assert_eq!(last(&mut client, "MULTI; INCR k; EXEC NX read"), Reply::array([1]));
    // The conditions come before the SELECT.
    assert_eq!(last(&mut client, "MULTI; SELECT 1; INCR k; EXEC IFEQ k 1"), Reply::array([Reply::ok(), 1.into()]));
}

#[test]
fn conditions_need_no_further_request_and_pipelines_share_theirs() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let (mut client, [from, to]) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, "k")));
        let requests = || ["evalsha", "watch"].map(|name| shards.servers().iter().map(|server| server.calls(name)).sum::<usize>());
        let transfer = |id| format!("MULTI; DECR {from}; INCR {to}; SET {{{to}}}{id} 1 EX 60; EXEC NX {{{to}}}{id} XX {{{from}}}open");
        client.must_ok(&format!("SET {{{from}}}open 1"));
        let mut next = 0;
        // With repeated transfers among them, one attempt fails, and the next holds the keys.
        for (repeated, new, most) in [(0, 1, 4), (0, 40, 4), (20, 20, 10)] {
            // Chores of weft's own may fall into any try.
            eventually(PATIENCE, "the shards get no more requests", || {
                let (before, ids) = (requests(), next - repeated..next + new);
                let replies = pipeline(&mut client, &Vec::from_iter(ids.map(transfer)).join("; "));
                assert_eq!(replies.iter().filter(|reply| **reply == Reply::NilArray).count(), repeated);
                next += new;
                requests()[0] <= before[0] + most && requests()[1] == before[1]
            });
        }
        client.must_bulk(&["GET", &to], &next.to_string());
    }
}

#[test]
fn writes_of_a_conditions_key_starve_no_script() {
    on_each(|stage| {
        let [key, ..] = stage.keys();
        let transaction = &format!("MULTI; EVAL return(redis.call('INCR',KEYS[1])) 1 {key}; EXEC IFNE {key} 200");
        std::thread::scope(|scope| {
            for mut client in (0..8).map(|_| stage.client()) {
                scope.spawn(move || (0..30).for_each(|_| assert!(!matches!(last(&mut client, transaction), Reply::Error(_)))));
            }
        });
        stage.client().must_bulk(&["GET", &key], "200");
    });
}

#[test]
fn each_member_of_a_group_gets_the_verdict_of_its_own_conditions() {
    const CLIENTS: usize = 12;
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::setup(&shards).set("workers", 1).env("WEFT_WAYS", "groups=on").start();
        let (total, mut clients) = (shards.key_on(0, "total"), Vec::from_iter((0..CLIENTS).map(|_| weft.client())));
        let versions = Vec::from_iter((0..CLIENTS).map(|number| shards.key_on(1, &format!("version{number}-"))));
        versions.iter().for_each(|version| clients[0].must_ok(&["SET", version, "0"]));
        let (mut counts, prepares) = ([0; CLIENTS], || shards.servers()[0].calls("time"));
        let mut round = |stale: Option<usize>| {
            for (number, (client, version)) in clients.iter_mut().zip(&versions).enumerate() {
                let expected = if stale == Some(number) { -1 } else { counts[number] };
                let transaction = format!("MULTI; INCR {version}; INCR {total}; EXEC IFEQ {version} {expected}");
                client.send_raw(Vec::from_iter(transaction.split("; ").flat_map(encode)));
            }
            for (number, client) in clients.iter_mut().enumerate() {
                let reply = (0..4).map(|_| client.receive()).last().unwrap();
                counts[number] += i64::from(stale != Some(number));
                let version = reply.items().map(|replies| replies[0].clone());
                assert_eq!(version, (stale != Some(number)).then(|| counts[number].into()), "{mode:?}, client {number}: {reply:?}");
            }
        };
        eventually(PATIENCE, "transactions with IFEQ share a prepare", || {
            let before = prepares();
            round(None);
            prepares() < before + CLIENTS
        });
        (0..CLIENTS).for_each(|stale| round(Some(stale)));
        clients[0].must_bulk(&["GET", &total], &counts.iter().sum::<i64>().to_string());
    }
}

#[test]
fn a_group_whose_common_condition_is_unmet_does_not_run_one_by_one() {
    const CLIENTS: usize = 12;
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("workers", 1).env("WEFT_WAYS", "groups=on").start();
    let [total, stop] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut clients = Vec::from_iter((0..CLIENTS).map(|_| weft.client()));
    clients[0].must_ok(&["SET", &stop, "1"]);
    let transaction = format!("MULTI; INCR {total}; EXEC NX {stop}");
    let checks = || shards.servers()[1].calls("evalsha");
    eventually(PATIENCE, "the transactions share a verdict", || {
        let before = checks();
        for client in &mut clients {
            client.send_raw(Vec::from_iter(transaction.split("; ").flat_map(encode)));
        }
        for client in &mut clients {
            assert_eq!((0..3).map(|_| client.receive()).last(), Some(Reply::NilArray));
        }
        checks() < before + CLIENTS
    });
    clients[0].must_nil(&["GET", &total]);
}

#[test]
fn the_first_unmet_condition_decides_however_many_slots_take_part() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    // From four slots on, prepares travel in bundles. Beyond 64, some slots prepare only after all others have.
    for (slots, number) in [2, 80].into_iter().flat_map(|slots| (0..60).map(move |number| (slots, number))) {
        let writes = String::from_iter((0..slots).map(|slot| format!("INCR n{number}:{slot}; ")));
        let (absent, list) = (format!("absent{number}"), format!("list{number}"));
        client.must_int(&["LPUSH", &list, "v"], if slots == 2 { 1 } else { 2 });
        assert_eq!(last(&mut client, &format!("MULTI; {writes}EXEC xx {absent} IFEQ {list} v")), Reply::NilArray, "{slots}, {number}");
        let reply = last(&mut client, &format!("MULTI; {writes}EXEC IFEQ {list} v xx {absent}"));
        assert!(matches!(&reply, Reply::Error(error) if error == WRONG_TYPE), "{slots}, {number}: {reply:?}");
    }
    client.must_int("DBSIZE", 60);
}

#[test]
fn a_check_that_a_shard_forbids_aborts_the_transaction_with_the_reason() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::start(&shards);
        let (mut client, key) = (weft.client(), shards.key_on(0, "checked"));
        client.must_ok(&["SET", &key, "1"]);
        shards.servers()[0].client().must_ok("ACL SETUSER default -pttl -pexpiretime");
        let writes = String::from_iter((0..6).map(|number| format!("INCR {}; ", shards.key_on(number % 3, &format!("n{number}")))));
        for conditions in [format!("xx {key}"), format!("IFEQ {key} 1")] {
            let reply = last(&mut client, &format!("MULTI; {writes}EXEC {conditions}"));
            let reason = if Flavor::main() == Flavor::Redis7 { "can't run this command" } else { "has no permissions to run" };
            let is_told = |error: &str| error.starts_with("EXECABORT") && error.contains(reason);
            assert!(matches!(&reply, Reply::Error(error) if is_told(error)), "{mode:?}, {conditions}: {reply:?}");
        }
        client.must_int("DBSIZE", 1);
    }
}

#[test]
fn command_tells_the_keys_of_conditions() {
    on_each(|stage| {
        for mut client in [stage.client(), stage.client_resp3()] {
            client.must_reply("COMMAND GETKEYS EXEC NX a IFEQ b NX xx c", Reply::array(["a", "b", "c"]));
            client.must_err("COMMAND GETKEYS EXEC IFEQ a", "ERR Invalid arguments specified for command");
            let of_a_read = client.call("COMMAND GETKEYSANDFLAGS GET a");
            client.must_reply("COMMAND GETKEYSANDFLAGS EXEC XX a", of_a_read);
            let rows = client.call("COMMAND INFO nonsense EXEC");
            let Some([Reply::Nil, exec]) = rows.items() else { panic!("{rows:?}") };
            let fields = exec.items().unwrap();
            assert_eq!(fields[1], Reply::Integer(-1));
            assert!(fields[2].items().unwrap().contains(&Reply::Simple("movablekeys".to_owned())));
            assert!(client.call("COMMAND").items().unwrap().contains(exec));
        }
    });
}
