//! The count of calls that cross shards: each request counts once, whichever way it runs.

use std::collections::BTreeMap;

use super::Administered;
use crate::support::{Flavor, Mode, Reply, Shards, encode};

/// Requests, and the commands that they count for. The keys `A` and `B` are on different shards.
const CASES: &[(&str, &str)] = &[
    ("SET A 1; GET A; MGET A A; DBSIZE", ""),
    ("MSET A 1 B 2; MGET A B; RENAME A B; DEL A B", "mset mget rename del"),
    ("RPUSH A x y; LMOVE A B LEFT LEFT; BLPOP A B 0; SORT B BY w*; DEL B", "lmove blpop sort"),
    ("MULTI; INCR A; INCR A; EXEC", ""),
    ("MULTI; MSET A 1 B 2; INCR A; EXEC", "exec"),
    ("MULTI; MSET A 1 B 2; DISCARD", ""),
    ("MULTI; INCR A; EXEC NX B", "exec"),
    ("WATCH B; MULTI; INCR A; EXEC", "exec"),
    ("WATCH A B; UNWATCH", "watch"),
    ("EVAL return(1) 1 A", ""),
    ("EVAL return(1) 2 A B", "eval"),
    ("EVAL STRAYS 1 A B", "eval"),
    ("EVAL STRAYS 1 A A", ""),
    ("EVAL STRAYS 2 A B other", "eval"),
    ("MULTI; EVAL STRAYS 1 A B; EVAL STRAYS 1 A B; EXEC", "exec"),
    ("MULTI; EVAL STRAYS 1 A B; INCR B; EXEC", "exec"),
    ("CONFIG RESETSTAT", ""),
];

#[test]
fn each_request_that_crosses_shards_counts_once() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let administered = Administered::start(&shards);
        let mut client = administered.weft.client();
        let spelt = |word: &str| match word {
            "A" => shards.key_on(0, "k"),
            "B" => shards.key_on(1, "k"),
            "STRAYS" => "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])".to_owned(),
            word => word.to_owned(),
        };
        let mut expected = BTreeMap::<String, u64>::new();
        for (line, counted) in CASES {
            let requests = Vec::from_iter(line.split("; ").map(|request| encode(&Vec::from_iter(request.split(' ').map(spelt))[..])));
            let mut replies = Vec::new();
            for request in &requests {
                client.send_raw(request);
                replies.push(client.receive());
            }
            // A pipeline takes other ways.
            client.send_raw(requests.concat().repeat(9));
            replies.extend((0..9 * requests.len()).map(|_| client.receive()));
            assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{line}: {replies:?}");
            for command in counted.split_whitespace() {
                *expected.entry(command.to_owned()).or_default() += 10;
            }
            assert_eq!(counts(&administered), expected, "{mode:?}: {line}");
        }
        assert_eq!(administered.overview("")["cross_shard_calls"], serde_json::json!(expected));
    }
}

fn counts(administered: &Administered) -> BTreeMap<String, u64> {
    let (_, text) = administered.answer("GET /metrics");
    let samples = text.lines().filter_map(|line| line.strip_prefix("weft_cross_shard_calls_total{command=\"")?.split_once("\"} "));
    samples.map(|(command, calls)| (command.to_owned(), calls.parse().unwrap())).collect()
}
