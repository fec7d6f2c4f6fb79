//! All keys go to a cluster or to other servers, and back, while clients work.

mod access;
mod bystanders;
mod checks;
mod copies;
mod interrupted;
mod restarts;

use std::time::Instant;

use crate::ops::backup::values;
use crate::ops::copier::WAYS;
use crate::ops::reshard::{FILLED, fill, must_be_filled, scan_on, while_counting};
use crate::support::{Administered, Clock, Flavor, Mode, Operator, PATIENCE, Process, Reply, Shards, Weft, binary, eventually};

/// A machine that runs many tests needs a long hold.
pub(crate) const SWITCH: &str = "migrate --switch --hold-ms 5000";
pub(crate) const BACK: &str = "migrate --back --hold-ms 5000";
pub(crate) const FOLLOWS: &str = "following the changes";

/// The command that begins a migration to `target`.
pub(crate) fn to(target: &Shards) -> String {
    let named = target.servers().iter().take(if target.mode() == Mode::Cluster { 1 } else { usize::MAX });
    named.fold("migrate".to_owned(), |words, server| format!("{words} --to redis://{}", server.address()))
}

/// One server with a weft, whose keys a target follows.
struct Scene {
    mover: Process,
    weft: Weft,
    operator: Operator,
    source: Shards,
    target: Shards,
}

impl Scene {
    fn start(mode: Mode) -> Self {
        let durable = ["--appendonly", "yes"];
        let (source, target) = (Shards::fixed_with(Flavor::main(), 1, &durable), Shards::start_with(mode, Flavor::main(), 3, &durable));
        let (weft, operator) = (Weft::start(&source), Operator::of(&source));
        fill(&mut weft.client());
        Self { mover: operator.until(&to(&target), FOLLOWS), weft, operator, source, target }
    }
}

/// The reply of the server that has the key of `command`.
fn directly(shards: &Shards, command: &str) -> Reply {
    shards.servers()[shards.shard_of(command.split(' ').nth(1).unwrap())].client().call(command)
}

#[test]
fn keys_go_there_back_and_there_again_and_no_client_notices() {
    for (flavor, count, mode, way) in
        WAYS.into_iter().flat_map(|way| [(Flavor::Redis7, 1, Mode::Cluster, way), (Flavor::Redis8, 2, Mode::Static, way)])
    {
        let (mut source, target) = (Shards::fixed(flavor, count), Shards::start(mode, Flavor::Valkey, 3));
        let (operator, wefts) = (Operator::of(&source), [0, 1].map(|_| Weft::start(&source)));
        fill(&mut wefts[0].client());
        let (before, mut printed) = (values::fill(&mut wefts[0].client(), flavor == Flavor::Redis8), String::new());
        while_counting(&wefts.each_ref(), || {
            let mut mover = operator.until(&format!("{} {way}", to(&target)), FOLLOWS);
            for (order, side) in [(SWITCH, "target"), (BACK, "source"), (SWITCH, "target")] {
                let told = operator.must_run(&format!("{order} --verify"));
                assert!(told.contains("No key differs") && told.contains(&format!("Clients work at the {side}")), "{told}");
                before.must_be_at(&mut wefts[1].client());
            }
            printed = operator.must_run("migrate --finish");
            mover.must_succeed(PATIENCE);
            assert!(!mover.log().contains("bypass") && !mover.log().contains("beginning again"), "{}", mover.log());
        });
        let with_old_file = Weft::start(&source);
        (0..count).for_each(|index| source.server(index).process().kill());
        let with_new_file = Weft::setup(&target).before(printed.split_once("topology:").unwrap().1).start();
        for (weft, turn) in wefts.iter().chain([&with_old_file, &with_new_file]).zip(1..) {
            must_be_filled(&mut weft.client());
            before.must_be_at(&mut weft.client());
            weft.client().must_int("INCR last", turn);
        }
    }
}

#[test]
fn the_lag_is_a_metric_that_grows_while_no_mover_runs() {
    let (source, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 2));
    let admin = Administered::with(Weft::setup(&source));
    let lag = || admin.metric("weft_migration_lag_seconds");
    assert_eq!(lag(), 0.0);
    let mut mover = Operator::of(&source).until(&to(&target), FOLLOWS);
    eventually(PATIENCE, "the mover has reported a lag", || lag() > 0.0);
    mover.kill();
    let reported = lag();
    eventually(2 * PATIENCE, "the lag grows", || lag() > reported + 1.0);
}

#[test]
fn what_clients_have_begun_goes_on_after_each_switch() {
    let scene = Scene::start(Mode::Cluster);
    let [mut client, mut queued, mut blocked, mut watching, mut subscriber] = std::array::from_fn(|_| scene.weft.client());
    subscriber.call("SUBSCRIBE news");
    for (order, turn) in [(SWITCH, 1), (BACK, 2)] {
        let page = client.call("SCAN 0 MATCH k:* COUNT 300");
        queued.must_ok("MULTI");
        ["INCR a", "INCR b", "COPY a c REPLACE"].into_iter().for_each(|command| queued.must_queue(command));
        blocked.send("BLPOP list other 0");
        watching.must_ok("WATCH a");
        scene.operator.must_run(order);
        queued.must_reply("EXEC", Reply::array([turn, turn, 1]));
        client.must_int("RPUSH other job", 1);
        assert_eq!(blocked.receive(), Reply::array(["other", "job"]));
        watching.must_ok("MULTI");
        watching.must_reply("EXEC", Reply::NilArray);
        subscriber.must_be_closed();
        subscriber = scene.weft.client();
        subscriber.call("SUBSCRIBE news");
        eventually(PATIENCE, "it is subscribed", || client.call("PUBLISH news now") == 1.into());
        assert_eq!(subscriber.receive(), Reply::array(["message", "news", "now"]));
        assert_eq!(scan_on(&mut client, page).len(), FILLED);
        client.must_int("DBSIZE", FILLED as i64 + 3);
        assert_eq!(scene.weft.client().call("SELECT 1") == Reply::ok(), order == BACK);
    }
}

#[test]
fn a_weft_with_the_file_of_the_target_works_where_the_others_do() {
    let Scene { mover: _mover, weft, operator, source: _source, target } = Scene::start(Mode::Cluster);
    let early = Weft::start(&target);
    for (order, turn) in [(SWITCH, 0), (BACK, 3), ("migrate --cancel", 6)] {
        let late = Weft::start(&target);
        operator.must_run(order);
        [&weft, &early, &late].into_iter().zip(turn + 1..).for_each(|(weft, count)| weft.client().must_int("INCR n", count));
    }
}

#[test]
fn verify_names_the_keys_that_were_changed_behind_its_back() {
    let scene = Scene::start(Mode::Cluster);
    scene.weft.client().call("XADD stream 1 a 1");
    scene.operator.must_run("migrate --verify");
    let changes = [
        ("SET k:1 other", "`k:1` in database 0 differs: its copy has another value"),
        ("DEL k:2", "`k:2` in database 0 differs: its copy is missing"),
        ("EXPIRE k:3 9999", "`k:3` in database 0 differs: its copy has another expiry"),
        ("SET extra v", "`extra` in database 0 differs: only its copy exists"),
        ("XSETID stream 9", "`stream` in database 0 differs: its copy has another value"),
    ];
    changes.iter().for_each(|(change, _)| drop(directly(&scene.target, change)));
    let told = scene.operator.must_fail(&format!("{SWITCH} --verify"), "keys that differ: 5");
    assert!(changes.iter().all(|(_, finding)| told.contains(finding)), "{told}");
    assert!(scene.operator.must_run("migrate --status").contains("Clients work at the source"));
    let _next = scene.operator.until("migrate --resume", FOLLOWS);
    scene.operator.must_run("migrate --verify");
    eventually(PATIENCE, "the first mover ends", || scene.mover.log().contains("has taken over"));
}

#[test]
fn writes_that_bypass_weft_are_counted_while_keys_keep_expiring() {
    let scene = Scene::start(Mode::Static);
    scene.operator.must_run(SWITCH);
    let (mut client, mut past) = (scene.weft.client(), scene.source.servers()[0].client());
    for number in 0..2000 {
        client.must_ok(&format!("SET brief:{number} v PX {}", 1000 + number));
    }
    for number in 0..2000 {
        // Without a pause, so that keys expire during the mover's rounds too.
        let begun = Instant::now();
        while past.call(&format!("EXISTS brief:{number}")) == 1.into() {
            assert!(begun.elapsed() < PATIENCE, "brief:{number} expires at the source");
        }
        if number % 50 == 0 {
            past.must_ok(&format!("SET past:{number} v"));
        }
    }
    let told = scene.operator.must_run(BACK);
    assert!(told.contains("Writes that bypassed weft, at the side that did not serve: 40"), "{told}");
}

#[test]
fn a_write_that_bypasses_weft_is_reported_and_an_expiry_is_not() {
    let scene = Scene::start(Mode::Static);
    let (administered, mut past) = (Administered::with(Weft::setup(&scene.source)), scene.source.servers()[0].client());
    past.must_ok("SET early v");
    scene.operator.must_fail(SWITCH, &past.local_address().to_string());
    scene.operator.must_run(&format!("{SWITCH} --accept writers"));
    scene.weft.client().must_bulk("GET early", "v");
    scene.weft.client().must_int("PEXPIRE early 500", 1);
    eventually(PATIENCE, "it expires at the source", || past.call("EXISTS early") == 0.into());
    past.must_ok("SET k:1 past");
    eventually(PATIENCE, "it is told", || scene.mover.log().contains(&format!("`k:1`, from {}", past.local_address())));
    let counted = "Writes that bypassed weft, at the side that did not serve: 1";
    eventually(PATIENCE, "the console shows it", || administered.answer_to("GET /console.json", "Host: localhost\r\n").2.contains(counted));
    administered.must_report(&["migration_bypassed"]);
    assert!(scene.operator.must_run(BACK).contains(counted));
    must_be_filled(&mut scene.weft.client());
}

#[test]
fn a_migration_whose_mover_has_died_is_a_problem_and_hides_no_other() {
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
    let operator = Operator::of(&source);
    // With this clock, the mover's last report is over a minute old at once.
    let clock = Clock::ahead_by(-100);
    let mut command = std::process::Command::new(binary());
    command.current_dir(operator.path("")).args(to(&target).split(' ')).envs(clock.environment());
    let mut mover = Process::start("weft migrate", command, operator.path("mover.log").into());
    eventually(5 * PATIENCE, FOLLOWS, || mover.log().contains(FOLLOWS));
    mover.kill();
    let admin = Administered::start(&source);
    source.servers()[0].client().must_ok("CONFIG SET maxmemory 1");
    admin.must_report(&["migration_stopped", "memory_full"]);
}

#[test]
fn the_way_back_discards_a_forgotten_consumer_and_a_key_of_another_database() {
    let scene = Scene::start(Mode::Cluster);
    let (mut client, mut past) = (scene.weft.client(), scene.source.servers()[0].client());
    ["XADD jobs 1 a 1", "XGROUP CREATE jobs group 0"].into_iter().for_each(|command| drop(client.call(command)));
    scene.operator.must_run(SWITCH);
    let taken = past.call("XREADGROUP GROUP group me STREAMS jobs >");
    eventually(PATIENCE, "it is told", || scene.mover.log().contains("the group of a stream"));
    ["SELECT 3", "SET ghost v"].into_iter().for_each(|command| past.must_ok(command));
    scene.operator.must_run(BACK);
    client.must_reply("XREADGROUP GROUP group me STREAMS jobs >", taken);
    past.must_nil("GET ghost");
    scene.operator.must_run("migrate --verify");
}

#[test]
fn the_progress_counts_only_the_keys_of_clients() {
    let [source, target] = [2, 1].map(|count| Shards::fixed(Flavor::main(), count));
    let weft = Weft::start(&source);
    fill(&mut weft.client());
    weft.client().call(&["SCRIPT", "LOAD", "return 1"]);
    let operator = Operator::of(&source);
    let counted = format!(" of {FILLED} keys copied");
    let mover = operator.until(&format!("{} --rate 10", to(&target)), &counted);
    assert!(mover.log().contains(&format!("copying {FILLED} keys")), "{}", mover.log());
    eventually(PATIENCE, "the layout has the progress", || operator.must_run("migrate --status").contains(&counted));
}

#[test]
fn the_target_sends_the_key_events_of_the_source() {
    let scene = Scene::start(Mode::Static);
    scene.source.servers()[0].client().must_ok("CONFIG SET notify-keyspace-events Ex");
    scene.operator.must_run(SWITCH);
    for server in scene.target.servers() {
        server.client().must_reply("CONFIG GET notify-keyspace-events", Reply::array(["notify-keyspace-events", "xE"]));
    }
}
