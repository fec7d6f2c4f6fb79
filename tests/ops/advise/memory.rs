//! `weft advise` plans for the memory of a live server.

use serde_json::{Value, json};
use weft_advise::{IdleReport, Log, Source, Stored};
use weft_routing::slot_map::Mode;

use super::sources::heard;
use super::{for_users, log, must_note};
use crate::support::{Flavor, Server};

const MIB: u64 = 1 << 20;

/// 1,000 keys of equal size, and one of `large` bytes. The sample has every `step`th of the former.
fn stored(data: u64, large: u64, step: usize) -> Stored {
    let small = (0..1000).step_by(step).map(|number| (format!("k:{number}").as_bytes().into(), (data - large) / 1000));
    let sizes = small.chain([(b"large"[..].into(), large)]).collect();
    Stored { used: data, data, maxmemory: Some(40 * MIB), shard_maxmemory: None, keys: 1001, sizes }
}

fn advice_for(stored: Stored) -> (Value, String) {
    let mut heard = Log::of(Source { stored, ..Source::default() });
    heard.read(log(&for_users("MULTI; INCR hot; INCR account:$; EXEC")).as_bytes()).unwrap();
    let report = heard.report(Mode::Static, None).unwrap();
    (json!(report), report.to_string())
}

#[test]
fn a_full_server_needs_shards_even_if_they_add_no_speed() {
    assert_eq!(advice_for(stored(10 * MIB, 0, 1)).0["verdict"]["choice"], "one_server");
    let (report, page) = advice_for(stored(30 * MIB, 0, 1));
    assert_eq!(report["verdict"]["choice"], "weft");
    assert!(page.contains("The server uses 75% of its maxmemory") && page.contains("MEMORY: 30.0 MiB in 1,001 keys"), "{page}");
    let (report, page) = advice_for(stored(30 * MIB, 28 * MIB, 1));
    assert_eq!(report["verdict"]["choice"], "one_server");
    assert!(report["verdict"]["reason"].as_str().unwrap().contains("large takes 28.0 MiB"), "{page}");
}

#[test]
fn it_proposes_shards_that_begin_half_empty_and_counts_a_large_key_once() {
    let (report, page) = advice_for(Stored { shard_maxmemory: Some(2 * MIB), ..stored(30 * MIB, 0, 1) });
    let shards: Vec<u64> = serde_json::from_value(report["memory"]["shards"].clone()).unwrap();
    assert!(shards.len() > 30 && shards.iter().all(|bytes| *bytes <= MIB), "{page}");
    let (report, page) = advice_for(stored(30 * MIB, 15 * MIB, 4));
    let shards: Vec<u64> = serde_json::from_value(report["memory"]["shards"].clone()).unwrap();
    assert_eq!((shards.iter().sum::<u64>() + MIB / 2) / MIB, 30, "{page}");
}

#[test]
fn it_finds_the_largest_key_and_group_of_a_live_server() {
    let server = Server::start(Flavor::main(), &["--maxmemory", "40mb"]);
    let mut client = server.client();
    client.must_nil(&["EVAL", "for n = 1, 10000 do redis.call('SET', n % 2 == 0 and '{even}' .. n or n, 1) end", "0"]);
    client.must_int("SETRANGE large 4000000 x", 4_000_001);
    let memory = &heard(server.address(), &mut client, "GET a")["memory"];
    assert_eq!((&memory["largest_keys"][0]["name"], &memory["largest_groups"][0]["name"]), (&json!("large"), &json!("even")));
    assert_eq!((&memory["keys"], &memory["shard_maxmemory"]), (&json!(10_001), &json!(40 * MIB)));
}

#[test]
fn an_idle_server_gets_a_plan_for_its_memory_and_no_verdict() {
    let server = Server::start(Flavor::main(), &["--maxmemory", "40mb"]);
    let mut client = server.client();
    client.must_int("SETRANGE large 4000000 x", 4_000_001);
    let report = heard(server.address(), &mut client, "");
    assert_eq!((&report["memory"]["largest_keys"][0]["name"], report.get("verdict")), (&json!("large"), None));
    must_note(&report, "No request was seen");

    let full = Source { stored: Stored { shard_maxmemory: Some(2 * MIB), ..stored(30 * MIB, 0, 1) }, ..Source::default() };
    let report = IdleReport::new(&full, Mode::Static, None).unwrap();
    let page = report.to_string();
    assert!(json!(report)["shards"].as_u64().unwrap() > 30, "{page}");
    assert!(page.contains("The server uses 75% of its maxmemory") && page.contains("MEMORY: 30.0 MiB in 1,001 keys"), "{page}");
}

#[test]
fn it_says_so_if_the_data_do_not_fit_the_chosen_shards() {
    let source = Source { stored: Stored { shard_maxmemory: Some(8 * MIB), ..stored(30 * MIB, 0, 1) }, ..Source::default() };
    let page = IdleReport::new(&source, Mode::Static, Some(2)).unwrap().to_string();
    assert!(page.split_whitespace().collect::<Vec<_>>().join(" ").contains("of its maxmemory. The data do not fit"), "{page}");
}
