//! SLOWLOG: what clients waited for, in Redis's format.

use std::time::Instant;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};
use crate::txn::operators::leave;

/// The entries, the newest first: how long each took, and its arguments.
fn entries(client: &mut Client) -> Vec<(i64, Vec<String>)> {
    let entry = |entry: &Reply| {
        let [Reply::Integer(_), Reply::Integer(time), Reply::Integer(took), args, Reply::Bulk(_), Reply::Bulk(_)] = entry.items().unwrap()
        else {
            panic!("not Redis's format: {entry:?}")
        };
        assert!(*time > 1_700_000_000);
        (*took, args.items().unwrap().iter().map(|arg| arg.text().unwrap()).collect())
    };
    client.call("SLOWLOG GET -1").items().unwrap().iter().map(entry).collect()
}

#[test]
fn commands_are_logged_as_their_clients_sent_them() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let mut client = weft.client();
        let [one, other] = [0, 1].map(|index| shards.key_on(index, "k"));
        client.must_ok("CLIENT SETNAME reader");
        client.must_ok("CONFIG SET slowlog-log-slower-than 0");
        client.must_reply("CONFIG GET slowlog-log-slower-than", Reply::Array(vec!["slowlog-log-slower-than".into(), "0".into()]));
        client.must_ok("SLOWLOG RESET");
        client.must_ok(&format!("SET {one} 1"));
        client.must_bulk(&format!("GET {one}"), "1");
        client.must_ok("MULTI");
        client.must_queue(&format!("INCR {one}"));
        client.must_queue(&format!("INCR {other}"));
        client.must_reply("EXEC", Reply::Array(vec![2.into(), 1.into()]));
        client.must_int(&["EVAL", "return 7", "1", &one], 7);
        client.must_ok(&format!("MSET {one} 2 {other} 2"));
        let (took, logged): (Vec<i64>, Vec<Vec<String>>) = entries(&mut client).into_iter().unzip();
        assert!(took.iter().all(|took| *took > 0));
        let commands: Vec<String> = logged.iter().map(|args| args[..args.len() - 1].join(" ")).collect();
        let expected = [
            format!("MSET {one} 2 {other} 2"),
            format!("EVAL return 7 1 {one}"),
            format!("MULTI INCR {one} INCR {other} EXEC"),
            format!("GET {one}"),
            format!("SET {one} 1"),
        ];
        assert_eq!(commands, expected);
        assert!(logged.iter().all(|args| args.last().unwrap().ends_with(" us for a shard)")), "{logged:?}");
        let newest = client.call("SLOWLOG GET 2").items().unwrap().to_vec();
        let [Reply::Integer(last), Reply::Integer(before)] = [0, 1].map(|index: usize| newest[index].items().unwrap()[0].clone()) else {
            panic!("{newest:?}")
        };
        assert_eq!((last, newest[0].items().unwrap()[5].text().unwrap()), (before + 1, "reader".to_owned()));
        client.must_int("SLOWLOG LEN", 5);
        client.must_ok("CONFIG SET slowlog-max-len 2");
        client.must_int("SLOWLOG LEN", 2);
        client.must_ok("CONFIG SET slowlog-log-slower-than -1");
        client.must_ok("SLOWLOG RESET");
        client.must_ok(&format!("SET {one} 1"));
        client.must_int("SLOWLOG LEN", 0);
    }
}

#[test]
fn wrong_counts_are_refused_as_by_redis() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let weft = Weft::start(&shards);
    let (mut client, mut direct) = (weft.client(), shards.servers()[0].client());
    for command in ["SLOWLOG GET x", "SLOWLOG GET -2", "SLOWLOG GET 1 2", "SLOWLOG LEN 1", "SLOWLOG GET 0", "SLOWLOG NONE"] {
        assert_eq!(client.call(command), direct.call(command), "{command}");
    }
}

#[test]
fn a_command_says_what_it_waited_for() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let keys = [shards.key_on(0, "k"), shards.key_on(1, "k")];
    let setup = Weft::setup(&shards).set("workers", 1).set("transactions.lease_ms", 60_000);
    let weft = setup.set("transactions.lock_wait_timeout_ms", 300).start();
    let (mut client, mut reader) = (weft.client(), weft.client());
    let last = |client: &mut Client| entries(client).into_iter().next().map(|(took, args)| (took, args.join(" ")));

    // A shard that answers nothing for a while. GET is too fast to be timed each time, but not to be noticed.
    client.must_nil(&format!("GET {}", keys[0]));
    client.must_ok("SLOWLOG RESET");
    let mut direct = shards.servers()[0].client();
    // A connection that the server has yet to accept could come after the GET.
    assert!(direct.answers());
    direct.send("DEBUG SLEEP 0.6");
    client.must_nil(&format!("GET {}", keys[0]));
    direct.must_receive("+OK\r\n");
    let (took, command) = last(&mut client).expect("an entry");
    assert!(command.starts_with(&format!("GET {} ... (", keys[0])) && command.ends_with(" us for a shard)"), "{command}");
    assert!((100_000..5_000_000).contains(&took), "{took}");

    // A client that does not read.
    client.must_int(&format!("SETRANGE {} {} x", keys[1], 32 << 20), (32 << 20) + 1);
    client.must_ok("CONFIG SET slowlog-log-slower-than 0");
    client.must_ok("SLOWLOG RESET");
    let begun = Instant::now();
    reader.send(&format!("GETRANGE {} 0 -1", keys[1]));
    let is_answered = |client: &mut Client| {
        client.call("INFO stats").text().unwrap().lines().any(|line| {
            line.trim_end().strip_prefix("total_net_output_bytes:").is_some_and(|bytes| bytes.parse::<u64>().unwrap() > 1 << 16)
        })
    };
    eventually(PATIENCE, "some of the reply is written", || is_answered(&mut client));
    let until_answer = begun.elapsed();
    eventually(PATIENCE, "the client has kept weft waiting", || begun.elapsed() > 3 * until_answer);
    assert!(matches!(reader.receive(), Reply::Bulk(_)));
    eventually(PATIENCE, "it is logged", || last(&mut client).is_some_and(|(_, command)| command.starts_with("GETRANGE")));
    let (_, command) = last(&mut client).expect("an entry");
    assert!(command.ends_with(" us for the client)"), "{command}");

    // A lock of a transaction whose weft has died.
    client.must_ok("CONFIG SET slowlog-log-slower-than 10000");
    client.must_int(&format!("DEL {}", keys[1]), 1);
    leave(&shards, &keys, "before-commit");
    client.must_err(&format!("GET {}", keys[0]), "LOCKWAIT");
    let (took, command) = last(&mut client).expect("an entry");
    assert!(command.starts_with(&format!("GET {} ... (", keys[0])) && command.ends_with(" us for a lock)"), "{command}");
    assert!(took >= 200_000, "{took}");
}

#[test]
fn an_entry_names_the_shard_that_was_slow() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let [one, other] = [0, 1].map(|index| shards.key_on(index, "k"));
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    client.must_ok("CONFIG SET slowlog-log-slower-than 0");
    client.must_ok(&format!("MSET {one} 1 {other} 1"));
    let transaction = format!("MULTI;INCR {one};INCR {other};EXEC");
    for (slow, commands) in [(1, format!("GET {other}")), (0, format!("MGET {one} {other}")), (1, transaction), (0, "DBSIZE".to_owned())] {
        let mut direct = shards.servers()[slow].client();
        direct.must_ok("CLIENT PAUSE 1500");
        for command in commands.split(';') {
            client.call(command);
        }
        let (_, args) = entries(&mut client).remove(0);
        assert!(args.last().unwrap().starts_with(&format!("... (shard s{slow}) (")), "{args:?}");
    }
}

#[test]
fn the_shards_parameters_count_from_the_start() {
    let shards = Shards::fixed_with(Flavor::main(), 1, &["--slowlog-log-slower-than", "0", "--slowlog-max-len", "3"]);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    eventually(PATIENCE, "weft has read them", || {
        client.must_ok("SET k v");
        client.call("SLOWLOG LEN") == Reply::Integer(3)
    });
}

#[test]
fn no_password_is_logged_or_monitored() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut client, mut monitor) = (weft.client(), weft.client());
    client.must_ok("CONFIG SET slowlog-log-slower-than 0");
    monitor.must_ok("MONITOR");
    let commands = "ACL SETUSER app on >secret;CONFIG SET maxmemory 1gb masterauth secret;WEFT EXPLAIN AUTH secret;ACL GETUSER secret;\
        COMMAND GETKEYS MIGRATE host 1 k 0 5 AUTH2 secret secret;MULTI;ACL SETUSER app <secret;INCR k;CONFIG SET requirepass secret;EXEC";
    for command in commands.split(';') {
        client.call(command);
    }
    let logged = format!("{:?}", entries(&mut client));
    assert!(logged.contains("SETUSER") && logged.contains("requirepass") && !logged.contains("secret"), "{logged}");
    let lines = std::iter::repeat_with(|| monitor.receive().text().unwrap());
    let monitored = String::from_iter(lines.take_while(|line| !line.contains("EXEC")));
    assert!(monitored.contains("MIGRATE") && !monitored.contains("secret"), "{monitored}");
}
