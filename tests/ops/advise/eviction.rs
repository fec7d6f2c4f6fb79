//! `weft advise` foretells what weft refuses in front of shards that evict.

use serde_json::Value;
use weft_advise::Source;

use super::rules::advice_at;
use super::sources::heard;
use super::{CART, for_users};
use crate::support::{Flavor, Reply, Server, Shards, Weft};

const CACHE: &[&str] = &["--maxmemory-policy", "allkeys-lru"];

fn foretells_refusals(report: &Value) -> bool {
    report["differences"][0]["refused"] == true
}

#[test]
fn it_names_exactly_the_requests_that_weft_refuses() {
    let server = Server::start(Flavor::main(), CACHE);
    let shards = Shards::fixed_with(Flavor::main(), 2, CACHE);
    let weft = Weft::start(&shards);
    for (commands, is_refused) in [
        ("MULTI; SET $ 1 EX 60; SADD % a; EXEC", true),
        ("MULTI; SET $ 1 EX 60; EXPIRE % 60; EXEC", false),
        ("MULTI; GET $; DEL %; EXEC", true),
        ("WATCH $; MULTI; SET % 1; EXEC", true),
        ("MSET $ 1 % 2", false),
        ("MSETNX $ 1 % 2", true),
        ("SUNION $ %", false),
        ("SET $ 1; RENAME $ %", true),
        ("RPUSH $ a; RPOPLPUSH $ %", true),
        ("RPUSH % a; BLPOP $ % 1", false),
        ("SET % 1; EVAL redis.call('GET',KEYS[1])redis.call('DEL',KEYS[2]) 2 $ %", false),
        ("EVAL redis.call('SET',KEYS[1],1)redis.call('SET',KEYS[2],1) 2 $ %", false),
        ("EVAL redis.call('GET',KEYS[1])redis.call('SET',KEYS[2],1) 2 $ %", true),
    ] {
        let [one, other] = [shards.key_on(0, "page"), shards.key_on(1, "tag")];
        let commands = format!("DEL {one} {other}; {}", commands.replace('$', &one).replace('%', &other));
        let mut client = weft.client();
        let replies = Vec::from_iter(commands.split("; ").map(|command| client.call(command)));
        assert_eq!(matches!(replies.last(), Some(Reply::Error(_))), is_refused, "{commands}: {replies:?}");
        let report = heard(server.address(), &mut server.client(), &commands);
        assert_eq!(foretells_refusals(&report), is_refused, "{commands}: {report}");
    }
}

#[test]
fn the_verdict_depends_on_the_policy() {
    let saves = for_users(&("GET page:$;".repeat(100) + "MULTI; SET page:$ 1; SADD tag:1% a; EXEC"));
    for (evicts_any_key, choice, warns) in [(Some(true), "one_server", true), (Some(false), "weft", false), (None, "weft", true)] {
        let verdict = advice_at(Source { evicts_any_key, ..Source::default() }, &saves)["verdict"].take();
        assert_eq!(verdict["choice"], choice, "{verdict}");
        assert_eq!(verdict["reason"].to_string().contains("67% of the writes"), warns, "{verdict}");
    }
}

#[test]
fn a_rule_prevents_the_refusals() {
    let report = advice_at(Source { evicts_any_key: Some(true), ..Source::default() }, &for_users(CART));
    assert_eq!(report["verdict"]["choice"], "weft");
    assert!(report["verdict"]["reason"].to_string().contains("without the cure weft would refuse"), "{report}");
    assert!(!foretells_refusals(&report), "{report}");
}
