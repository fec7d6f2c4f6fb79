//! The search on small records whose verdict is known: what it must find, and what it must let pass.

use std::collections::BTreeSet;
use std::time::Duration;

use super::commands::{Command, Word};
use super::limits::Circumstances;
use super::plain::Plain;
use super::play::{Request, Watch, What};
use super::program::Program;
use super::search::{Verdict, explain};
use super::step::Case;
use crate::support::{Flavor, Reply};
use crate::swarm::stage::{HeldWire, Restart};
use crate::swarm::world::World;

#[test]
fn half_a_transaction_is_found() {
    let set = one((0, 50), "MSET _0 1 _1 1", Reply::ok());
    assert!(is_explained(&[set.clone(), one((10, 20), "GET _0", Reply::Nil), one((30, 40), "GET _1", "1".into())]));
    assert!(!is_explained(&[set, one((10, 20), "GET _0", "1".into()), one((30, 40), "GET _1", Reply::Nil)]));
}

#[test]
fn a_request_of_unknown_outcome_happens_once_or_never() {
    let lost = one((0, 10), "INCR _0", Reply::Error("UNKNOWN".to_owned()));
    let reads = |first: Reply, second: Reply| [lost.clone(), one((20, 30), "GET _0", first), one((40, 50), "GET _0", second)];
    assert!(is_explained(&reads(Reply::Nil, Reply::Nil)) && is_explained(&reads(Reply::Nil, "1".into())));
    assert!(!is_explained(&reads("1".into(), Reply::Nil)) && !is_explained(&reads("1".into(), "2".into())));
    assert!(!is_explained(&[one((0, 10), "INCR _0", Reply::Error("LOCKWAIT".to_owned())), one((20, 30), "GET _0", "1".into())]));
}

#[test]
fn a_key_expires_neither_early_nor_late_nor_twice() {
    let reads = |reads: &[(u64, bool)]| {
        let read = |(at, is_there): &(u64, bool)| one((*at, at + 1), "EXISTS _0", i64::from(*is_there).into());
        is_explained(&[expiring((0, 20), 100)].into_iter().chain(reads.iter().map(read)).collect::<Vec<_>>())
    };
    assert!(reads(&[(50, true), (105, true), (110, false)]));
    assert!(!reads(&[(50, false)]) && !reads(&[(150, true)]) && !reads(&[(105, false), (110, true)]));
}

#[test]
fn a_lost_time_to_live_is_found() {
    let after = |ttl: i64| {
        [one((0, 1), "SETEX _0 2000 a", Reply::ok()), one((2, 3), "RENAME _0 _1", Reply::ok()), one((4, 5), "TTL _1", ttl.into())]
    };
    assert!(is_explained(&after(1_999)) && !is_explained(&after(-1)));
}

#[test]
fn only_a_script_that_is_undone_excuses_a_nil() {
    let script = |declared| {
        let script = Command::legible_script(vec![Command::of("DEL _0"), Command::of("EXISTS _1")], declared);
        Request { what: What::One(script), ..one((30, 40), "PING", Reply::array([0, 0])) }
    };
    assert!(is_explained(&[script(0b01), watched(Reply::NilArray)]) && !is_explained(&[script(0b11), watched(Reply::NilArray)]));
}

#[test]
fn exec_answers_nil_exactly_after_a_write_or_an_expiry() {
    let write = |times| one(times, "SET _0 1", Reply::ok());
    assert!(is_explained(&[write((30, 40)), watched(Reply::NilArray)]) && !is_explained(&[write((30, 40)), watched(Reply::array([2]))]));
    assert!(!is_explained(&[write((0, 5)), watched(Reply::NilArray)]) && is_explained(&[write((0, 5)), watched(Reply::array([2]))]));
    assert!(
        is_explained(&[expiring((0, 5), 100), watched(Reply::NilArray)])
            && is_explained(&[expiring((0, 5), 100), watched(Reply::array([2]))])
    );
    assert!(!is_explained(&[expiring((0, 5), 100), watched(Reply::array([1]))]), "its commands have missed the key");
}

#[test]
fn during_a_flush_a_transaction_may_use_only_shards_that_are_done() {
    let beside = |requests: &[Request]| {
        let flush = Request { what: What::Flush, ..one((10, 90), "FLUSHALL", Reply::ok()) };
        is_explained(&[&[one((0, 5), "MSET _0 1 _2 1", Reply::ok())], requests, &[flush]].concat())
    };
    assert!(beside(&[one((20, 30), "DEL _0 _1", 0.into()), one((40, 50), "GET _2", "1".into())]));
    assert!(!beside(&[one((20, 30), "DEL _0 _2", 1.into())]));
}

#[test]
fn nil_misses_no_element_while_its_shard_is_silent() {
    let mut pop = Command::of("BLPOP _0");
    pop.words.push(Word::Wait(400, true));
    let missed = Request { what: What::One(pop), ..one((1000, 1700), "PING", Reply::NilArray) };
    let requests = [one((0, 5), "RPUSH _0 a", 1.into()), missed];
    let mut plain = Plain::start(Flavor::main());
    let hold = Duration::from_millis(500)..Duration::from_millis(1700);
    assert!(!is_explained_beside(vec![(2, hold)], Vec::new(), "none", &requests, &mut plain));
}

#[test]
fn a_pop_may_skip_only_the_keys_of_the_silent_shard() {
    let mut plain = Plain::start(Flavor::main());
    // The first and the last key are at shard 2.
    for (second, name, shard, start, is_allowed) in
        [("_1", "b", 2, 500, true), ("_1", "b", 1, 500, false), ("_1", "b", 2, 800, false), ("_3", "d", 2, 500, false)]
    {
        let mut pop = Command::of(&format!("BLPOP _0 {second}"));
        pop.words.push(Word::Wait(400, true));
        let served = Request { what: What::One(pop), ..one((1000, 1700), "PING", Reply::array([name, "y"])) };
        let requests = [one((0, 5), "RPUSH _0 x", 1.into()), one((6, 9), &format!("RPUSH {second} y"), 1.into()), served];
        let holds = vec![(shard, Duration::from_millis(start)..Duration::from_millis(1700))];
        assert_eq!(is_explained_beside(holds, Vec::new(), "none", &requests, &mut plain), is_allowed, "{second}, {shard}, {start} ms");
    }
}

#[test]
fn a_pop_may_skip_a_key_only_while_the_server_of_its_slot_restarts() {
    let mut pop = Command::of("BLPOP _0 _1");
    pop.words.push(Word::Wait(400, true));
    let served = Request { what: What::One(pop), ..one((1000, 1450), "PING", Reply::array(["b", "y"])) };
    let requests = [one((0, 5), "RPUSH _0 x", 1.into()), one((6, 9), "RPUSH _1 y", 1.into()), served];
    let mut plain = Plain::start(Flavor::main());
    // The first key has slot 15495.
    for (slots, end, is_allowed) in [(15_000..=16_000, 1500, true), (0..=15_000, 1500, false), (15_000..=16_000, 1100, false)] {
        let restart = Restart { slots: vec![slots.clone()], period: Duration::from_millis(900)..Duration::from_millis(end) };
        assert_eq!(is_explained_beside(Vec::new(), vec![restart], "none", &requests, &mut plain), is_allowed, "{slots:?}, {end} ms");
    }
}

#[test]
fn forty_equal_clients_are_judged() {
    let increments =
        |last: i64| (1..40).chain([last]).map(|count| one((0, 100 - count as u64), "INCR _0", count.into())).collect::<Vec<_>>();
    assert!(is_explained(&increments(40)) && !is_explained(&increments(39)));
}

#[test]
fn each_order_forbids_its_own_cases_of_passing() {
    let sent = |command: &str, reply: Reply| one((0, 100), command, reply);
    let (set, push) = (|key| sent(&format!("SET _{key} 1"), Reply::ok()), |key| sent(&format!("RPUSH _{key} 1"), 1.into()));
    let script = |declared, key| sent(&format!("EVAL return(redis.call('INCR',KEYS[1]or(ARGV[1]))) {declared} _{key}"), 1.into());
    let multi =
        |key| Request { what: What::Exec(vec![Command::of(&format!("INCR _{key}"))], Vec::new()), ..sent("EXEC", Reply::array([1])) };
    // An observer finds the `key` of the second request written, and then key 0 of the first still absent.
    let passing = |first, second, key: usize| {
        forbidding(&[first, second, one((10, 20), &format!("EXISTS _{key}"), 1.into()), one((30, 40), "EXISTS _0", 0.into())])
    };
    assert_eq!(passing(set(0), set(1), 1), "all");
    assert_eq!(passing(push(0), push(1), 1), "all");
    assert_eq!(passing(push(0), set(1), 1), "all");
    assert_eq!(passing(set(0), push(1), 1), "all");
    assert_eq!(passing(set(0), multi(1), 1), "all");
    assert_eq!(passing(multi(0), set(1), 1), "all");
    assert_eq!(passing(set(0), set(3), 3), "all");
    assert_eq!(passing(set(0), script(1, 1), 1), "all");
    assert_eq!(passing(script(1, 0), set(1), 1), "all");
    assert_eq!(passing(set(0), sent("MSET _1 1 _2 1", Reply::ok()), 1), "all");
    assert_eq!(passing(sent("SET _0 1", Reply::Error("UNKNOWN".to_owned())), script(1, 1), 1), "");
    assert_eq!(passing(sent("SET _0 1", Reply::Error("LOCKWAIT".to_owned())), script(1, 1), 1), "");
    assert_eq!(forbidding(&[script(1, 0), sent("GET _0", Reply::Nil)]), "none all");
    assert_eq!(forbidding(&[script(0, 0), sent("GET _0", Reply::Nil)]), "all");
}

#[test]
fn a_message_follows_earlier_requests_and_holds_up_only_messages() {
    let heard = |moment| Request { what: What::Heard(Duration::from_millis(moment)), ..one((0, 100), "PUBLISH", 1.into()) };
    let (set, read) = (|times| one(times, "SET _0 1", Reply::ok()), |reply| one((30, 40), "GET _0", reply));
    assert_eq!(forbidding(&[set((0, 100)), heard(20), read(Reply::Nil)]), "all");
    assert_eq!(forbidding(&[set((0, 100)), heard(20), heard(21), read("1".into())]), "");
    assert_eq!(forbidding(&[one((0, 100), "GET _0", "1".into()), heard(20), set((30, 40))]), "all");
    assert_eq!(forbidding(&[heard(50), set((0, 100)), read("1".into())]), "");
    assert_eq!(forbidding(&[heard(21), heard(20)]), "none all");
}

#[test]
fn a_pipeline_without_replies_is_judged() {
    let leaves = |sent: &str, value: &str| {
        let lost = sent.chars().map(|letter| Request { reply: None, ..one((0, 10), &format!("APPEND _0 {letter}"), Reply::Nil) });
        is_explained(&lost.chain([one((20, 30), "GET _0", value.into())]).collect::<Vec<_>>())
    };
    assert!(leaves("abcdefghijklmnopqrstuvwxyz", "abcdefghijklm") && leaves("abc", "ca") && !leaves("abc", "aba"));
}

/// The orders under which nothing explains `requests`.
fn forbidding(requests: &[Request]) -> String {
    let mut plain = Plain::start(Flavor::main());
    let orders = [("none", "OrderNone"), ("all", "none")];
    let names = orders.into_iter().filter(|(_, features)| !is_explained_in(features, requests, &mut plain)).map(|(name, _)| name);
    names.collect::<Vec<_>>().join(" ")
}

fn one((invoked, completed): (u64, u64), command: &str, reply: Reply) -> Request {
    let [invoked, completed] = [invoked, completed].map(Duration::from_millis);
    // Those with the same times are one pipeline.
    let client = (invoked + 1_000 * completed).as_millis() as usize;
    Request { client, weft_index: 0, what: What::One(Command::of(command)), reply: Some(reply), invoked, completed }
}

fn expiring(times: (u64, u64), life: u64) -> Request {
    let mut command = Command::of("SET _0 1 PX");
    command.words.push(Word::Life(life));
    Request { what: What::One(command), ..one(times, "SET", Reply::ok()) }
}

/// WATCH from 10 to 20 ms, and a transaction with an INCR of that key from 50 to 200 ms.
fn watched(reply: Reply) -> Request {
    let watch = Watch { keys: 1, invoked: Duration::from_millis(10), completed: Duration::from_millis(20) };
    Request { what: What::Exec(vec![Command::of("INCR _0")], vec![watch]), ..one((50, 200), "EXEC", reply) }
}

#[track_caller]
fn is_explained(requests: &[Request]) -> bool {
    is_explained_in("none", requests, &mut Plain::start(Flavor::main()))
}

#[track_caller]
fn is_explained_in(features: &str, requests: &[Request], plain: &mut Plain) -> bool {
    is_explained_beside(Vec::new(), Vec::new(), features, requests, plain)
}

/// The same if a wire has held bytes back during `holds`, and a server was away during `restarts`.
#[track_caller]
fn is_explained_beside(holds: Vec<HeldWire>, restarts: Vec<Restart>, features: &str, requests: &[Request], plain: &mut Plain) -> bool {
    // Only the first and the last key share a shard.
    let program = Program { keys: ["a", "b", "c", "d"].map(Vec::from).into(), ..Program::default() };
    let world = World::named(0, features);
    let known = Circumstances {
        ended: std::time::SystemTime::now(),
        world: &world,
        refusable: &BTreeSet::new(),
        has_lost_watches: vec![false],
        moved: Vec::new(),
        holds,
        restarts,
    };
    plain.begin(false);
    match explain(&Case::of(&program, requests, &known), plain) {
        Verdict::GivenUp => panic!("the search was given up"),
        verdict => matches!(verdict, Verdict::Explained),
    }
}
