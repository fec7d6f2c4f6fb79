//! CONFIG GET and SET. weft sets the shards' parameters on all shards or on none, and some of its own for itself alone.

use crate::support::{Administered, Client, Flavor, PATIENCE, Reply, Server, Shards, Weft, eventually};

fn failed(parameter: &str, reason: &str) -> String {
    format!("ERR CONFIG SET failed (possibly related to argument '{parameter}') - {reason}")
}

fn told(client: &mut Client, parameter: &str) -> Option<String> {
    let reply = client.call(&format!("CONFIG GET {parameter}"));
    let items = reply.items().expect("an array");
    assert!(items.len() <= 2, "{reply:?}");
    items.get(1).and_then(Reply::text)
}

#[track_caller]
fn must_be_everywhere(shards: &Shards, parameter: &str, value: &str) {
    for server in shards.servers() {
        assert_eq!(told(&mut server.client(), parameter).as_deref(), Some(value), "{parameter}");
    }
}

#[test]
fn a_parameter_about_data_is_set_on_every_shard_and_no_other_is() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("limits.clients_max", 77).start();
    let mut client = weft.client();
    client.must_ok(&["CONFIG", "SET", "hash-max-listpack-entries", "7", "maxclients", "77", "LFU-decay-time", "3", "save", "3000 5"]);
    must_be_everywhere(&shards, "hash-max-listpack-entries", "7");
    must_be_everywhere(&shards, "lfu-decay-time", "3");
    must_be_everywhere(&shards, "save", "3000 5");
    assert_eq!(told(&mut client, "hash-max-listpack-entries").as_deref(), Some("7"));

    for (wanted, parameter, reason) in [
        ("maxclients 0", "maxclients", "argument must be between 1 and 4294967295 inclusive"),
        ("maxclients 4294967295", "maxclients", "The operating system is not able to handle the specified number of clients, try with "),
        ("maxclients x", "maxclients", "argument couldn't be parsed into an integer"),
        ("port 1", "port", "Unable to listen on this port: that is listen"),
        ("timeout -1", "timeout", "argument must be between 0 and 2147483647 inclusive"),
        ("loglevel loud", "loglevel", "argument(s) must be one of the following: debug, verbose, notice, warning, nothing"),
        ("proto-max-bulk-len 1mb", "proto-max-bulk-len", "it is limits.bulk_bytes_max"),
        ("daemonize yes", "daemonize", "can't set immutable config"),
        ("databases 16", "databases", "can't set immutable config"),
        ("maxmemory x", "maxmemory", "argument must be a memory value"),
        ("maxmemory-clients 200%", "maxmemory-clients", "percentage argument must be less or equal to 100"),
        ("Hash-max-listpack-entries 9", "Hash-max-listpack-entries", "duplicate parameter"),
        ("timeout 0 Timeout 0", "Timeout", "duplicate parameter"),
        ("maxmemory-policy allkeys-lru", "maxmemory-policy", "it could evict the records"),
    ] {
        client.must_err(&format!("CONFIG SET hash-max-listpack-entries 8 {wanted}"), &failed(parameter, reason));
    }
    client.must_err("CONFIG SET Nonsense 1", "ERR Unknown option or number of arguments for CONFIG SET - 'Nonsense'");
    client.must_err("CONFIG SET max* 1", "ERR Unknown option or number of arguments for CONFIG SET - 'max*'");
    client.must_err("CONFIG SET maxmemory 1 save", "ERR syntax error");
    must_be_everywhere(&shards, "hash-max-listpack-entries", "7");
    must_be_everywhere(&shards, "maxmemory", "0");
    must_be_everywhere(&shards, "maxmemory-policy", "noeviction");
}

#[test]
fn what_weft_decides_itself_changes_at_once_for_this_weft() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut weft = Weft::start(&shards);
    let (mut first, mut second) = (weft.client(), weft.client());
    second.must_bulk("PING x", "x");
    let values = [("maxclients", "2"), ("tcp-keepalive", "7"), ("loglevel", "warning"), ("requirepass", "secret")];
    first.must_ok(&values.iter().fold("CONFIG SET".to_owned(), |command, (name, value)| format!("{command} {name} {value}")));
    let other = Weft::start(&shards);
    for (name, value) in values {
        assert_eq!(told(&mut first, name).as_deref(), Some(value));
        assert_ne!(told(&mut other.client(), name).as_deref(), Some(value));
    }
    weft.client().must_receive("-ERR max number of clients reached\r\n");
    first.must_ok("CONFIG SET maxclients 100");

    let mut third = weft.client();
    third.must_err("PING", "NOAUTH");
    third.must_err("AUTH wrong", "WRONGPASS");
    third.must_ok("AUTH secret");
    third.must_err("ACL SETUSER default nopass", "ERR The password of the 'default' user is set by");
    // The file has not changed, so a reload changes nothing either.
    first.call("WEFT RELOAD");
    weft.client().must_err("PING", "NOAUTH");
    assert!(!weft.process().log().contains("the configuration was reloaded"), "that is less than a warning");
    first.must_ok(&["CONFIG", "SET", "loglevel", "notice", "requirepass", ""]);
    weft.client().must_bulk("PING x", "x");
    first.call("WEFT RELOAD");
    eventually(PATIENCE, "the level has changed", || weft.process().log().contains("the configuration was reloaded"));

    first.must_ok("CONFIG SET timeout 1");
    [first, second, third].iter_mut().for_each(Client::must_be_closed);
}

#[test]
fn what_one_shard_refuses_is_taken_back_on_the_others() {
    let shards = Shards::fixed(Flavor::main(), 3);
    for (server, entries) in shards.servers().iter().zip(["5", "6", "7"]) {
        server.client().must_ok(&["CONFIG", "SET", "list-max-listpack-size", entries]);
    }
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    shards.servers()[2].client().must_ok("ACL SETUSER default -config|set");
    client.must_err("CONFIG SET list-max-listpack-size 9 maxmemory 100mb", "NOPERM");
    for (server, entries) in shards.servers().iter().zip(["5", "6", "7"]) {
        assert_eq!(told(&mut server.client(), "list-max-listpack-size").as_deref(), Some(entries));
    }
    must_be_everywhere(&shards, "maxmemory", "0");
    shards.servers()[2].client().must_ok("ACL SETUSER default +config|set");
    client.must_ok("CONFIG SET list-max-listpack-size 9 maxmemory 100mb");
    must_be_everywhere(&shards, "list-max-listpack-size", "9");
    must_be_everywhere(&shards, "maxmemory", "104857600");
}

#[test]
fn nothing_is_set_while_a_shard_is_away() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    shards.server(1).process().kill();
    client.must_err("CONFIG SET maxmemory 100mb", "UNAVAILABLE the shard cannot be reached; nothing was applied");
    assert_eq!(told(&mut shards.servers()[0].client(), "maxmemory").as_deref(), Some("0"));
}

#[test]
fn whoever_allows_eviction_may_have_it() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.allow_eviction", true).start();
    weft.client().must_ok("CONFIG SET maxmemory-policy allkeys-lru");
    must_be_everywhere(&shards, "maxmemory-policy", "allkeys-lru");
}

#[test]
fn several_patterns_are_answered_together_and_each_parameter_once() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut resp3 = weft.client_resp3();
    let Reply::Map(pairs) = resp3.call("CONFIG GET maxmemory MAXMEMORY* bind *of key-load-delay") else { panic!("a map") };
    let mut names: Vec<String> = pairs.iter().filter_map(|(name, _)| name.text()).collect();
    for name in ["maxmemory", "maxmemory-samples", "maxmemory-clients", "bind", "slaveof", "replicaof", "key-load-delay"] {
        assert!(names.iter().any(|told| told == name), "{name} in {names:?}");
    }
    let count = names.len();
    names.sort();
    names.dedup();
    assert_eq!(names.len(), count);

    let mut client = weft.client();
    let all = client.call("CONFIG GET *");
    let parameters: Vec<String> = all.items().expect("an array").iter().filter_map(Reply::text).collect();
    assert!(!parameters.contains(&"key-load-delay".to_owned()) && parameters.contains(&"appendonly".to_owned()));
    for hidden in ["masterauth", "dir", "unixsocket", "logfile", "pidfile"] {
        assert!(!parameters.contains(&hidden.to_owned()), "{hidden}");
        assert_eq!(told(&mut client, hidden), None);
    }
    // The values that a server reports can be set again.
    let immutable = ["cluster-enabled", "databases", "replicaof", "slaveof"];
    for pair in parameters.as_chunks::<2>().0.iter().filter(|pair| !immutable.contains(&&pair[0][..])) {
        client.must_ok(&["CONFIG", "SET", &pair[0], &pair[1]]);
    }
    assert_eq!(client.call("CONFIG GET *"), all);
}

#[test]
fn a_setting_that_one_shard_has_lost_is_reported_as_lost() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let events = "notify-keyspace-events";
    for server in shards.servers() {
        client.must_ok("CONFIG SET notify-keyspace-events AKE maxmemory-samples 7");
        assert_eq!(told(&mut client, events).as_deref(), Some("AKE"));
        server.client().must_ok(&["CONFIG", "SET", events, "", "maxmemory-samples", "5"]);
        assert_eq!(told(&mut client, events).as_deref(), Some(""));
        assert_eq!(told(&mut client, "maxmemory-samples").as_deref(), Some("5"));
    }
    shards.servers()[0].client().must_ok("CONFIG SET notify-keyspace-events Egx");
    shards.servers()[2].client().must_ok("CONFIG SET notify-keyspace-events KExl");
    assert_eq!(told(&mut client, events).as_deref(), Some("xE"));
}

#[test]
fn a_setting_that_half_or_most_of_the_shards_have_lost_is_reported_as_lost() {
    for count in [2, 3] {
        let mut shards = Shards::fixed(Flavor::main(), count);
        let admin = Administered::with(Weft::setup(&shards));
        let mut client = admin.weft.client();
        client.must_ok("CONFIG SET maxmemory-samples 7");
        for shard in 1..count {
            shards.server(shard).process().kill();
            shards.server(shard).restart();
        }
        eventually(PATIENCE, "all shards serve", || client.call("DBSIZE") == Reply::Integer(0));
        eventually(PATIENCE, "the default is reported", || told(&mut client, "maxmemory-samples").as_deref() == Some("5"));

        // A server with a new replication ID, as for its first replica, has lost nothing.
        let kept = &shards.servers()[0];
        let _replica = Server::start(Flavor::main(), &["--replicaof", "127.0.0.1", &kept.address().port().to_string()]);
        let info = || kept.client().call("INFO replication").text().unwrap();
        eventually(PATIENCE, "the replica has connected", || info().contains("connected_slaves:1"));
        let replid = info().lines().find_map(|line| line.strip_prefix("master_replid:")).unwrap().to_owned();
        eventually(PATIENCE, "weft knows the new ID", || admin.answer("GET /metrics").1.contains(&replid));
        assert_eq!(told(&mut client, "maxmemory-samples").as_deref(), Some("5"));
        client.must_ok("CONFIG SET maxmemory-samples 7");
        assert_eq!(told(&mut client, "maxmemory-samples").as_deref(), Some("7"));
    }
}
