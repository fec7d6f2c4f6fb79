//! weft takes the place of twemproxy: it finds every key that Debian's `nutcracker` has put on the servers.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};

use crate::support::{
    Client, Flavor, Mode, PATIENCE, Process, Reply, Setup, Shards, Weft, binary, eventually, eventually_some, reserved_port,
};

const HASHES: [&str; 12] =
    ["one_at_a_time", "md5", "crc16", "crc32", "crc32a", "fnv1_64", "fnv1a_64", "fnv1_32", "fnv1a_32", "hsieh", "murmur", "jenkins"];

/// Keys of all short lengths, with tags and with bytes above 127.
fn keys() -> Vec<Vec<u8>> {
    let (mut random, bytes) = (fastrand::Rng::with_seed(24), b"abcdefghijklmnop0123456789:{}$\x80\xc3\xff");
    (0..300).map(|number| (0..number % 40).map(|_| bytes[random.usize(..bytes.len())]).collect()).collect()
}

fn import(file: &Path, more: &[&str]) -> Output {
    Command::new(binary()).args(["check", "--import"]).arg(file).args(more).output().unwrap()
}

/// Writes [`keys`] through a twemproxy with `settings`, and starts the weft that its file describes.
fn take_over(shards: &Shards, settings: &str, names: [&str; 3]) -> Weft {
    shards.servers().iter().for_each(|server| server.client().must_ok("FLUSHALL"));
    let servers = shards.servers().iter().zip([3, 1, 7]).zip(names);
    let servers: String = servers.map(|((server, weight), name)| format!("   - {}:{weight} {name}\n", server.address())).collect();
    imported(shards, &[format!("{settings}  servers:\n{servers}")]).remove(0).start()
}

/// Writes [`keys`] through each of the `pools` of one twemproxy, and imports each.
fn imported(shards: &Shards, pools: &[String]) -> Vec<Setup> {
    let (folder, (stats, _)) = (tempfile::tempdir().unwrap(), &reserved_port());
    let (file, ports) = (folder.path().join("nutcracker.yml"), Vec::from_iter(pools.iter().map(|_| reserved_port())));
    let texts = pools.iter().zip(&ports).map(|(pool, (port, _))| format!("p{port}:\n  listen: 127.0.0.1:{port}\n  redis: true\n{pool}"));
    std::fs::write(&file, String::from_iter(texts)).unwrap();
    let mut command = Command::new("nutcracker");
    command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()));
    command.args(["-a", "127.0.0.1", "-s", &stats.to_string(), "-c"]).arg(&file);
    let _twemproxy = Process::start("twemproxy", command, folder.path().join("log"));
    let setup = |(port, _): &(u16, _)| {
        let mut client =
            eventually_some(PATIENCE, "twemproxy listens", || Client::try_connect(SocketAddr::from(([127, 0, 0, 1], *port))).ok());
        keys().iter().for_each(|key| client.send(&[b"SET", &key[..], b"v"]));
        keys().iter().for_each(|_| assert_eq!(client.receive(), Reply::ok()));
        let imported = String::from_utf8(import(&file, &["--pool", &format!("p{port}")]).stdout).unwrap();
        Weft::setup(shards).before(imported.split_once("topology:").expect(&imported).1)
    };
    ports.iter().map(setup).collect()
}

fn must_find_all(client: &mut Client, what: &str) {
    keys().iter().for_each(|key| client.send(&[b"GET", &key[..]]));
    keys().iter().for_each(|key| assert_eq!(client.receive(), "v".into(), "{} with {what}", key.escape_ascii()));
}

#[test]
fn every_key_is_found_with_every_hash_and_distribution() {
    let shards = Shards::fixed(Flavor::main(), 3);
    for (number, (distribution, hash)) in ["ketama", "modula"].into_iter().flat_map(|one| HASHES.map(|hash| (one, hash))).enumerate() {
        let tag = ["", "  hash_tag: \"{}\"\n", "  hash_tag: \"$$\"\n"][number % 3];
        let settings = format!("  distribution: {distribution}\n  hash: {hash}\n{tag}");
        let weft = take_over(&shards, &settings, [["server10", "server9", "z"], [""; 3]][number % 2]);
        must_find_all(&mut weft.client(), &settings);
    }
}

#[test]
fn the_file_says_how_bytes_above_127_are_hashed() {
    must_keep_hash_char("unsigned", "signed");
    must_keep_hash_char("signed", "unsigned");
}

/// Checks that a weft with the `wrong` setting is refused at shards whose keys were placed with the `right` one.
fn must_keep_hash_char(right: &str, wrong: &str) {
    let shards = Shards::fixed(Flavor::main(), 2);
    let servers =
        shards.servers().iter().zip(["a", "b"]).map(|(server, name)| format!("{{name: {name}, address: '{}'}}", server.address()));
    let servers = Vec::from_iter(servers).join(", ");
    let setup = |char: &str| {
        Weft::setup(&shards).before(&format!(" {{static: {{distribution: ketama, hash_char: {char}, shards: [{servers}]}}}}\n"))
    };
    let weft = setup(right).start();
    let mut client = weft.client();
    keys().iter().for_each(|key| client.must_ok(&[b"SET", &key[..], b"v"]));
    eventually(PATIENCE, "the layout is stored", || shards.servers().iter().all(|server| crate::ops::reshard::layout_at(server).is_some()));
    let mut other = setup(wrong).begin();
    assert!(other.process().must_exit().code() == Some(64) && other.process().log().contains(&format!("hash_char: {right}")));

    // Version 0.7.0 stores the layout without it.
    for mut server in shards.servers().iter().map(|server| server.client()) {
        let stored = server.call("GET __weft:m").text().unwrap();
        server.must_ok(&["SET", "__weft:m", &stored.replace(&format!("\"hash_char\":\"{right}\","), "")]);
    }
    must_find_all(&mut setup(right).start().client(), right);
}

#[test]
fn a_script_finds_keys_whose_hash_tag_has_not_kept_them_together() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = take_over(&shards, "  hash: md5\n", ["a", "b", "c"]);
    let mut client = weft.client();
    (1..=20).for_each(|number| client.must_ok(&format!("SET {{t}}{number} {number}")));
    let sum = "local sum = 0 for i = 1, 20 do sum = sum + redis.call('INCR', KEYS[1] .. i) end return sum";
    client.must_int(&["EVAL", sum, "1", "{t}"], 230);
    client.must_bulk("GET {t}20", "21");
}

#[test]
fn what_cannot_be_imported_is_named_with_its_line() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("nutcracker.yml");
    let pool = |name: &str, more: &str| format!("{name}:\n  listen: 0.0.0.0:22121\n  redis: true\n{more}  servers: [127.0.0.1:1:1]\n");
    for (text, told) in [
        (
            "a:\n  listen: 127.0.0.1:1\n  redis: true\n  redis_db: 2\n  servers: [/s:1, 'h:1:1']\n".to_owned(),
            "nutcracker.yml:4: a.redis_db",
        ),
        (pool("a", "  redis_db: 20000\n"), "nutcracker.yml:4: a.redis_db"),
        (pool("a", "  distribution: random\n"), "nutcracker.yml:4: a.distribution"),
        (pool("a", "").replace("127.0.0.1:1:1", "/run/redis.sock"), "nutcracker.yml:4: a.servers[0]"),
        (pool("a", "  hash: sha1\n"), "nutcracker.yml:4: a.hash"),
        (pool("a", "").replace("127.0.0.1:1:1", "127.0.0.1:1:0"), "nutcracker.yml:4: a.servers[0]"),
        (pool("a", "\thash: md5\n"), "nutcracker.yml:4: not a configuration of twemproxy: a tab"),
        (pool("a", "  timeout: 1s\n"), "nutcracker.yml:4: a.timeout: not a configuration of twemproxy: not a whole number"),
        ("[".to_owned(), "not a configuration of twemproxy"),
        (pool("a", "") + &pool("b", "  redis_auth: 123\n"), "are [a, b]; choose one with --pool"),
    ] {
        std::fs::write(&file, text).unwrap();
        let output = import(&file, &[]);
        assert!(output.status.code() == Some(64) && String::from_utf8_lossy(&output.stderr).contains(told), "{output:?}");
    }
    let [open, protected] = ["a", "b"].map(|name| String::from_utf8(import(&file, &["--pool", name]).stdout).unwrap());
    assert!(open.contains("\nlisten: 127.0.0.1:22121\n"), "{open}");
    assert!(protected.starts_with("listen: \"0.0.0.0:22121\"\npassword: \"123\"\n"), "{protected}");
}

#[test]
fn addresses_of_ipv6_are_imported_and_what_is_dropped_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("nutcracker.yml");
    std::fs::write(&file, "a: {listen: /run/a.sock 0660, redis: true, timeout: 400, preconnect: true, servers: ['::1:7001:1']}").unwrap();
    let imported = String::from_utf8(import(&file, &[]).stdout).unwrap();
    for part in [r#"address: "[::1]:7001", server_name: "::1:7001""#, "of: preconnect.", "# `timeout: 400`", "0117 gives 0660"] {
        assert!(imported.contains(part), "{part} in {imported}");
    }
}

#[test]
fn a_reshard_leads_to_slots() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = take_over(&shards, "", ["a", "b", "c"]);
    let (mut client, mut run) = (weft.client(), crate::ops::reshard::begin(weft.folder(), "--to-slots --hold-ms 5000"));
    let size = client.call("DBSIZE");
    eventually_some(10 * PATIENCE, "the keys have moved", || {
        must_find_all(&mut client, "some in slots");
        client.must_reply("DBSIZE", size.clone());
        run.exit_status()
    });
    run.must_succeed(PATIENCE);
    let map = crate::ops::reshard::layout_at(&shards.servers()[0]).unwrap().map(&[]);
    let mut servers: Vec<Client> = shards.servers().iter().map(|server| server.client()).collect();
    keys().iter().for_each(|key| servers[map.owner(weft_redis::slot::Slot::of(key)).unwrap().index()].must_bulk(&[b"GET", &key[..]], "v"));
    client.must_reply("DBSIZE", size);
}

#[test]
fn a_file_with_another_hash_than_twemproxys_is_refused() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let mut weft = take_over(&shards, "  hash: md5\n", ["a", "b", "c"]);
    weft.process().kill();
    crate::ops::reshard::must_reshard(&weft, "--forget");
    let file = std::fs::read_to_string(weft.folder().join("proxy.yaml")).unwrap();
    let topology = file.split_once("topology:").unwrap().1.split_once("workers:").unwrap().0;
    let mut wrong = Weft::setup(&shards).before(&topology.replace("md5", "murmur")).begin();
    assert!(wrong.process().must_exit().code() == Some(64) && wrong.process().log().contains("sampled keys"));
}

#[test]
fn a_reshard_to_slots_stops_at_the_keys_that_twemproxy_would_not_find() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = take_over(&shards, "", ["a", "b", "c"]);
    let map = crate::ops::reshard::layout_at(&shards.servers()[0]).unwrap().map(&[]);
    let is_stray = |key: &String| map.locate(key.as_bytes()).unwrap().1.index() != 0;
    let strays: Vec<String> = (0..50).map(|number| format!("{number}-stray")).filter(is_stray).collect();
    let mut first = shards.servers()[0].client();
    strays.iter().for_each(|key| first.must_ok(&format!("SET {key} v")));
    let mut run = crate::ops::reshard::begin(weft.folder(), "--to-slots --hold-ms 5000");
    assert!(!run.must_exit().success() && run.log().contains("has stray keys"), "{}", run.log());
    first.must_int(&format!("EXISTS {}", strays.join(" ")), strays.len() as i64);
    crate::ops::reshard::must_reshard(&weft, "--resume --delete-strays");
    weft.client().must_int(&format!("EXISTS {}", strays.join(" ")), 0);
    must_find_all(&mut weft.client(), "slots");
}

/// A pool with `settings`, and with the servers at these positions with these weights.
fn pool(shards: &Shards, settings: &str, servers: &[(usize, u32)]) -> String {
    let servers = servers.iter().map(|(at, weight)| format!("   - {}:{weight}\n", shards.servers()[*at].address()));
    format!("{settings}  servers:\n{}", String::from_iter(servers))
}

/// An MSET of `value` over all shards, an MGET of its keys, and the reply to that.
fn spread(value: &str) -> (String, String, Reply) {
    let words = |value: &str| String::from_iter((0..50).map(|number| format!(" {number}-spread-key{value}")));
    (format!("MSET{}", words(&format!(" {value}"))), format!("MGET{}", words("")), Reply::array([value; 50]))
}

fn must_serve(weft: &Weft, what: &str) {
    let (mut client, (write, read, values)) = (weft.client(), spread(what));
    must_find_all(&mut client, what);
    client.must_ok(&write);
    client.must_reply(&read, values);
}

#[test]
fn large_weights_place_keys_as_in_twemproxy() {
    for distribution in ["ketama", "modula"] {
        let shards = Shards::fixed(Flavor::main(), 3);
        let pool = pool(&shards, &format!("  distribution: {distribution}\n"), &[(0, 100_000), (1, 70_001), (2, 3)]);
        must_serve(&imported(&shards, &[pool]).remove(0).start(), distribution);
    }
}

#[test]
fn clients_begin_in_the_database_of_their_pool() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--databases", "32"]);
    let pools = [2, 20].map(|db| pool(&shards, &format!("  redis_db: {db}\n"), &[(0, 1), (1, 1)]));
    for setup in imported(&shards, &pools) {
        let weft = setup.start();
        must_serve(&weft, "redis_db");
        let mut client = weft.client();
        client.must_ok("SELECT 0");
        client.must_int("DBSIZE", 0);
        client.call("RESET");
        must_find_all(&mut client, "RESET");
        client.must_ok("FLUSHDB");
    }
    assert!(!crate::ops::reshard::layout_at(&shards.servers()[0]).unwrap().is_shared());
}

#[test]
fn servers_at_unix_sockets_are_served_restarted_and_resharded() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| folder.path().join(name).display().to_string());
    let mut shards = Shards::mixed(Mode::Static, &[(Flavor::main(), &["--unixsocket", &a]), (Flavor::main(), &["--unixsocket", &b])]);
    let weft = imported(&shards, &[format!("  redis_db: 2\n  servers:\n   - {a}:1\n   - {b}:2 named\n")]).remove(0).start();
    must_serve(&weft, "sockets");
    crate::ops::reshard::must_reshard(&weft, "--to-slots --hold-ms 5000");
    assert!(shards.servers()[0].client().call("GET __weft:m").text().unwrap().contains(&format!("\"address\":\"{a}:1\"")));
    shards.servers()[0].save();
    shards.server(0).restart();
    let (_, read, values) = spread("sockets");
    eventually(PATIENCE, "weft uses the restarted server", || weft.client().call(&read) == values);
    must_find_all(&mut weft.client(), "slots");
}

#[test]
fn pools_that_share_servers_serve_side_by_side() {
    let shards = Shards::fixed(Flavor::main(), 4);
    let settings = ["", "  hash: md5\n  distribution: modula\n", "  redis_db: 1\n"];
    let pools = [0, 1, 2].map(|at| pool(&shards, settings[at], &[(at + 1, 2), (at, 1)]));
    let wefts = Vec::from_iter(imported(&shards, &pools).into_iter().map(Setup::start));
    wefts.iter().zip(["one", "two", "three"]).for_each(|(weft, name)| must_serve(weft, name));
    for command in ["FLUSHDB", "FLUSHALL", "KEYS *", "SCAN 0", "DBSIZE", "RANDOMKEY", "EVAL return(redis.call('KEYS','*')) 0"] {
        let reply = wefts[0].client().call(command);
        assert!(matches!(&reply, Reply::Error(text) if text.contains("other pools share")), "{command}: {reply:?}");
    }
    must_find_all(&mut wefts[1].client(), "a neighbour's flush");
    let mut reshard = crate::ops::reshard::begin(wefts[0].folder(), "--to-slots");
    assert!(!reshard.must_exit().success() && reshard.log().contains("several pools share"));
    let mut alone = imported(&shards, &pools[..1]).remove(0).begin();
    assert!(alone.process().must_exit().code() == Some(64) && alone.process().log().contains("`shared: true`"));
}

#[test]
fn scripts_neither_flush_nor_list_a_single_shared_server() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let server = &shards.servers()[0];
    let topology = format!(" {{static: {{distribution: ketama, shared: true, shards: [{{name: a, address: '{}'}}]}}}}\n", server.address());
    let wefts = [(); 2].map(|()| Weft::setup(&shards).before(&topology).start());
    let [mut loader, mut client] = wefts.each_ref().map(Weft::client);
    server.client().must_ok("SET neighbour 1");
    let script = "return redis.call(unpack(ARGV))";
    let digest = loader.call(&["SCRIPT", "LOAD", script]).text().unwrap();
    let library = "#!lua name=pool\nredis.register_function('run', function(_, args) return redis.call(unpack(args)) end)";
    loader.must_bulk(&["FUNCTION", "LOAD", library], "pool");
    for call in [format!("EVALSHA {digest} 0"), "EVAL return(redis.call(unpack(ARGV))) 1 k".to_owned(), "FCALL run 0".to_owned()] {
        for command in ["FLUSHDB", "flushall", "SWAPDB 0 1", "KEYS *", "SCAN 0", "DBSIZE", "RANDOMKEY"] {
            let reply = client.call(&format!("{call} {command}"));
            assert!(matches!(&reply, Reply::Error(text) if text.contains("other pools share")), "{call} {command}: {reply:?}");
        }
        client.must_ok(&format!("{call} SET undeclared 1"));
    }
    client.must_err("EVAL return(redis.call('FLUSHDB')) 0", "ERR");
    server.client().must_int("EXISTS neighbour", 1);
}

#[test]
fn a_pool_finishes_the_transaction_of_another_one() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let setups = imported(&shards, &[0, 1].map(|at| pool(&shards, "  hash: md5\n", &[(at, 1), (at + 1, 1)])));
    let (mut dying, (write, read, values)) = (setups[0].clone().env("WEFT_FAILPOINT", "before-commit").start(), spread("new"));
    let mut client = dying.client();
    client.send(&write);
    dying.process().must_exit();
    let is_locked = || shards.internal_keys().iter().any(|(_, key)| key.ends_with("-spread-key"));
    assert!(is_locked());
    let _other = setups[1].clone().set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 1000).start();
    eventually(PATIENCE, "the other pool frees the keys", || !is_locked());
    setups[0].clone().start().client().must_reply(&read, values);
}

#[test]
fn a_pool_keeps_its_placement_when_another_one_stores_a_newer_layout() {
    let mut shards = Shards::fixed(Flavor::main(), 3);
    let setups = imported(&shards, &[0, 1].map(|at| pool(&shards, "", &[(at, 1), (at + 1, 1)])));
    let weft = setups[0].clone().start();
    eventually(PATIENCE, "the layout is stored", || shards.servers().iter().all(|server| crate::ops::reshard::layout_at(server).is_some()));
    shards.server(0).process().kill();
    let lost = shards.servers()[0].address().to_string();
    let output = Command::new(binary()).current_dir(weft.folder()).args(["declare-lost", "--apply", &lost]).output().unwrap();
    assert!(crate::ops::reshard::layout_at(&shards.servers()[1]).unwrap().epoch > 1, "{output:?}");
    must_serve(&setups[1].clone().start(), "lost");
}
