//! CLIENT KILL and CLIENT PAUSE: how one client can affect others.

use crate::support::{Client, Flavor, PATIENCE, Reply, Shards, Weft, eventually};

fn id(client: &mut Client) -> i64 {
    let Reply::Integer(id) = client.call("CLIENT ID") else { panic!("CLIENT ID answers a number") };
    id
}

/// Waits until `count` clients are blocked, or paused.
#[track_caller]
fn until_held(client: &mut Client, count: usize) {
    let line = format!("blocked_clients:{count}\r\n");
    eventually(PATIENCE, "they are held back", || client.call("INFO clients").text().is_some_and(|info| info.contains(&line)));
}

#[test]
fn a_client_is_killed_whatever_it_is_doing() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let [a, b] = [0, 1].map(|index| shards.key_on(index, "k"));
    let mut other = weft.client();
    let kills: [(&str, &[&str]); 5] = [
        ("nothing", &[]),
        ("waiting for a key", &["BLPOP q 0"]),
        ("listening", &["SUBSCRIBE c"]),
        ("watching", &["WATCH {a} {b}"]),
        ("in a transaction", &["MULTI", "SET {a} 1"]),
    ];
    for (doing, commands) in kills {
        let mut victim = weft.client();
        let id = id(&mut victim);
        for command in commands {
            let command = command.replace("{a}", &a).replace("{b}", &b);
            victim.send(&command);
            if !command.starts_with("BLPOP") {
                victim.receive();
            }
        }
        if doing == "waiting for a key" {
            until_held(&mut other, 1);
        }
        other.must_int(&format!("CLIENT KILL ID {id}"), 1);
        victim.must_be_closed();
        eventually(PATIENCE, doing, || other.call(&format!("CLIENT LIST ID {id}")) == Reply::from(""));
        other.must_int(&format!("CLIENT KILL ID {id}"), 0);
    }
    // The element that the killed client waited for is still there.
    other.must_int("RPUSH q v", 1);
    other.must_int("LLEN q", 1);
    other.must_int(&format!("EXISTS {a} {b}"), 0);
}

#[test]
fn a_killed_client_is_gone_though_the_shard_has_not_answered_it() {
    let mut shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("upstream.reply_timeout_ms", 600_000).start();
    let mut other = weft.client();
    for command in ["GET k", "SET k 1"] {
        let mut victim = weft.client();
        let id = id(&mut victim);
        victim.must_ok("SET k 0");
        victim.must_bulk("GET k", "0");
        victim.must_reply("PING", Reply::Simple("PONG".into()));
        shards.server(0).process().pause();
        victim.send(command);
        let (name, _) = command.split_once(' ').unwrap();
        let sent = format!(" cmd={} ", name.to_lowercase());
        eventually(PATIENCE, "it is sent", || other.call(&format!("CLIENT LIST ID {id}")).text().unwrap().contains(&sent));
        other.must_int(&format!("CLIENT KILL ID {id}"), 1);
        victim.must_be_closed();
        shards.server(0).process().resume();
    }
}

#[test]
fn clients_are_killed_by_address_and_by_kind_and_the_one_who_asks_is_spared() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    let mut other = weft.client();
    let mut victim = weft.client();
    assert!(victim.answers());
    other.must_ok(&format!("CLIENT KILL {}", victim.local_address()));
    victim.must_be_closed();
    let mut listener = weft.client();
    listener.call("SUBSCRIBE c");
    let mut victim = weft.client();
    assert!(victim.answers());
    other.must_int("CLIENT KILL TYPE pubsub", 1);
    listener.must_be_closed();
    assert!(victim.answers());
    other.must_int("CLIENT KILL TYPE normal", 1);
    victim.must_be_closed();
    assert!(other.answers());
    other.must_int("CLIENT KILL TYPE normal SKIPME no", 1);
    other.must_be_closed();
    assert!(weft.client().answers());
}

#[test]
fn while_writes_are_paused_reads_go_on() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let [a, b] = [0, 1].map(|index| shards.key_on(index, "k"));
    let (mut operator, mut other) = (weft.client(), weft.client());
    operator.must_ok("CLIENT PAUSE 100000 WRITE");
    let commands = [
        format!("SET {a} 1"),
        format!("MSET {a} 1 {b} 1"),
        "PUBLISH c m".to_owned(),
        format!("EVAL return(1) 1 {a}"),
        "FLUSHALL".to_owned(),
    ];
    let mut held: Vec<Client> = commands
        .iter()
        .map(|command| {
            let mut client = weft.client();
            client.send(command);
            client
        })
        .collect();
    // A transaction is held at its first write. One that only reads is not held.
    other.must_ok("MULTI");
    other.must_queue(&format!("GET {a}"));
    other.must_reply("EXEC", Reply::Array(vec![Reply::Nil]));
    other.must_ok("MULTI");
    other.send(&format!("SET {b} 1"));
    until_held(&mut operator, commands.len() + 1);
    operator.must_reply(&format!("MGET {a} {b}"), Reply::Array(vec![Reply::Nil, Reply::Nil]));
    // A client that disconnects while it is held leaves nothing behind.
    drop(held.remove(4));
    drop(held.remove(1));
    until_held(&mut operator, commands.len() - 1);
    operator.must_ok("CLIENT UNPAUSE");
    let replies: Vec<Reply> = held.iter_mut().map(Client::receive).collect();
    assert_eq!(replies, [Reply::ok(), 0.into(), 1.into()]);
    assert_eq!(other.receive(), Reply::Simple("QUEUED".into()));
    other.must_reply("EXEC", Reply::array([Reply::ok()]));
    operator.must_reply(&format!("MGET {a} {b}"), Reply::array(["1", "1"]));
}

#[test]
fn while_all_is_paused_everything_waits_until_it_ends_by_itself() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    let (mut operator, mut other) = (weft.client(), weft.client());
    assert!(other.answers());
    let begin = std::time::Instant::now();
    operator.send_raw("CLIENT PAUSE 300\r\nPING\r\n");
    assert_eq!(operator.receive(), Reply::ok());
    other.must_reply("PING", Reply::Simple("PONG".into()));
    assert_eq!(operator.receive(), Reply::Simple("PONG".into()));
    assert!(begin.elapsed().as_millis() >= 300);
    assert!(other.answers());
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn filters_select_the_clients_that_valkey_selects() {
    let (shards, valkey) = (Shards::fixed(Flavor::main(), 1), crate::support::Server::start(Flavor::Valkey, &[]));
    let weft = Weft::setup(&shards).set("workers", 1).start();
    let [ours, theirs] = [weft.address(), valkey.address()].map(|address| {
        let mut clients = [("a", "PING"), ("b", "SELECT 2"), ("c", "SUBSCRIBE news"), ("d", "CLIENT SETINFO LIB-NAME x")].map(|(name, command)| {
            let mut client = Client::connect(address);
            client.must_ok(&["CLIENT", "SETNAME", name]);
            client.call(command);
            client
        });
        let Reply::Integer(id) = clients[0].call("CLIENT ID") else { panic!("no id") };
        let mut names = |command: &str| match clients[0].call(&format!("CLIENT {command}")) {
            Reply::Bulk(lines) => String::from_utf8_lossy(&lines).split(' ').filter_map(|field| field.strip_prefix("name=")).collect(),
            other => format!("{other:?}"),
        };
        eventually(PATIENCE, "the others have been silent for a second", || names("LIST IDLE 1 MAXAGE 1") == "bcd");
        let commands = format!(
            "LIST NAME b;LIST NOT-NAME b;LIST DB 2;LIST NOT-DB 2 SKIPME yes;LIST FLAGS P;LIST FLAGS N;LIST LIB-NAME x;LIST NOT-TYPE normal;\
             LIST IP 127.0.0.1 USER default;LIST IP 127.0.0.2;LIST CAPA r;LIST ID {id} 9999 DB 0;LIST NOT-ID {id};LIST MAXAGE 0;LIST IDLE x;\
             LIST DB 16;LIST FLAGS Q;LIST NAME;LIST NOT-IDLE 1;KILL MAXAGE 9999;KILL NAME d;LIST;KILL MAXAGE 1;LIST"
        );
        Vec::from_iter(commands.split(';').map(names))
    });
    assert_eq!(ours, theirs);
}
