//! Random commands, scripts and transactions run in the way that WEFT EXPLAIN names.
//!
//! The test infers the real way from what the shards' MONITORs show, and from the counters of the commit protocol. Neither reads the plan.

use std::collections::BTreeSet;
use std::io::Write as _;

use fastrand::Rng;
use weft_redis::resp::Request;
use weft_txn::internal_keys;

use crate::support::{Administered, Client, Flavor, Mode, Reply, Shards, Weft};
use crate::txn::operators::field;

/// Each `$type` becomes a new key of that type, on a random shard.
const READS: &[&str] = &[
    "GET $string",
    "MGET $string $string $string",
    "EXISTS $set $absent",
    "SUNION $set $set",
    "XREAD STREAMS $stream $stream 0 0",
    "EVAL_RO return(redis.call('GET',KEYS[1])..redis.call('GET',KEYS[2])) 2 $string $string",
];
const WRITES: &[&str] = &[
    "INCR $string",
    "MSET $string 2 $absent 3",
    "MSETNX $absent 1 $absent 2",
    "DEL $string $list $set",
    "LMOVE $list $list LEFT RIGHT",
    "SMOVE $set $set a",
    "SUNIONSTORE $absent $set $set",
    "XREADGROUP GROUP g c STREAMS $stream $stream > >",
    "EVAL return(redis.call('INCR',KEYS[1])) 1 $string",
    "EVAL return(redis.call('INCR',KEYS[1])+redis.call('INCR',KEYS[2])) 2 $string $string",
];

const SEED: u64 = 1;
const REQUESTS: usize = 100;

#[test]
fn each_request_runs_in_the_way_that_is_explained() {
    let mut rng = Rng::with_seed(SEED);
    let mut seen = BTreeSet::new();
    for mode in Mode::ALL {
        for setting in ["atomic", "split"] {
            let mut world = World::start(mode, setting);
            for _ in 0..REQUESTS {
                // EXPLAIN describes a transaction by an atomic command with its keys.
                let is_exec = setting == "atomic" && rng.bool();
                let count = if is_exec { rng.usize(1..=3) } else { 1 };
                let templates = Vec::from_iter((0..count).map(|_| rng.choice([READS, WRITES].concat()).unwrap()));
                let mut lines = world.with_new_keys(&templates, &mut rng);
                let explained = if is_exec { world.explain_transaction(&templates, &lines) } else { world.explain(&lines[0]) };
                if is_exec {
                    lines.insert(0, "MULTI".to_owned());
                    lines.push("EXEC".to_owned());
                }
                // With a request behind it, it goes through the scheduler.
                if rng.bool() {
                    lines.push("PING".to_owned());
                }
                assert_eq!(world.observe(&lines), explained, "{mode:?}, {setting}: {lines:?}");
                seen.insert((is_exec, explained));
            }
        }
    }
    assert_eq!(seen.len(), 10, "commands have six ways here, and transactions four: {seen:?}");
}

struct World {
    client: Client,
    weft: Administered,
    /// A connection to each shard, and one in MONITOR.
    direct: Vec<(Client, Client)>,
    shards: Shards,
    /// The keys of the current request.
    keys: Vec<String>,
}

impl World {
    fn start(mode: Mode, setting: &str) -> Self {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Administered::with(Weft::setup(&shards).set("transactions.multi_key", setting).set("transactions.lease_ms", 60_000));
        let mut direct = Vec::new();
        for server in shards.servers() {
            let mut monitor = server.client();
            monitor.must_ok("MONITOR");
            direct.push((server.client(), monitor));
        }
        Self { client: weft.weft.client(), weft, direct, shards, keys: Vec::new() }
    }

    /// Fills in the `templates`, and creates their keys. All keys of one shard have the same hash tag.
    fn with_new_keys(&mut self, templates: &[&str], rng: &mut Rng) -> Vec<String> {
        self.keys.clear();
        let mut lines = Vec::new();
        for template in templates {
            let words = template.split(' ').map(|word| word.strip_prefix('$').map_or(word.to_owned(), |kind| self.new_key(kind, rng)));
            lines.push(Vec::from_iter(words).join(" "));
        }
        lines
    }

    fn new_key(&mut self, kind: &str, rng: &mut Rng) -> String {
        let shard = rng.usize(..self.direct.len());
        let key = format!("{{{}}}{:016x}", self.shards.key_on(shard, "tag"), rng.u64(..));
        let (direct, _) = &mut self.direct[shard];
        match kind {
            "string" => direct.must_ok(&format!("SET {key} 1")),
            "list" => direct.must_int(&format!("RPUSH {key} a"), 1),
            "set" => direct.must_int(&format!("SADD {key} a"), 1),
            "stream" => {
                direct.must_bulk(&format!("XADD {key} 1-1 f v"), "1-1");
                direct.must_ok(&format!("XGROUP CREATE {key} g 0"));
            }
            _ => assert_eq!(kind, "absent"),
        }
        self.keys.push(key.clone());
        key
    }

    fn explain(&mut self, line: &str) -> String {
        let words = Vec::from_iter(["WEFT", "EXPLAIN"].into_iter().chain(line.split(' ')));
        field(&self.client.call(&words[..]), "way").text().unwrap()
    }

    /// Follows the rule for transactions in the reference.
    fn explain_transaction(&mut self, templates: &[&str], lines: &[String]) -> String {
        for line in lines {
            let has_parts = ["MGET ", "EXISTS ", "MSET ", "DEL "].iter().any(|name| line.starts_with(name));
            if !has_parts && self.explain(line) != "one-shard" {
                return "copies".to_owned();
            }
        }
        let name = if templates.iter().all(|template| READS.contains(template)) { "EXISTS" } else { "DEL" };
        self.explain(&format!("{name} {}", self.keys.join(" ")))
    }

    /// Sends `lines` in one write, and returns the way in which they ran.
    fn observe(&mut self, lines: &[String]) -> &'static str {
        self.shown();
        let [held_before, committed_before] = self.counters();
        let requests = Vec::from_iter(lines.iter().map(|line| Request::new(&Vec::from_iter(line.split(' '))).into_bytes()));
        self.client.stream().write_all(&requests.concat()).unwrap();
        for line in lines {
            let reply = self.client.receive();
            assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
        }
        let [held, committed] = self.counters();
        let shown = self.shown();
        let names_key = |line: &String| self.keys.iter().any(|key| line.contains(key));
        let is_copy = |line: &String| line.split('"').any(|word| internal_keys::is_copy(word.as_bytes()));
        if shown.iter().flatten().any(is_copy) {
            "copies"
        } else if held > held_before {
            "lock-first"
        } else if committed > committed_before {
            "two-phase"
        } else if !shown.iter().all(|lines| lines.iter().any(names_key)) {
            "one-shard"
        } else if shown.iter().flatten().any(|line| self.is_watch_of_key(line)) {
            "snapshot"
        } else {
            "split"
        }
    }

    fn is_watch_of_key(&self, line: &str) -> bool {
        line.to_lowercase().contains("] \"watch\" ") && self.keys.iter().any(|key| line.contains(&format!("\"{key}\"")))
    }

    fn counters(&self) -> [f64; 2] {
        [r#"weft_ways_total{way="prepare_held"}"#, r#"weft_txn_total{kind="two_phase",outcome="committed"}"#]
            .map(|name| self.weft.metric(name))
    }

    /// What each shard has run since the last call.
    fn shown(&mut self) -> Vec<Vec<String>> {
        let mut shown = Vec::new();
        for (direct, monitor) in &mut self.direct {
            direct.must_bulk("ECHO up-to-here", "up-to-here");
            let lines = std::iter::repeat_with(|| monitor.receive().text().unwrap());
            shown.push(lines.take_while(|line| !line.contains("up-to-here")).collect());
        }
        shown
    }
}
