//! The rules that `weft advise` finds, and those that it must not give.

use std::process::Command;

use serde_json::{Value, json};
use weft_advise::{Log, Source, SourceKind};
use weft_routing::slot_map::Mode;

use super::{CART, advice, analysed, for_users, log};

fn rules(report: &Value) -> Vec<&str> {
    let entries = report["cures"].as_array().unwrap().iter().flat_map(|cure| cure["affinity"].as_array().unwrap());
    entries.map(|entry| entry.as_str().unwrap()).collect()
}

pub(super) fn advice_at(source: Source, commands: &str) -> Value {
    let mut heard = Log::of(source);
    heard.read(log(commands).as_bytes()).unwrap();
    json!(heard.report(Mode::Static, Some(3)).unwrap())
}

/// A server with 500 keys named like `pattern`, with a number in place of `$`.
fn storing(pattern: &str) -> Source {
    let keyspace = (1000..1500).map(|number| pattern.replace('$', &number.to_string()).into_bytes().into()).collect();
    Source { kind: SourceKind::Server, keyspace, ..Source::default() }
}

/// The life of a job in a queue like Bull's, whose keys begin with `Q`.
const JOB: &str = "EVALSHA a 3 Q:wait Q:paused Q:id; @lua INCR Q:id; @lua HSET Q:$ a 1; @lua LPUSH Q:wait $; BRPOPLPUSH Q:wait Q:active 5;
                   EVALSHA b 2 Q:$ Q:$:lock; @lua SET Q:$:lock 1; HGETALL Q:$;
                   EVALSHA c 4 Q:active Q:completed Q:$ Q:wait; @lua DEL Q:$:lock; @lua LREM Q:active 1 $; @lua ZADD Q:completed 1 $";

#[test]
fn a_rule_spells_out_what_its_keys_share() {
    for (keys, expected) in [
        ("$:cart:%:items $:cart:%:total", &["{id}:cart:*"][..]),
        ("$:items $:total", &["{id}:items", "{id}:total"]),
        ("$_orders $_order_1%", &["{id}_order_*", "{id}_orders"]),
        ("shop:$:cart:items shop:$:cart:total", &["shop:{id}:cart:*"]),
        ("site:12:cart:1$:items site:12:cart:1$:total", &["site:12:cart:{id}:*"]),
        ("$:1% $:2%", &[]),
    ] {
        assert_eq!(rules(&advice(&for_users(&format!("RENAME {keys}")))), expected, "{keys}");
    }
}

#[test]
fn a_rule_leaves_out_a_kind_of_keys_that_was_seen_once() {
    let report = advice(&(for_users(CART) + "GET cart:archive:7"));
    assert_eq!(rules(&report), ["cart:{id}:items", "cart:{id}:total"]);
    assert_eq!(report["verdict"]["cured"]["crossing"], 0.0);
    assert_eq!(rules(&advice(&(for_users(CART) + "GET cart:archive:may"))), rules(&report));

    let counters = for_users("MULTI; INCR user:count; SADD user:names $; EXEC");
    assert_eq!(rules(&advice(&counters)), ["user:*"]);
    assert_eq!(rules(&advice(&(counters + "GET user:7"))), ["{id}:count", "{id}:names"]);
}

#[test]
fn a_rule_leaves_out_stored_keys_that_no_request_used() {
    assert_eq!(rules(&advice_at(storing("cart:$:items"), &for_users(CART))), ["cart:{id}:*"]);
    assert_eq!(rules(&advice_at(storing("cart:archive:$"), &for_users(CART))), ["cart:{id}:items", "cart:{id}:total"]);

    let transfers = for_users("MULTI; DECR bank:$:account:1%; INCR bank:$:account:2%; EXEC");
    assert_eq!(rules(&advice(&transfers)), ["bank:{id}:account:*"]);
    assert_eq!(advice_at(storing("bank:7:account:$"), &transfers)["cures"], json!([]));
}

#[test]
fn tags_replace_a_rule_that_cannot_be_narrowed() {
    let report = advice(&(for_users("RENAME doc:$:1% doc:$:2%") + "GET doc:archive:7"));
    assert_eq!(report["rejected"][0]["affinity"], json!(["doc:{id}:*"]));
    assert_eq!(report["cures"][0]["hash_tags"], json!(["doc:{id}"]));
}

/// A rule's capture ends at the first colon, so a rule would put all such clients into one group.
#[test]
fn an_address_with_colons_is_one_id_and_gets_a_tag() {
    let limiter = |address: &str| for_users(&format!("MULTI; INCR limit:{address}:count; SET limit:{address}:time 1; EXEC"));
    let forms = ["2001:db8:$::%", "2a02:8:$:a:b:c:d:%", "2001:db8:$::", "[fd00::$]", "fe80::$", "::ffff:a00:$"];
    let macs = String::from_iter(
        (0..250).map(|last| format!("RENAME limit:0a:1b:2c:3d:4e:{last:02x}:count limit:0a:1b:2c:3d:4e:{last:02x}:time;")),
    );
    for commands in forms.map(limiter).into_iter().chain([macs]) {
        for others in [String::new(), limiter("10.0.$.1") + &limiter("10.0.$.2")] {
            let report = advice(&(others + &commands));
            assert_eq!(report["shapes"][0]["keys"], json!(["limit:{id}:count", "limit:{id}:time"]), "{commands:.60}");
            assert!(report["cures"].to_string().contains(r#""hash_tags":["limit:{id}"]"#), "{commands:.60}: {report}");
            assert_eq!(report["verdict"]["cured"]["crossing"], 0.0, "{commands:.60}");
        }
    }
    assert_eq!(advice(&for_users("GET feed::$"))["shapes"][0]["keys"], json!(["feed::{id}"]));
}

#[test]
fn an_address_at_the_end_of_a_key_is_one_id() {
    let report = advice(&String::from_iter((0..250).map(|last| format!("RENAME limit:10.0.0.{last} limit:10.0.0.{last}:old;"))));
    assert_eq!(rules(&report), ["limit:{id}:*"]);
    assert_eq!(report["verdict"]["cured"]["crossing"], 0.0);
}

#[test]
fn a_queue_is_found_behind_the_prefix_of_its_application() {
    let pop = "EVALSHA a 3 Q Q:reserved Q:notify; @lua LPOP Q; ZREM Q:reserved $; EVALSHA b 2 Q:delayed Q:reserved; @lua ZCARD Q:delayed";
    for (commands, queue, cache) in [
        (pop, "shop_database_queues:default", "shop_database_cache"),
        (pop, "my-shop-database-queues:default", "my-shop-database-cache"),
        (JOB, "shop:mail", "shop:cache"),
        (JOB, "shop:prod:bull:send-mail", "shop:prod:cache"),
    ] {
        let commands = for_users(&format!("{}; {}", commands.replace('Q', queue), format!("GET {cache}:$;").repeat(8)));
        let report = advice(&commands);
        assert_eq!(rules(&report), [format!("{queue}:*")]);
        assert_eq!(report["verdict"]["cured"]["crossing"], 0.0, "{queue}");
        let for_cluster = json!(analysed(log(&commands).as_bytes(), Mode::Cluster).unwrap());
        assert_eq!(for_cluster["cures"][0]["hash_tags"], json!([format!("{{{queue}}}")]));
    }
}

#[test]
fn several_queues_get_one_rule_unless_it_fits_the_cache() {
    let jobs = String::from_iter(["shop:mail", "shop:video", "shop:reports"].map(|queue| for_users(&JOB.replace('Q', queue))));
    assert_eq!(rules(&advice(&jobs)), ["shop:{id}:*"]);
    assert_eq!(rules(&advice(&(jobs + &for_users("GET shop:cache:$")))), ["shop:mail:*", "shop:reports:*", "shop:video:*"]);
}

#[test]
fn a_table_with_an_index_is_not_taken_for_a_queue() {
    let insert = "EVALSHA a 2 order:next order:all; @lua INCR order:next; @lua HSET order:$ a 1; @lua SADD order:all $";
    assert_eq!(advice(&for_users(&format!("{insert}; HGETALL order:1$; HGETALL order:2$")))["cures"], json!([]));
    assert_eq!(advice_at(storing("order:$"), &for_users(insert))["cures"], json!([]));
}

#[test]
fn a_few_named_accounts_are_not_grouped() {
    let name = |number: usize| ["ada", "bob", "eve", "kim", "lee", "max", "sam", "tom", "uma", "zoe"][number % 10];
    let transfers = String::from_iter((0..100).map(|turn| format!("SMOVE account:{} account:{} a;", name(turn), name(turn / 10))));
    let report = advice(&(transfers + &for_users("GET page:$; GET page:%")));
    assert_eq!(report["cures"], json!([]));
    assert_eq!(report["rejected"][0]["affinity"], json!(["account:*"]));
}

#[test]
fn metrics_with_their_indexes_are_grouped_unless_they_are_most_of_the_work() {
    for count in [3, 12, 90] {
        let traffic = |reads: usize| {
            let mut commands = String::new();
            for turn in 0..900 {
                let number = (turn % count) as u8;
                let kind = ["counter", "gauge", "histogram"][turn % 3];
                let name = format!("{}{}s", char::from(b'g' + number % 19), char::from(b'g' + number / 19));
                commands += &format!("MULTI; INCR METRICS_:{kind}:{name}; SADD METRICS_{kind}_NAMES a; EXEC;");
                commands += &format!("GET page:{turn};").repeat(reads);
            }
            advice(&commands)
        };
        let report = traffic(10);
        assert_eq!(rules(&report), ["METRICS_*"], "{count}: {report}");
        assert_eq!(report["verdict"]["cured"]["crossing"], 0.0);
        assert_eq!(traffic(0)["rejected"][0]["affinity"], json!(["METRICS_*"]), "{count}");
    }
}

#[test]
fn a_preset_that_saves_time_is_advised() {
    let send = "EVAL a 2 asgi.$! asgi.%!; @lua ZADD asgi.$! 1 a; @lua ZADD asgi.%! 1 a";
    let receive = "EVAL b 0; @lua ZCARD asgi.$!inflight; ZPOPMIN asgi.$!;".repeat(3);
    let report = advice(&for_users(&format!("{send}; {receive}")));
    assert_eq!(rules(&report), ["channels_redis"]);
    assert_eq!(report["rejected"], json!([]));
}

#[test]
fn keys_that_meet_by_chance_get_the_same_advice() {
    let mut crossings = Vec::new();
    for name in ["misses", "errors", "bytes", "users", "pages", "times", "peak", "slow"] {
        let report = advice(&for_users(&format!("MULTI; INCR stats:hits; INCR stats:{name}; EXEC; GET page:$; GET page:%")));
        assert_eq!(rules(&report), ["stats:*"], "{name}");
        assert_eq!(report["verdict"]["choice"], "weft", "{name}");
        crossings.push(report["verdict"]["uncured"]["crossing"] != 0.0);
    }
    assert!(crossings.contains(&true) && crossings.contains(&false), "{crossings:?}");
}

#[test]
fn the_name_of_a_worker_does_not_change_the_advice() {
    for worker in ["kxqzvb", "3fa9c07be1", "x2k9p", "4711", "web-7f9c4d-lmnop"] {
        for (keys, rule) in [("jobs:pending jobs:processing:W", "jobs:*"), ("worker:W:inbox worker:W:current", "worker:{id}:*")] {
            let report = advice(&for_users(&format!("RPOPLPUSH {}; GET page:$", keys.replace('W', worker))));
            assert_eq!(rules(&report), [rule], "{worker}");
        }
    }
}

#[test]
fn new_rules_follow_those_in_force() {
    let weft = || Source { kind: SourceKind::Weft, rules: vec!["cart:{user}:*".parse().unwrap()], ..Source::default() };
    let report = advice_at(weft(), &for_users(CART));
    assert_eq!(report["verdict"]["uncured"]["crossing"], 0.0);
    assert_eq!(report["verdict"]["choice"], "weft");
    assert_eq!(report["config"], json!([]));

    let report = advice_at(weft(), &for_users(&format!("{CART}; RENAME doc:$:draft doc:$:final")));
    assert_eq!(report["config"], json!([r#"affinity: ["cart:{user}:*", "doc:{id}:*"]"#]));
}

#[test]
fn a_rule_has_backslashes_and_quotes_as_the_keys_have_them() {
    for (keys, rule) in [
        (r"App\\Models\\Cart:$:items App\\Models\\Cart:$:total", r"App\Models\Cart:{id}:*"),
        (r"Cart\\$\\items Cart\\$\\total", r"Cart\{id}\*"),
        (r"App\\Site:12:cart:$:items App\\Site:12:cart:$:total", r"App\Site:12:cart:{id}:*"),
        ("joe's:$:items joe's:$:total", "joe's:{id}:*"),
        (r#"\"cart\":$:items \"cart\":$:total"#, r#""cart":{id}:*"#),
    ] {
        let report = advice(&for_users(&format!("RENAME {keys}")));
        assert_eq!(rules(&report), [rule]);
        let reshard = report["next_steps"].as_array().unwrap().last().unwrap()["commands"][0].as_str().unwrap();
        let words = Command::new("sh").args(["-c", &format!("printf '%s ' {reshard}")]).output().unwrap().stdout;
        assert_eq!(String::from_utf8(words).unwrap(), format!("weft reshard --affinity {rule} --config proxy.yaml "));
    }
}

#[test]
fn a_name_that_no_rule_can_have_gets_a_tag_and_is_printed_with_escapes() {
    let report = advice(&for_users(&CART.replace("cart", r"caf\xc3\xa9")));
    assert_eq!(report["cures"][0]["hash_tags"], json!([r"caf\xc3\xa9:{id}"]));
    assert!(report.to_string().is_ascii(), "{report}");
}
