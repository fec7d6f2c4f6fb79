//! The shards store the affinity rules, and a reshard or a migration changes them while clients work.

use super::layout::{listing, must_refuse};
use super::*;
use crate::ops::migrate::{BACK, FOLLOWS, SWITCH, to};
use crate::support::{Fault, FaultProxy, Way};

/// The rule that puts all keys of [`fill`] on one shard, as an order and for a file.
const GROUP: &str = "--affinity k:* --hold-ms 5000";
const GROUPED: &str = "['k:*']";

fn scene() -> (Shards, Weft) {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    fill(&mut weft.client());
    (shards, weft)
}

fn counts(shards: &Shards) -> Vec<usize> {
    shards.servers().iter().map(count).collect()
}

#[track_caller]
fn must_be_grouped(shards: &Shards, weft: &Weft) {
    must_be_filled(&mut weft.client());
    let counts = counts(shards);
    assert!(counts.contains(&FILLED) && counts.iter().sum::<usize>() == FILLED, "{counts:?}");
}

#[track_caller]
fn must_not_start(mut weft: Weft, why: &str) -> Weft {
    assert_eq!(weft.process().must_exit().code(), Some(64));
    let log = weft.process().log();
    assert!(log.contains(why), "{log}");
    weft
}

#[test]
fn a_file_with_another_rule_is_refused_until_a_reshard_has_moved_the_keys() {
    let (shards, weft) = scene();
    let edited = Weft::setup(&shards).set("affinity", GROUPED);
    let refused = must_not_start(edited.clone().begin(), "its keys are placed by `affinity: []`");
    let elsewhere = FILLED - counts(&shards)[shards.shard_of("k")];
    let printed = must_reshard(&refused, GROUP);
    assert!(printed.contains(&format!("; {elsewhere} keys have moved")) && printed.contains("# affinity: [\"k:*\"]"), "{printed}");
    let mut outdated = Weft::start(&shards);
    eventually(PATIENCE, "weft warns", || outdated.process().log().contains("follows the rules of the shards"));
    for weft in [&weft, &outdated, &edited.start()] {
        must_be_grouped(&shards, weft);
    }
}

#[test]
fn a_weft_with_another_rule_that_starts_before_its_shards_never_uses_them() {
    let (mut shards, _first) = scene();
    for index in 0..3 {
        shards.servers()[index].save();
        shards.server(index).process().kill();
    }
    let weft = Weft::setup(&shards).set("affinity", GROUPED).set("upstream.reply_timeout_ms", 300).start();
    let home = shards.shard_of("k");
    shards.server(home).restart();
    let reply = weft.client().call("GET k:1");
    assert!(matches!(reply, Reply::Error(_)), "{reply:?}");
}

/// Shards as version 0.3.0 leaves them, where `rules` have placed the [`RARE`] keys among many others. The weft has stopped.
fn without_stored_rules(rules: &'static str) -> (Shards, Weft) {
    let shards = Shards::fixed(Flavor::main(), 3);
    let mut weft = Weft::setup(&shards).set("affinity", rules).start();
    fill(&mut weft.client());
    for key in RARE.split(' ') {
        weft.client().must_ok(&format!("SET {key} v"));
    }
    weft.process().kill();
    drop_stored_rules(&shards);
    (shards, weft)
}

/// Takes the rules out of the layout, as each change by version 0.3.0 does.
fn drop_stored_rules(shards: &Shards) {
    let strip = r#"local text, count = redis.call('GET', KEYS[1]):gsub('"rules1":%d+,', ''):gsub(',"affinity":%b[]', '')
        redis.call('SET', KEYS[1], text) return count"#;
    for server in shards.servers() {
        server.client().must_int(&["EVAL", strip, "1", "__weft:m"], 1);
    }
}

#[track_caller]
fn must_store_no_rules(shards: &Shards) {
    for server in shards.servers() {
        assert_eq!(layout_at(server).unwrap().affinity, None);
    }
}

#[track_caller]
fn must_reject_file(operator: &Operator, args: &str, why: &str) {
    let mut run = operator.begin(args);
    assert!(run.must_exit().code() == Some(64) && run.log().contains(why), "{args}: {}", run.log());
}

const RARE: &str = "g:1 g:2 g:3 g:4 g:5 g:6";

#[test]
fn an_upgrade_with_a_new_rule_for_few_keys_is_refused() {
    let (shards, unchanged) = without_stored_rules("[]");
    must_not_start(Weft::setup(&shards).set("affinity", "['g:*']").begin(), "written without an `affinity` rule");
    must_reshard(&unchanged, "--affinity g:*");
    Weft::start(&shards).client().must_int(&format!("EXISTS {RARE}"), 6);
}

#[test]
fn an_upgrade_that_lacks_a_rule_does_not_lock_out_the_right_file() {
    let (shards, _stopped) = without_stored_rules("['g:*']");
    let mut wrong = Weft::start(&shards);
    eventually(PATIENCE, "weft warns", || wrong.process().log().contains("where weft does not look for them"));
    Weft::setup(&shards).set("affinity", "['g:*']").start().client().must_int(&format!("EXISTS {RARE}"), 6);
}

#[test]
fn no_command_stores_the_rules_of_a_file_that_lacks_one() {
    let (shards, _stopped) = without_stored_rules("['g:*']");
    let target = Shards::fixed(Flavor::main(), 2);
    let operator = Operator::of(&shards);
    for args in ["reshard --affinity job:*", "reshard --weights s0=2", &to(&target)] {
        must_reject_file(&operator, args, "may lack an `affinity` rule");
        must_store_no_rules(&shards);
    }
    Weft::setup(&shards).set("affinity", "['g:*']").start().client().must_int(&format!("EXISTS {RARE}"), 6);
}

#[test]
fn doubtful_rules_do_not_reach_a_server_that_has_lost_the_layout() {
    let (shards, _stopped) = without_stored_rules("['g:*']");
    let server = &shards.servers()[0];
    server.client().must_ok("CONFIG SET maxmemory-policy allkeys-lru");
    let _wrong = Weft::start(&shards);
    server.client().must_int("DEL __weft:m", 1);
    eventually(PATIENCE, "the layout is back", || layout_at(server).is_some());
    must_store_no_rules(&shards);
}

#[test]
fn a_check_refuses_the_rules_that_a_start_refuses() {
    let (shards, _stopped) = without_stored_rules("[]");
    let edited = Operator::with(&format!("affinity: ['g:*']\ntopology: {}", shards.topology()));
    must_reject_file(&edited, "check --shards --config proxy.yaml", "written without an `affinity` rule");
    edited.must_run("check --shards --config proxy.yaml --accept-strays");
    Operator::of(&shards).must_run("check --shards --config proxy.yaml");
    must_store_no_rules(&shards);
}

#[test]
fn a_weft_that_starts_with_other_rules_does_not_lock_out_a_running_one() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let running = Weft::setup(&shards).set("affinity", "['cart:*']").start();
    fill(&mut running.client());
    drop_stored_rules(&shards);
    for rules in ["['cart:*', 'job:*']", "[]"] {
        must_not_start(Weft::setup(&shards).set("affinity", rules).begin(), "uses it with other `affinity` rules");
        must_store_no_rules(&shards);
    }
    must_be_filled(&mut running.client());
}

#[test]
fn an_upgrade_needs_the_rules_of_the_running_wefts() {
    let (shards, _stopped) = without_stored_rules("['c:{i}:*']");
    let mut release = shards.servers()[1].client();
    release.must_ok("CLIENT SETNAME weft-v2244261115d6a37-ff6b2cbff254");
    must_not_start(Weft::setup(&shards).begin(), "uses it with other `affinity` rules");
    must_be_filled(&mut Weft::setup(&shards).set("affinity", "['c:{i}:*']").start().client());
}

#[test]
fn a_reshard_does_not_take_its_new_rule_for_one_that_has_placed_the_keys() {
    let (_shards, edited) = without_stored_rules("['unsampled:*']");
    must_refuse(&edited, "--affinity unsampled:*", "take `unsampled:*` out");
}

#[test]
fn rules_come_and_go_and_no_client_notices() {
    let (shards, weft) = scene();
    let other = Weft::start(&shards);
    let before = counts(&shards);
    while_counting(&[&weft, &other], || {
        must_reshard(&weft, &format!("{GROUP} --affinity {{counter}}-* --affinity dramatiq"));
        must_be_grouped(&shards, &other);
        let printed = must_reshard(&other, "--remove-affinity k:* --remove-affinity {counter}-* --hold-ms 5000");
        assert!(printed.contains("# affinity: [\"dramatiq\"]\n"), "{printed}");
    });
    assert_eq!(counts(&shards), before);
    must_be_filled(&mut weft.client());
}

#[test]
fn what_clients_have_begun_goes_on_under_the_new_rules() {
    let (shards, weft) = scene();
    let home = shards.shard_of("g");
    let [near, kept_key] = ["g:near", "g:kept"].map(|name| shards.key_on(home, name));
    let [far, list, lost_key, cached] = ["g:far", "g:list", "g:lost", "g:cached"].map(|name| shards.key_on((home + 1) % 3, name));
    let script = ["EVAL", "return redis.call('INCR', redis.call('GET', KEYS[1]))", "1", near.as_str()];
    let proven = ["EVAL", "return redis.call('INCR', ARGV[1])", "1", near.as_str(), far.as_str()];
    let [mut client, mut queued, mut blocked, mut kept, mut lost, mut subscriber] = std::array::from_fn(|_| weft.client());
    client.must_ok(&format!("SET {near} {far}"));
    subscriber.call(&format!("SSUBSCRIBE {far}"));
    for (flag, sum) in [("--affinity", 0_i64), ("--remove-affinity", 4)] {
        let page = client.call("SCAN 0 MATCH k:* COUNT 100000");
        client.must_int(&script, sum + 1);
        queued.must_ok("MULTI");
        queued.must_queue(&script);
        queued.must_queue(&proven);
        blocked.send(&format!("BLPOP {list} 0"));
        kept.must_ok(&format!("WATCH {kept_key}"));
        lost.must_ok(&format!("WATCH {lost_key}"));
        let mut caching = weft.client_resp3();
        caching.must_ok("CLIENT TRACKING ON");
        caching.call(&format!("GET {cached}"));

        must_reshard(&weft, &format!("{flag} g:* {flag} k:* --hold-ms 5000"));

        queued.must_reply("EXEC", Reply::array([sum + 2, sum + 3]));
        client.must_int(&script, sum + 4);
        client.must_int(&format!("RPUSH {list} job"), 1);
        assert_eq!(blocked.receive(), Reply::array([list.as_str(), "job"]));
        kept.must_ok("MULTI");
        kept.must_reply("EXEC", Reply::Array(Vec::new()));
        lost.must_ok("MULTI");
        lost.must_reply("EXEC", Reply::NilArray);
        client.must_ok(&format!("SET {cached} v"));
        assert!(caching.receive_frame().starts_with(b">2\r\n$10\r\ninvalidate\r\n"));
        client.must_int(&format!("SPUBLISH {far} x"), 1);
        assert_eq!(subscriber.receive(), Reply::array(["smessage", far.as_str(), "x"]));
        assert_eq!(scan_on(&mut client, page).len(), FILLED);
    }
}

#[test]
fn a_change_of_rules_invalidates_what_scripts_have_read_in_their_groups() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("affinity", "['g:*']").start();
    // The keys stay on their shard, so the reshard itself causes no invalidation.
    let [pointer, target] = ["g:pointer", "g:target"].map(|name| shards.key_on(shards.shard_of("g"), name));
    let mut writer = weft.client();
    writer.must_ok(&["MSET", &pointer, &target, &target, "old"]);
    let [mut scripted, mut plain] = std::array::from_fn(|_| weft.client_resp3());
    scripted.must_ok("CLIENT TRACKING ON");
    scripted.must_bulk(&["EVAL", "return redis.call('GET', redis.call('GET', KEYS[1]))", "1", &pointer], "old");
    plain.must_ok("CLIENT TRACKING ON");
    plain.must_bulk(&["GET", &target], "old");

    must_reshard(&weft, "--remove-affinity g:* --hold-ms 5000");

    writer.must_ok(&["SET", &target, "new"]);
    assert_eq!(scripted.receive(), Reply::Push(vec!["invalidate".into(), Reply::Nil]));
    assert_eq!(plain.receive(), Reply::Push(vec!["invalidate".into(), Reply::array([target.as_str()])]));
}

#[test]
fn a_killed_change_of_rules_is_cancelled_or_run_again() {
    let (shards, weft) = scene();
    let before = counts(&shards);
    let interrupt = || {
        let mut run = begin(weft.folder(), &format!("{GROUP} --rate 5"));
        eventually(PATIENCE, "keys are copied", || counts(&shards) != before);
        run.kill();
        must_be_filled(&mut weft.client());
        weft.client().must_int("DBSIZE", FILLED as i64);
    };
    interrupt();
    must_refuse(&weft, "--affinity bullmq", "another reshard is under way");
    assert!(must_reshard(&weft, "--cancel").contains("# affinity: []"));
    assert_eq!(counts(&shards), before);
    interrupt();
    must_reshard(&weft, &format!("{GROUP} --rate 0"));
    must_be_grouped(&shards, &weft);
}

#[test]
fn another_order_of_rules_does_not_pass_for_the_interrupted_change() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::setup(&shards).set("affinity", "['cart:1*', 'cart:{user}:*']").start();
    fill(&mut weft.client());
    let change = format!("--affinity job:* {GROUP}");
    let mut run = begin(weft.folder(), &format!("{change} --rate 5"));
    eventually(PATIENCE, "the change begins", || layout_at(&shards.servers()[0]).is_some_and(|layout| layout.reshard.is_some()));
    run.kill();
    for other in ["--remove-affinity cart:1* --affinity cart:1*", "--affinity k:* --affinity job:*"] {
        must_refuse(&weft, &format!("{other} --rate 0"), "another reshard is under way");
    }
    must_reshard(&weft, &format!("{change} --rate 0"));
    must_be_grouped(&shards, &weft);
}

#[test]
fn nothing_is_lost_when_the_command_dies_on_either_side_of_the_switch() {
    for (way, order) in [(Way::Requests, "--resume"), (Way::Replies, "--cancel")] {
        let (shards, weft) = scene();
        let wire = FaultProxy::start(shards.servers()[0].address());
        let mut file = Weft::setup(&shards).through(&wire, &shards.servers()[0]).start();
        file.process().kill();
        wire.set(way, "\"phase\":\"cleaning\"", Fault::Hold);
        let mut run = begin(file.folder(), "--affinity k:* --hold-ms 3000");
        wire.must_spring();
        run.kill();
        let key = shards.key_on((shards.shard_of("k") + 1) % 3, "k:n");
        weft.client().must_int(&format!("INCR {key}"), 1);
        wire.release();
        must_reshard(&weft, order);
        weft.client().must_bulk(&format!("GETDEL {key}"), "1");
        must_be_grouped(&shards, &weft);
    }
}

#[test]
fn a_decided_transaction_of_a_dead_weft_joins_its_group() {
    let (shards, weft) = scene();
    let mut dying = Weft::setup(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    let [a, b] = [0, 1].map(|shard| shards.key_on(shard, "g:"));
    let mut client = dying.client();
    client.send(&format!("MSET {a} v {b} v"));
    dying.process().must_exit();
    must_reshard(&weft, "--affinity g:* --hold-ms 5000");
    shards.servers()[shards.shard_of("g")].client().must_reply(&format!("MGET {a} {b}"), Reply::array(["v", "v"]));
}

#[test]
fn a_single_server_takes_any_rules_and_grows_with_new_ones() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let new = Server::start(Flavor::main(), &[]);
    let weft = Weft::start(&shards);
    fill(&mut weft.client());
    let mut other = Weft::setup(&shards).set("affinity", "[bullmq]").start();
    must_be_filled(&mut other.client());
    must_refuse(&weft, &add(&new), "has other `affinity` rules");
    other.process().kill();
    must_reshard(&weft, &format!("{} {GROUP} --weights new=2", add(&new)));
    must_be_filled(&mut weft.client());
    assert_eq!([&shards.servers()[0], &new].map(count), [0, FILLED]);
}

#[test]
fn a_backup_and_a_restore_go_by_the_stored_rules() {
    let (shards, mut weft) = scene();
    must_reshard(&weft, GROUP);
    let operator = Operator::of(&shards);
    assert!(!operator.must_run("check --shards --config proxy.yaml").contains("sampled keys"));
    operator.must_run("backup --to saved --hold-ms 5000");
    weft.client().must_ok("FLUSHALL");
    weft.process().kill();
    operator.must_run("restore --from saved");
    must_be_grouped(&shards, &Weft::start(&shards));
}

#[test]
fn each_side_of_a_migration_has_its_own_rules() {
    let source = Shards::fixed(Flavor::main(), 2);
    let target = Shards::fixed(Flavor::main(), 3);
    let operator = Operator::of(&source);
    let weft = Weft::start(&source);
    fill(&mut weft.client());
    while_counting(&[&weft], || {
        operator.until(&format!("{} --affinity k:* --affinity {{counter}}-*", to(&target)), FOLLOWS).kill();
        operator.must_fail(&format!("{} --affinity bullmq", to(&target)), "other `affinity` rules is under way");
        let _mover = operator.until("migrate --resume", FOLLOWS);
        for order in [SWITCH, BACK, SWITCH] {
            assert!(operator.must_run(&format!("{order} --verify")).contains("No key differs"));
            must_be_grouped(&target, &weft);
        }
        assert!(operator.must_run("migrate --finish").ends_with("\naffinity: [\"k:*\", \"{counter}-*\"]\n"));
    });
    must_be_grouped(&target, &Weft::start(&source));
}

#[test]
fn keys_go_from_twemproxys_placement_to_rules_and_on_to_a_cluster() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let pool = listing(&[("s0", &shards.servers()[0]), ("s1", &shards.servers()[1])]) + "\n    distribution: ketama";
    let weft = Weft::setup(&shards).before(&pool).start();
    fill(&mut weft.client());
    must_reshard(&weft, GROUP);
    must_be_grouped(&shards, &weft);

    let cluster = Shards::cluster(Flavor::main(), 3);
    let operator = Operator::of(&shards);
    operator.must_fail(&format!("{} --affinity bullmq", to(&cluster)), "takes no `affinity` rules");
    operator.must_run(&format!("{} --accept affinity --switch --hold-ms 5000", to(&cluster)));
    let of_cluster = Weft::start(&cluster);
    operator.must_run(BACK);
    must_be_grouped(&shards, &of_cluster);
    operator.must_run(SWITCH);
    operator.must_run("migrate --finish");
    for weft in [&weft, &of_cluster, &Weft::start(&cluster)] {
        must_be_filled(&mut weft.client());
    }
}

#[test]
fn a_stalled_weft_never_writes_by_the_old_rules() {
    let (shards, weft) = scene();
    let mut stalled = Weft::start(&shards);
    let mut client = stalled.client();
    let key = shards.key_on((shards.shard_of("k") + 1) % 3, "k:n");
    client.must_int(&format!("INCR {key}"), 1);
    stalled.process().pause();
    client.send(&format!("INCR {key}"));
    assert!(must_reshard(&weft, GROUP).contains("does not answer; it is cut off"));
    stalled.process().resume();
    let reply = client.receive();
    assert!(matches!(reply, Reply::Integer(2) | Reply::Error(_)), "{reply:?}");
    eventually(PATIENCE, "it has the new layout", || stalled.process().log().contains("a new layout"));
    client.must_bulk(&format!("GETDEL {key}"), if reply == Reply::Integer(2) { "2" } else { "1" });
    must_be_grouped(&shards, &stalled);
}
