//! The keys of an unhealthy shard count as empty.

use super::until_blocked;
use crate::support::{Flavor, Mode, Reply, Shards, Weft};

/// A write, and a blocking command that it serves. `@` is a healthy key, and `*` stands for both keys.
const FORMS: [(&str, &str); 7] = [
    ("RPUSH @ job", "BLPOP * 0"),
    ("RPUSH @ job", "BRPOP * 0"),
    ("RPUSH @ job", "BLMPOP 0 2 * LEFT"),
    ("ZADD @ 1 job", "BZPOPMIN * 0"),
    ("ZADD @ 1 job", "BZMPOP 0 2 * MAX"),
    ("XADD @ 1 job 1", "XREAD BLOCK 0 STREAMS * 0 0"),
    ("XADD @ 1 job 1", "XREADGROUP GROUP g me BLOCK 0 STREAMS * > >"),
];

/// Checks that each of [`FORMS`] gets from the key `well` what that key's server would give.
fn must_be_served(shards: &Shards, weft: &Weft, well: &str, ill: &str) {
    let mut direct = shards.servers()[0].client();
    let mut client = weft.client();
    for (write, command) in FORMS {
        let mut fill = || {
            direct.call(&format!("DEL {well}"));
            direct.call(&write.replace('@', well));
            direct.call(&format!("XGROUP CREATE {well} g 0"));
        };
        fill();
        let alone = command.replace("2 *", "1 *").replace("0 0", "0").replace("> >", ">").replace('*', well);
        let expected = shards.servers()[0].client().call(&alone);
        assert!(expected.items().is_some(), "{expected:?}");
        for keys in [format!("{ill} {well}"), format!("{well} {ill}")] {
            fill();
            assert_eq!(client.call(&command.replace('*', &keys)), expected, "{command} of {keys}");
        }
    }
    direct.must_int(&format!("DEL {well}"), 1);
}

#[test]
fn a_dead_shard_neither_hides_other_keys_nor_ends_the_wait() {
    for mode in Mode::ALL {
        let mut shards = Shards::start_with(mode, Flavor::Redis, 3, &["--cluster-require-full-coverage", "no"]);
        let weft = Weft::start(&shards);
        let [well, ill] = [0, 2].map(|shard| shards.key_on(shard, "k"));
        shards.server(2).process().kill();
        let mut client = weft.client();
        client.must_reply(&format!("XREAD BLOCK 10 STREAMS {ill} {well} $ $"), Reply::NilArray);
        must_be_served(&shards, &weft, &well, &ill);
        client.must_reply(&format!("BLPOP {ill} 0.01"), Reply::NilArray);
        client.must_int(&format!("RPUSH {well} job"), 1);
        client.must_reply(&format!("BLMOVE {well} {ill} LEFT LEFT 0.01"), Reply::NilArray);
        client.must_int(&format!("LLEN {well}"), 1);
    }
}

#[test]
fn the_keys_of_a_frozen_shard_count_again_when_it_is_back() {
    let mut shards = Shards::fixed(Flavor::Redis, 2);
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 60_000).start();
    let [well, ill] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    client.must_int(&format!("RPUSH {ill} kept"), 1);
    shards.server(1).process().pause();
    client.must_reply(&format!("BLPOP {well} {ill} 0.01"), Reply::NilArray);
    must_be_served(&shards, &weft, &well, &ill);
    client.send(&format!("BLPOP {ill} {well} 0"));
    let mut writer = weft.client();
    until_blocked(&mut writer, 1);
    writer.must_int(&format!("RPUSH {well} job"), 1);
    assert_eq!(client.receive(), Reply::array([well.as_str(), "job"]));
    client.send(&format!("BLPOP {ill} {well} 0"));
    until_blocked(&mut writer, 1);
    shards.server(1).process().resume();
    assert_eq!(client.receive(), Reply::array([ill.as_str(), "kept"]));
}

#[test]
fn a_shard_that_refuses_writes_hides_no_other_keys() {
    let shards = Shards::fixed(Flavor::Redis, 2);
    let weft = Weft::start(&shards);
    let [well, ill] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    client.must_int(&format!("RPUSH {well} job"), 1);
    shards.servers()[1].client().must_ok("CONFIG SET min-replicas-to-write 1");
    client.must_reply(&format!("BLPOP {ill} {well} 0"), Reply::array([well.as_str(), "job"]));
    client.must_err(&format!("BLPOP {ill} 0"), "NOREPLICAS");
}
