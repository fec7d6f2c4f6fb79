//! The verdict of `weft advise` agrees with the rest of its report.

use serde_json::{Value, json};
use weft_routing::slot_map::Mode;

use super::{BANK, advice, analysed, for_users, log};

fn verdict(commands: &str) -> Value {
    advice(commands)["verdict"].take()
}

fn page(commands: &str) -> String {
    analysed(log(commands).as_bytes(), Mode::Static).unwrap().to_string()
}

/// Requests that a plain cluster would serve well.
fn reads() -> String {
    for_users("GET page:$; GET page:%")
}

#[test]
fn weft_does_not_fit_requests_that_it_refuses() {
    let fitting = reads() + &BANK.replace('$', "1").replace('%', "2");
    assert_eq!(verdict(&fitting)["choice"], "weft");
    for (refused, name) in [("FT.SEARCH docs word;".to_owned(), "FT.SEARCH"), ("SWAPDB 0 1;".repeat(30), "SWAPDB")] {
        for others in [&fitting, &reads()] {
            let verdict = verdict(&format!("{others}; {refused}"));
            assert_eq!(verdict["choice"], "one_server", "{verdict}");
            assert!(verdict["reason"].as_str().unwrap().contains(name), "{verdict}");
        }
    }
    let page = page(&format!("{fitting}; FT._LIST"));
    assert!(page.contains("VERDICT: weft fits, except for a few refused requests"), "{page}");
}

#[test]
fn a_cluster_is_not_advised_for_what_it_lacks() {
    for harmless in ["SELECT 0", "SORT list", "COPY {a}1 {a}2", "SSUBSCRIBE {a}1 {a}2", "PUBLISH news a", "SCAN 0", "EVAL no-cluster 0"] {
        assert_eq!(verdict(&(reads() + harmless))["choice"], "cluster_with_tags", "{harmless}");
    }
    for lacking in [
        "SELECT 1",
        "MOVE a 1",
        "COPY a a DB 1",
        "SORT list BY weight:*",
        "SORT_RO list GET name:*",
        r"EVAL #!lua\x20flags=no-cluster\nreturn 0",
        "EVAL text 0; @lua GET a",
        "EVAL text 1 a; @lua KEYS a*",
        "WATCH a; MULTI; SET b 1; EXEC",
        "SSUBSCRIBE a b",
        "PSUBSCRIBE __keyevent@0__:*",
    ] {
        assert_eq!(verdict(&(reads() + lacking))["choice"], "weft", "{lacking}");
    }
}

#[test]
fn unknown_keys_make_the_verdict_uncertain() {
    let commands = reads() + "JSON.MGET doc:1 doc:2 .";
    let verdict = verdict(&commands);
    assert_eq!(verdict["uncertain"], true);
    assert_eq!(verdict["choice"], "weft");
    assert!(page(&commands).contains("Note: The verdict is uncertain, because the keys of JSON.MGET are not known."));
    assert!(!page(&reads()).contains("uncertain"));
}

#[test]
fn published_messages_are_not_sent_to_a_cluster() {
    for mode in [Mode::Static, Mode::Cluster] {
        let verdict = |commands| json!(analysed(log(&for_users(commands)).as_bytes(), mode).unwrap())["verdict"].take();
        assert_eq!(verdict("PUBLISH room:$ a; PING")["choice"], "one_server");
        assert_eq!(verdict("SPUBLISH room:$ a")["choice"], "cluster_with_tags");
        for commands in ["PUBLISH room:$ a; GET page:$; GET page:%", "EVAL text 1 room:$; @lua PUBLISH room:$ a"] {
            assert_ne!(verdict(commands)["choice"], "cluster_with_tags", "{commands}");
        }
    }
}

#[test]
fn a_hot_key_may_be_named_after_the_time() {
    let for_six_seconds = |command: fn(u32) -> String| verdict(&String::from_iter((0..6000).map(|millis| command(millis) + ";")));
    let by_time: [fn(u32) -> String; 3] = [
        |millis| format!("INCR hits:{}", 1_700_000_000 + millis / 100),
        |millis| format!("INCR hits:2023-11-14T22:13:2{}:all", millis / 1000),
        |millis| format!("MGET hits:{} hits:{}", millis / 1000, millis / 1000 + 1),
    ];
    for command in by_time {
        let verdict = for_six_seconds(command);
        assert!(verdict["busiest"]["share"].as_f64().unwrap() > 0.95, "{verdict}");
        assert_eq!(verdict["choice"], "one_server");
    }
    let by_user: [fn(u32) -> String; 3] = [
        |millis| format!("INCR hits:{}", millis % 20),
        |millis| format!("INCR hits:{}:{}", millis % 20, millis / 1000),
        |millis| format!("INCR session:{}", millis / 30),
    ];
    for command in by_user {
        let verdict = for_six_seconds(command);
        assert!(verdict["busiest"]["share"].as_f64().unwrap() < 0.06, "{verdict}");
    }
}

#[test]
fn an_empty_name_can_be_seen() {
    let page = page(&for_users("EVALSHA a 2  query:$; @lua SET query:$ 1"));
    assert!(page.contains(r#"The busiest key, "", is"#) && page.contains(r#""" query:{id}"#), "{page}");
}

#[test]
fn one_sharded_channel_cannot_be_spread() {
    for commands in ["SPUBLISH news $", "SPUBLISH {news}:$ a"] {
        let verdict = verdict(&for_users(commands));
        assert_eq!(verdict["choice"], "one_server", "{verdict}");
        assert!(verdict["busiest"]["name"].as_str().unwrap().contains("news"), "{verdict}");
    }
}

#[test]
fn a_verdict_for_a_cluster_says_if_keys_need_new_names() {
    for (commands, needs_names) in [("MULTI; INCR cart:$; INCR user:$; EXEC", true), ("MULTI; INCR cart:{$}; INCR user:{$}; EXEC", false)] {
        let verdict = verdict(&for_users(commands));
        assert_eq!(verdict["choice"], "cluster_with_tags", "{verdict}");
        assert_eq!(verdict["reason"].as_str().unwrap().contains("Rename keys first"), needs_names, "{verdict}");
    }
}

#[test]
fn a_cure_without_a_gain_in_the_table_is_explained() {
    // The two queues happen to be on the same one of three shards.
    let commands = "MULTI; SADD queues default; LPUSH queue:default a; EXEC; BRPOP queue:critical queue:default 2;";
    let report = advice(&(for_users(commands) + &reads()));
    assert_eq!(report["cures"][0]["affinity"], json!(["queue:*"]), "{report}");
    let verdict = &report["verdict"];
    assert_eq!(verdict["cured"]["crossing"], verdict["uncured"]["crossing"], "{verdict}");
    assert!(verdict["reason"].as_str().unwrap().contains("average placement"), "{verdict}");
}
