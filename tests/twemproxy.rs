//! weft takes the place of twemproxy: it finds every key that Debian's `nutcracker` has put on the servers.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};

use crate::support::{Client, Flavor, PATIENCE, Process, Reply, Shards, Weft, binary, eventually_some, reserved_port};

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
    let (folder, (port, _), (stats, _)) = (tempfile::tempdir().unwrap(), &reserved_port(), &reserved_port());
    let servers = shards.servers().iter().zip([3, 1, 7]).zip(names);
    let servers: String = servers.map(|((server, weight), name)| format!("   - {}:{weight} {name}\n", server.address())).collect();
    let file = folder.path().join("nutcracker.yml");
    std::fs::write(&file, format!("pool:\n  listen: 127.0.0.1:{port}\n  redis: true\n{settings}  servers:\n{servers}")).unwrap();
    let mut command = Command::new("nutcracker");
    command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()));
    command.args(["-a", "127.0.0.1", "-s", &stats.to_string(), "-c"]).arg(&file);
    let _twemproxy = Process::start("twemproxy", command, folder.path().join("log"));
    let mut client = eventually_some(PATIENCE, "twemproxy listens", || Client::try_connect(SocketAddr::from(([127, 0, 0, 1], *port))).ok());
    keys().iter().for_each(|key| client.send(&[b"SET", &key[..], b"v"]));
    keys().iter().for_each(|_| assert_eq!(client.receive(), Reply::ok()));
    let imported = String::from_utf8(import(&file, &[]).stdout).unwrap();
    Weft::setup(shards).before(imported.split_once("topology:").expect(&imported).1).start()
}

fn must_find_all(client: &mut Client, what: &str) {
    keys().iter().for_each(|key| client.send(&[b"GET", &key[..]]));
    keys().iter().for_each(|key| assert_eq!(client.receive(), "v".into(), "{} with {what}", key.escape_ascii()));
}

#[test]
fn every_key_is_found_with_every_hash_and_distribution() {
    let shards = Shards::fixed(Flavor::Redis, 3);
    for (number, (distribution, hash)) in ["ketama", "modula"].into_iter().flat_map(|one| HASHES.map(|hash| (one, hash))).enumerate() {
        let tag = ["", "  hash_tag: \"{}\"\n", "  hash_tag: \"$$\"\n"][number % 3];
        let settings = format!("  distribution: {distribution}\n  hash: {hash}\n{tag}");
        let weft = take_over(&shards, &settings, [["server10", "server9", "z"], [""; 3]][number % 2]);
        must_find_all(&mut weft.client(), &settings);
    }
}

#[test]
fn a_script_finds_keys_whose_hash_tag_has_not_kept_them_together() {
    let shards = Shards::fixed(Flavor::Redis, 3);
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
        (pool("a", "  redis_db: 2\n"), "nutcracker.yml:4: a.redis_db"),
        (pool("a", "  distribution: random\n"), "nutcracker.yml:4: a.distribution"),
        (pool("a", "").replace("127.0.0.1:1:1", "/run/redis.sock:1"), "nutcracker.yml:4: a.servers[0]"),
        (pool("a", "  hash: sha1\n"), "nutcracker.yml:4: a.hash"),
        (pool("a", "").replace("127.0.0.1:1:1", "127.0.0.1:1:0"), "nutcracker.yml:4: a.servers[0]"),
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
    let shards = Shards::fixed(Flavor::Redis, 3);
    let weft = take_over(&shards, "", ["a", "b", "c"]);
    let (mut client, mut run) = (weft.client(), crate::reshard::begin(weft.folder(), "--to-slots --hold-ms 5000"));
    let size = client.call("DBSIZE");
    eventually_some(10 * PATIENCE, "the keys have moved", || {
        must_find_all(&mut client, "some in slots");
        client.must_reply("DBSIZE", size.clone());
        run.exit_status()
    });
    run.must_succeed(PATIENCE);
    let map = crate::reshard::layout_at(&shards.servers()[0]).unwrap().map(&[]);
    let mut servers: Vec<Client> = shards.servers().iter().map(|server| server.client()).collect();
    keys().iter().for_each(|key| servers[map.owner(weft::slot::Slot::of(key)).unwrap().index()].must_bulk(&[b"GET", &key[..]], "v"));
    client.must_reply("DBSIZE", size);
}

#[test]
fn a_file_with_another_hash_than_twemproxys_is_refused() {
    let shards = Shards::fixed(Flavor::Redis, 3);
    let mut weft = take_over(&shards, "  hash: md5\n", ["a", "b", "c"]);
    weft.process().kill();
    crate::reshard::must_reshard(&weft, "--forget");
    let file = std::fs::read_to_string(weft.folder().join("proxy.yaml")).unwrap();
    let topology = file.split_once("topology:").unwrap().1.split_once("workers:").unwrap().0;
    let mut wrong = Weft::setup(&shards).before(&topology.replace("md5", "murmur")).begin();
    assert!(wrong.process().must_exit().code() == Some(64) && wrong.process().log().contains("sampled keys"));
}

#[test]
fn a_reshard_to_slots_leaves_the_keys_that_twemproxy_would_not_find() {
    let shards = Shards::fixed(Flavor::Redis, 3);
    let weft = take_over(&shards, "", ["a", "b", "c"]);
    let map = crate::reshard::layout_at(&shards.servers()[0]).unwrap().map(&[]);
    let is_stray = |key: &String| map.locate(key.as_bytes()).unwrap().1.index() != 0;
    let strays: Vec<String> = (0..50).map(|number| format!("{number}-stray")).filter(is_stray).collect();
    let mut first = shards.servers()[0].client();
    strays.iter().for_each(|key| first.must_ok(&format!("SET {key} v")));
    crate::reshard::must_reshard(&weft, "--to-slots --hold-ms 5000");
    first.must_int(&format!("EXISTS {}", strays.join(" ")), strays.len() as i64);
    must_find_all(&mut weft.client(), "slots");
}
