//! Backups under transfers through two wefts, each restored into another shape. `WEFT_BACKUPS` says how many each test makes.

use super::bank::{Bank, TELLERS, must_be_prefix};
use super::*;
use crate::ops::copier::WAYS;
use crate::support::Move;

/// Makes backups of shards in `mode`, while `trouble` acts on the shards, a weft and the command. Then restores and checks each.
fn must_be_instants(mode: Mode, may_fail: bool, trouble: impl Fn(usize, &mut Shards, &mut Weft, &mut Process)) {
    let durable: &[&str] = if may_fail { &["--appendonly", "yes"] } else { &[] };
    let mut shards = Shards::start_with(mode, Flavor::main(), 3, durable);
    let (operator, mut wefts) = (Operator::of(&shards), [0, 1].map(|_| Weft::setup(&shards).set("workers", 1).start()));
    let mut backups: Vec<(String, [i64; TELLERS])> = Vec::new();
    Bank::run(wefts.each_ref().map(Weft::address), may_fail, |bank| {
        for turn in 0..std::env::var("WEFT_BACKUPS").map_or(6, |count| count.parse().unwrap()) {
            let (folder, before) = (operator.path(&turn.to_string()), bank.acknowledged());
            let mut run = operator.begin(&format!("{BACKUP} {folder} --rate 200 {}", WAYS[turn % 2]));
            eventually(PATIENCE, "it has begun", || Path::new(&folder).exists());
            trouble(turn, &mut shards, &mut wefts[0], &mut run);
            if run.exit_status().is_none_or(|status| status.code().is_some()) {
                run.must_succeed(5 * PATIENCE);
            } else if !Path::new(&folder).join("backup.weft").exists() {
                operator.must_fail(&format!("backup --verify {folder}"), "backup");
                operator.must_run(&format!("{BACKUP} {folder}"));
            }
            backups.push((folder, before));
        }
    });
    let shapes = [Shards::fixed(Flavor::Valkey, 1), Shards::fixed(Flavor::main(), 2), Shards::cluster(Flavor::main(), 4)];
    for ((folder, before), target) in backups.into_iter().zip(shapes.iter().cycle()) {
        println!("{}", operator.must_run(&format!("backup --verify {folder}")).trim_end());
        must_be_prefix(&mut restored(&folder, target).client(), before);
        target.servers().iter().for_each(|server| server.client().must_ok("FLUSHALL"));
    }
}

#[test]
fn each_backup_is_a_prefix_of_the_transfers() {
    Mode::ALL.into_iter().for_each(|mode| must_be_instants(mode, false, |_, _, _, _| {}));
}

#[test]
fn also_while_a_weft_the_command_or_a_shard_is_killed() {
    for mode in Mode::ALL {
        must_be_instants(mode, true, |turn, shards, weft, run| match turn % 3 {
            0 => {
                weft.process().kill();
                weft.start_again();
            }
            1 => run.kill(),
            _ => {
                shards.server(1).process().kill();
                shards.server(1).restart();
            }
        });
    }
}

#[test]
fn also_while_slots_move() {
    must_be_instants(Mode::Cluster, true, |_, shards, _, run| {
        for key in (0..40).cycle().map(|account| format!("account:{account}")).take_while(|_| run.exit_status().is_none()) {
            let (home, other) = (shards.shard_of(&key), (shards.shard_of(&key) + 1) % 3);
            for (from, to) in [(home, other), (other, home)] {
                Move::begin(shards, &key, from, to).complete();
            }
        }
    });
}

#[test]
fn a_slot_that_is_half_moved_is_read_and_written_at_both_nodes() {
    let [shards, target] = [0, 1].map(|_| Shards::cluster(Flavor::main(), 3));
    let (operator, home) = (Operator::of(&shards), shards.shard_of("t"));
    shards.servers()[home].client().must_ok("MSET {t}moved 1 {t}left 2");
    let [read, written] = [&shards, &target].map(|shards| Move::begin(shards, "t", home, (home + 1) % 3));
    read.move_key("{t}moved");
    operator.must_run(&format!("{BACKUP} b"));
    let weft = restored(&operator.path("b"), &target);
    written.complete();
    weft.client().must_reply("MGET {t}moved {t}left", Reply::array(["1", "2"]));
}

#[test]
fn what_trackers_do_not_hear_is_in_the_backup() {
    // With many streams, the copier does not keep all names.
    for (streams, way) in [(3, "--read stream"), (3, "--read scan"), (11_000, "--read scan")] {
        let (shards, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 1));
        let mut client = shards.servers()[0].client();
        let mut each = |call: &str| client.must_nil(&["EVAL", &format!("for i = 1, {streams} do redis.call({call}) end"), "0"]);
        each("'XADD', i, 1, 'a', 1");
        let (wire, operator, mut run) = held_before_cut(&shards, way);
        each("'XSETID', i, 7");
        client.must_ok("XGROUP CREATE 2 group 0");
        client.call("XREADGROUP GROUP group me STREAMS 2 >");
        wire.release();
        run.must_succeed(5 * PATIENCE);
        let weft = restored(&operator.path("b"), &target);
        weft.client().must_int("XACK 2 group 1", 1);
        weft.client().must_nil(&["EVAL", &format!("for i = 1, {streams} do assert(redis.pcall('XADD', i, 6, 'a', 1).err) end"), "0"]);
    }
}

#[test]
fn a_script_over_shards_with_a_long_stream_causes_no_search_for_streams() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, [stream, other]) = (Weft::start(&shards), [0, 1].map(|index| shards.key_on(index, "k")));
    let fill = "for i = 1, 11000 do redis.call('XADD', '{' .. KEYS[1] .. '}' .. i, 1, 'a', 1) redis.call('XADD', KEYS[1], i, 'a', i) end";
    shards.servers()[0].client().must_nil(&["EVAL", fill, "1", &stream]);
    let (wire, _operator, mut run) = held_before_cut(&shards, "--read scan");
    weft.client()
        .must_int(&["EVAL", "redis.call('XADD', KEYS[1], '*', 'a', 1) return redis.call('INCR', KEYS[2])", "2", &stream, &other], 1);
    assert!(shards.servers().iter().any(|server| server.calls("xsetid") > 0));
    wire.release();
    run.must_succeed(5 * PATIENCE);
    assert!(!run.log().contains("streams copied again") && shards.servers()[0].calls("dump") < 20_000, "{}", run.log());
}

#[test]
fn swapped_databases_make_it_begin_again() {
    let (shards, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 1));
    shards.servers()[0].client().must_ok("SET k v");
    let (wire, operator, mut run) = held_before_cut(&shards, "--read auto");
    shards.servers()[0].client().must_ok("SWAPDB 0 4");
    wire.release();
    run.must_succeed(PATIENCE);
    let weft = restored(&operator.path("b"), &target);
    let mut client = weft.client();
    client.must_int("DBSIZE", 0);
    client.must_ok("SELECT 4");
    client.must_bulk("GET k", "v");
}

#[test]
fn a_pause_ends_by_itself_and_its_cut_is_dropped() {
    let (shards, target) = (Shards::fixed(Flavor::main(), 1), Shards::fixed(Flavor::main(), 1));
    let (wire, operator) = behind_wire(&shards);
    shards.servers()[0].client().must_ok("SET k before");
    // Only a cut lists the lock set. Any weft that comes to this port checks it.
    wire.set(Way::Requests, "SMEMBERS\r\n$8\r\n__weft:g", Fault::Hold);
    let mut run = operator.begin("backup --to b --hold-ms 1000");
    wire.must_spring();
    shards.servers()[0].client().must_ok("SET k after");
    wire.release();
    run.must_succeed(5 * PATIENCE);
    assert!(run.log().contains("dropped, because the pause ran out"), "{}", run.log());
    restored(&operator.path("b"), &target).client().must_bulk("GET k", "after");
}

#[test]
fn an_operators_pause_outlasts_the_backup() {
    for is_early in [true, false] {
        let shards = Shards::fixed(Flavor::main(), 2);
        let pause = || shards.servers()[1].client().must_ok("CLIENT PAUSE 600000 WRITE");
        if is_early {
            pause();
        }
        let (wire, _operator, mut run) = held_before_cut(&shards, "--read scan");
        if !is_early {
            pause();
        }
        wire.release();
        run.must_succeed(5 * PATIENCE);
        assert!(shards.servers()[0].calls("client|unpause") > 0);
        assert_eq!(shards.servers()[1].calls("client|unpause"), 0);
    }
}

/// A backup into `b` that has copied all keys, and is about to pause.
pub(crate) fn held_before_cut(shards: &Shards, way: &str) -> (FaultProxy, Operator, Process) {
    let (wire, operator) = behind_wire(shards);
    wire.set(Way::Requests, "4000\r\n$5\r\nWRITE", Fault::Hold);
    let run = operator.begin(&format!("{BACKUP} b {way}"));
    wire.must_spring();
    (wire, operator, run)
}

pub(crate) fn behind_wire(shards: &Shards) -> (FaultProxy, Operator) {
    let wire = FaultProxy::start(shards.servers()[0].address());
    let file = format!("topology: {}", shards.topology().replace(&shards.servers()[0].address().to_string(), &wire.address().to_string()));
    (wire, Operator::with(&file))
}
