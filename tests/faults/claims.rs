//! What stands in the way of the scripts that take keys in many slots, with and without a gate in the slot.

use std::time::{SystemTime, UNIX_EPOCH};

use weft::txn::Script;

use super::*;

const TID: &str = "1-1-1-1";

/// The prefix of weft's names in the slot of the key `{a}`.
const PREFIX: &str = "__weft:{a}";

/// A record's text after the time, with no commands.
const TEXT: &[u8] = b"20000000000000000\x90";

fn now() -> String {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis().to_string()
}

/// Whether `script` takes the key `{a}` while weft's keys of these `names` exist.
fn takes(node: &mut Client, script: Script, is_exclusive: bool, names: &[&str]) -> bool {
    node.must_ok("FLUSHALL");
    for name in names {
        node.must_int(&if *name == "g" { format!("SADD {PREFIX}g other") } else { format!("HSET {PREFIX}{name} other 1") }, 1);
    }
    let now = now();
    let words = ["EVAL", script.text(), "0", TID, &now, "1000", "free", PREFIX, "1", if is_exclusive { "1" } else { "0" }, "{a}"];
    let words = Vec::from_iter(words.map(str::as_bytes).into_iter().chain((script != Script::Holds).then_some(TEXT)));
    let before = node.call("INFO persistence").text().map(changes);
    let is_taken = match node.call(&words[..]) {
        Reply::Array(answers) => answers.first().is_some_and(|first| *first != Reply::Integer(0)),
        other => panic!("{other:?}"),
    };
    assert_eq!(node.call("INFO persistence").text().map(changes) != before, is_taken, "{script:?} beside {names:?}");
    is_taken
}

/// The line of `info` that counts the server's writes.
fn changes(info: String) -> String {
    info.lines().find(|line| line.starts_with("rdb_changes_since_last_save:")).unwrap().to_owned()
}

#[test]
fn a_bundle_checks_the_right_to_more_keys_than_lua_passes_on_at_once() {
    let shards = Shards::start(Mode::Cluster, Flavor::Redis, 3);
    let mut node = shards.servers()[shards.shard_of("{a}")].client();
    node.must_ok("ACL SETUSER default resetkeys ~{a}k* ~__weft:*");
    for (last, is_taken) in [("{a}other", false), ("{a}k", true)] {
        let mut words = Vec::from(["EVAL", Script::Holds.text(), "0", TID, &now(), "1000", "ordered"].map(String::from));
        for share in 0..64 {
            // Any text may follow the tag, so these stand for different slots.
            words.extend([format!("{PREFIX}{share}"), "64".to_owned(), "64".to_owned()]);
            words.extend((0..64).map(|number| if share * number == 63 * 63 { last.to_owned() } else { format!("{{a}}k{number}") }));
        }
        assert_eq!(node.call(&words[..]), Reply::array(vec![1; if is_taken { 64 } else { 0 }]));
    }
}

#[test]
fn a_bundle_respects_locks_doors_and_records_and_nothing_else() {
    let (door, record) = (format!("x:{PREFIX}"), format!("t:{TID}"));
    for flavor in Flavor::ALL {
        let shards = Shards::start(Mode::Cluster, flavor, 3);
        let mut node = shards.servers()[shards.shard_of("{a}")].client();
        for script in [Script::Prepares, Script::Holds] {
            for (names, to_write, to_read) in [
                (&[][..], true, true),
                (&["g", "x:{a}b", "s:{a}c"], true, true),
                (&["g", "x:{a}"], false, false),
                (&["g", "s:{a}"], false, true),
                (&[&door], false, false),
                (&["g", &door], false, false),
                (&[&record], false, false),
                (&["g", &record], false, false),
            ] {
                let taken = [true, false].map(|is_exclusive| takes(&mut node, script, is_exclusive, names));
                assert_eq!(taken, [to_write, to_read], "{script:?} beside {names:?}");
            }
        }
    }
}
