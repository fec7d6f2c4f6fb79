//! Pipes, RDB files, and what a terminal shows.

use std::fs;
use std::process::Command;

use bytes::BytesMut;
use weft_redis::dump::{Item, Snapshot};

use super::refusals::backup_of;
use super::*;
use crate::ops::reshard::{fill, must_be_filled};
use crate::support::{Server, binary};

/// Runs `script` in the folder of `operator`, with weft as `$0`. Returns whether it has succeeded, and what it has printed.
fn shell(operator: &Operator, script: &str) -> (bool, String) {
    let ended = Command::new("bash").args(["-o", "pipefail", "-c", script]).arg(binary()).current_dir(operator.path("")).output().unwrap();
    (ended.status.success(), String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned())
}

/// The path of a new snapshot of `server`.
fn saved(server: &Server) -> String {
    let mut client = server.client();
    client.must_ok("SAVE");
    format!("{}/dump.rdb", client.call("CONFIG GET dir").items().unwrap()[1].text().unwrap())
}

/// The items of a whole snapshot that arrives in pieces of this size.
fn items(bytes: &[u8], piece: usize) -> Option<Vec<Item>> {
    let (mut snapshot, mut input, mut items, mut pieces) = (Snapshot::default(), BytesMut::new(), Vec::new(), bytes.chunks(piece));
    loop {
        match snapshot.next(&mut input).ok()? {
            None => input.extend_from_slice(pieces.next()?),
            Some(Item::End) => return Some(items),
            Some(item) => items.push(item),
        }
    }
}

#[test]
fn a_backup_goes_through_a_pipe_and_only_a_whole_one_is_restored() {
    let (shards, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 2));
    fill(&mut shards.servers()[0].client());
    let (operator, restoring) = (Operator::of(&shards), Operator::of(&target));
    let restore = format!("\"$0\" restore --config {} --from", restoring.path("proxy.yaml"));
    for (script, succeeds, words) in [
        (format!("\"$0\" {BACKUP} - | tee piped | \"$0\" backup --verify - && test ! -e ./-"), true, "has a whole backup"),
        (format!("\"$0\" {BACKUP} - > /dev/full"), false, "cannot write to the standard output"),
        (format!("head -c -1 piped | {restore} -"), false, "is truncated"),
        (format!("{restore} <(yes)"), false, "has no backup"),
        (format!("(cat piped; echo begin again; tail -n +2 piped) | {restore} -"), true, "2000 keys restored, 0 expired, 0 left out"),
    ] {
        let (has_succeeded, printed) = shell(&operator, &script);
        assert!(has_succeeded == succeeds && printed.contains(words), "{script}: {printed}");
    }
    must_be_filled(&mut Weft::start(&target).client());
    assert!(fs::read(operator.path("piped")).unwrap().len() < fs::read(saved(&shards.servers()[0])).unwrap().len());
}

#[test]
fn progress_is_a_bar_on_a_terminal() {
    let backup = backup_of(Flavor::main(), fill);
    let (has_succeeded, printed) = shell(&backup, "TERM=xterm script -qec \"$0 backup --verify b --rate 4000\" /dev/null");
    assert!(has_succeeded && printed.contains("#] 100% ") && printed.lines().count() == 1, "{printed}");
}

#[test]
fn the_snapshot_of_each_server_is_restored() {
    for (flavor, policy) in [(Flavor::Redis7, "volatile-lru"), (Flavor::Redis8, "volatile-lfu"), (Flavor::Valkey, "noeviction")] {
        let (server, target) = (Server::start(flavor, &["--maxmemory-policy", policy]), Shards::fixed(flavor, 1));
        let mut client = server.client();
        values::fill(&mut client, flavor != Flavor::Redis7);
        Operator::of(&target).must_run(&format!("restore --from {}", saved(&server)));
        for question in ["DEBUG DIGEST", "FUNCTION DUMP", "PEXPIRETIME text", "XPENDING stream group"] {
            target.servers()[0].client().must_reply(question, client.call(question));
        }
    }
}

#[test]
fn a_snapshot_gives_the_servers_own_dumps_however_it_is_cut_and_no_damage_passes() {
    let shards = Shards::cluster(Flavor::Redis8, 1);
    let mut client = shards.servers()[0].client();
    let writes = "ARSET a 5 7 1.5 abc abcdefghijklmnop,ARINSERT b x,VADD v VALUES 2 1 1 a,HSETEX h EX 900 FIELDS 1 f v,XADD s 1 a 1,\
        XADD s IDMP p i * a 1,XGROUP CREATE s g 0,XREADGROUP GROUP g c STREAMS s >,XNACK s g FAIL IDS 1 1-0,SETRANGE 7 99 x";
    writes.split(',').for_each(|write| assert!(!matches!(client.call(write), Reply::Error(_)), "{write}"));
    let bytes = fs::read(saved(&shards.servers()[0])).unwrap();
    let whole = items(&bytes, bytes.len()).unwrap();
    assert_eq!(items(&bytes, 1).unwrap(), whole);
    let keys =
        Vec::from_iter(whole.iter().filter_map(|item| if let Item::Key { key, dump, .. } = item { Some((key, dump)) } else { None }));
    assert_eq!(keys.len(), 6);
    for (key, dump) in keys {
        client.send(&format!("DUMP {}", key.escape_ascii()));
        client.must_receive([format!("${}\r\n", dump.len()).as_bytes(), dump, b"\r\n"].concat());
    }
    for (at, flipped) in (9..bytes.len()).flat_map(|at| [1, 0x40, 0x81].map(|flipped| (at, flipped))) {
        let mut changed = bytes.clone();
        changed[at] ^= flipped;
        assert!(items(&bytes[..at], 64).is_none() && items(&changed, 64).is_none(), "{at}");
    }
    for claim in [&b"REDIS0011\x00\x01k\x81\x01\0\0\0\0\0\0\0"[..], b"REDIS0011\x02\x01k\x81\x01\0\0\0\0\0\0\0"] {
        assert!(Snapshot::default().next(&mut claim.into()).is_err());
    }
}

#[test]
fn several_snapshots_are_merged_and_their_keys_are_selected_and_counted() {
    let (server, target) = (Server::start(Flavor::Valkey, &[]), Shards::cluster(Flavor::Redis7, 3));
    let (mut client, operator) = (server.client(), Operator::of(&target));
    ["MSET a old other 1 __weft:u 1", "SELECT 3", "SET b 3"].into_iter().for_each(|command| client.must_ok(command));
    // As Redis 2.4 wrote them: a string, one that has expired, a sorted set and a zipmap.
    let old =
        b"REDIS0002\xfe\0\0\x01a\x03old\xfd\x09\0\0\0\0\x01e\x01v\x03\x01z\x02\x01m\x031.5\x01n\xfe\x09\x01h\x07\x01\x01f\x01\0v\xff\xff";
    fs::write(operator.path("old.rdb"), old).unwrap();
    fs::write(operator.path("old.aof"), [&old[..], b"*1\r\n$7\r\nFLUSHDB\r\n"].concat()).unwrap();
    operator.must_fail("restore --from old.rdb --from old.aof", "old.aof goes on behind its snapshot");
    let printed = operator.must_run(&format!("restore --from old.rdb {} --db 0 --match ? --match _*", saved(&server)));
    assert!(printed.contains("3 keys restored, 1 expired, 3 left out") && !printed.contains("warning"), "{printed}");
    let weft = Weft::start(&target);
    for (question, answer) in [("GET a", "old"), ("ZSCORE z n", "inf"), ("HGET h f", "v")] {
        weft.client().must_bulk(question, answer);
    }
    weft.client().must_int("DBSIZE", 3);
}

#[test]
fn snapshots_that_disagree_are_refused() {
    let target = Shards::fixed(Flavor::main(), 2);
    let operator = Operator::of(&target);
    let servers = [Server::start(Flavor::Redis7, &["--set-max-intset-entries", "0"]), Server::start(Flavor::Valkey, &[])];
    let restore = |options: &str| format!("restore --from {} {}{options}", saved(&servers[0]), saved(&servers[1]));
    for server in &servers {
        server.client().must_int("SADD same 3 1 2", 3);
    }
    for writes in [["SET k 1", "SET k 2"], ["SET k 1", "SET k 1 EX 9999"]] {
        for (server, write) in servers.iter().zip(writes) {
            server.client().must_ok(write);
        }
        for options in ["", " --live", " --dry-run"] {
            operator.must_fail(&restore(options), "different values or expiry times for `k` in database 0");
        }
    }
    for (number, server) in servers.iter().enumerate() {
        let library = format!("#!lua name=lib\nredis.register_function('f', function() return {number} end)");
        server.client().must_bulk(&["FUNCTION", "LOAD", &library], "lib");
    }
    operator.must_fail(&restore(" --match same"), "different code for the library `lib`");
    assert!(target.client_keys().is_empty());
    assert!(operator.must_run(&restore(" --match same --live")).contains("1 key restored"));
}

#[test]
fn the_base_of_an_append_only_file_is_rejected_under_any_name() {
    let target = Shards::fixed(Flavor::main(), 1);
    let operator = Operator::of(&target);
    for flavor in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey] {
        let server = Server::start(flavor, &["--appendonly", "yes"]);
        server.client().must_ok("SET k v");
        let snapshot = saved(&server);
        let base = snapshot.replace("dump.rdb", "appendonlydir/appendonly.aof.1.base.rdb");
        fs::copy(&base, operator.path("renamed.rdb")).unwrap();
        fs::copy(&snapshot, operator.path("adopted.aof.2.base.rdb")).unwrap();
        for from in [&base, "renamed.rdb", "adopted.aof.2.base.rdb", &format!("{snapshot} renamed.rdb")] {
            operator.must_fail(&format!("restore --from {from}"), "is the base of an append-only file");
        }
        operator.must_fail("backup --verify renamed.rdb", "is the base of an append-only file");
    }
    target.servers()[0].client().must_int("DBSIZE", 0);
}
