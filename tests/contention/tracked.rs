//! Watches that share a connection, and EXECs that commit as a group: each client still hears the truth about its own keys.

use std::thread;

use super::{counted, exec, increments, must_have_no_locks};
use crate::faults::moves::Move;
use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Setup, Shards, Way, Weft, earlier, encode, eventually};

/// Enough for a last agent.
const MEMBERS: usize = 12;

const OWNER: &str = "1-1-1-1";
const NONE: [usize; 0] = [];

/// Clients that each have a tracked watch on a key of their own at each of two shards.
struct Scene {
    members: Vec<(Client, [String; 2])>,
    weft: Weft,
    wires: Vec<FaultProxy>,
    shards: Shards,
}

fn tracking(shards: &Shards) -> Setup {
    Weft::setup(shards).believing_its_map().set("workers", 1).set("transactions.track_watches_from", 1)
}

/// Runs one WATCH loop of `client` on other keys. Returns whether its watch was tracked.
fn go_round(shards: &Shards, client: &mut Client) -> bool {
    let ([a, b], before) = ([0, 1].map(|shard| shards.key_on(shard, "earlier")), counted(client, "watches_tracked"));
    client.must_ok(&["WATCH", &a, &b]);
    assert!(exec(client, &increments(&[&a, &b])).items().is_some());
    counted(client, "watches_tracked") > before
}

/// Sends `watch` until it is tracked.
fn must_track(shards: &Shards, client: &mut Client, watch: &str) {
    eventually(PATIENCE, "the watch is tracked", || {
        client.must_ok("UNWATCH");
        go_round(shards, client);
        let before = counted(client, "watches_tracked");
        client.must_ok(watch);
        counted(client, "watches_tracked") > before
    });
}

impl Scene {
    fn start(mode: Mode, flavor: Flavor) -> Self {
        let mut shards = Shards::start(mode, flavor, 2);
        let wires: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
        if mode == Mode::Cluster {
            shards.announce(&wires);
        }
        let weft = shards.servers().iter().zip(&wires).fold(tracking(&shards), |setup, (server, wire)| setup.through(wire, server)).start();
        let member = |index: usize| {
            let (mut client, [a, b]) = (weft.client(), [0, 1].map(|shard| shards.key_on(shard, &format!("own{index}:"))));
            [&a, &b].into_iter().for_each(|key| client.must_ok(&["SET", key, &(100 * index).to_string()]));
            must_track(&shards, &mut client, &format!("WATCH {a} {b}"));
            (client, [a, b])
        };
        Self { members: (0..MEMBERS).map(member).collect(), weft, wires, shards }
    }

    fn key(&self, member: usize, shard: usize) -> String {
        self.members[member].1[shard].clone()
    }

    fn shard(&self, index: usize) -> Client {
        self.shards.servers()[index].client()
    }

    /// The number of calls of `command` at a shard.
    fn calls(&self, shard: usize, command: &str) -> usize {
        let (info, name) = (self.shard(shard).call("INFO commandstats").text().unwrap(), format!("cmdstat_{command}:calls="));
        info.lines().find_map(|line| line.strip_prefix(&name)?.split(',').next()?.parse().ok()).unwrap_or(0)
    }

    /// Lets each member increment its keys. weft finds all EXECs at once.
    fn send(&mut self) {
        for (client, [a, b]) in &mut self.members {
            client.must_ok("MULTI");
            increments(&[a, b]).iter().for_each(|command| client.must_queue(command));
        }
        self.weft.process().pause();
        self.members.iter_mut().for_each(|(client, _)| client.send("EXEC"));
        self.weft.process().resume();
    }

    /// The members whose EXEC answers nil. The others must be applied once.
    #[track_caller]
    fn broken(&mut self) -> Vec<usize> {
        let is_broken = |(index, (client, keys)): (usize, &mut (Client, [String; 2]))| {
            let (reply, next) = (client.receive(), 100 * index as i64 + 1);
            assert!(reply == Reply::NilArray || reply == Reply::array([next, next]), "{index}: {reply:?}");
            keys.iter().for_each(|key| assert_eq!(client.call(&["GET", key]).text() == Some(next.to_string()), reply != Reply::NilArray));
            (reply == Reply::NilArray).then_some(index)
        };
        let broken = self.members.iter_mut().enumerate().filter_map(is_broken).collect();
        must_have_no_locks(&self.shards);
        broken
    }

    fn lost(&self) -> usize {
        counted(&mut self.weft.client(), "watches_lost")
    }
}

#[test]
fn only_members_whose_keys_were_written_break_and_the_others_commit_together() {
    for (mode, flavor) in
        Mode::ALL.into_iter().flat_map(|mode| [Flavor::Redis, Flavor::Redis8, Flavor::Valkey].map(|flavor| (mode, flavor)))
    {
        let mut scene = Scene::start(mode, flavor);
        let second = Weft::start(&scene.shards);
        let mut other = second.client();
        other.must_ok(&["SET", &scene.key(1, 0), "100"]);
        other.must_int(&["DEL", &scene.key(4, 1)], 1);
        other.must_ok(&["MSET", &scene.key(7, 0), "0", &scene.key(7, 1), "0"]);
        other.must_int(&["SETNX", &scene.key(9, 0), "0"], 0);
        // A further WATCH neither forgets a change, nor invents one. Its key is at a participant where nothing is written.
        [1, 2].into_iter().for_each(|index| scene.members[index].0.must_ok(&format!("WATCH more{index}")));
        let before = [0, 1].map(|shard| scene.calls(shard, "watch"));
        scene.send();
        assert_eq!((scene.broken(), scene.lost()), (vec![1, 4, 7], 0), "{mode:?} {flavor:?}");
        assert_eq!(scene.calls(0, "hexists") + scene.calls(1, "hexists"), 0, "no member has run alone");
        assert!((0..2).all(|shard| scene.calls(shard, "watch") > before[shard]));
    }
}

#[test]
fn a_write_just_before_the_groups_first_step_breaks_its_member_alone() {
    for (mode, shard) in Mode::ALL.into_iter().flat_map(|mode| [(mode, 0), (mode, 1)]) {
        let mut scene = Scene::start(mode, Flavor::Redis);
        scene.wires[shard].set(Way::Requests, "MULTI\r\n*", Fault::Hold);
        scene.send();
        scene.wires[shard].must_spring();
        scene.shard(shard).must_ok(&["SET", &scene.key(5, shard), "0"]);
        scene.wires[shard].release();
        assert_eq!((scene.broken(), scene.lost()), (vec![5], 0), "{mode:?} {shard}");
        // Elsewhere the next groups may meet the locks of this one, before its abort arrives.
        if (mode, shard) == (Mode::Cluster, 0) {
            assert_eq!(scene.calls(shard, "sismember"), 0, "the others have formed a new group");
        }
    }
}

#[test]
fn a_write_just_before_the_groups_watch_breaks_its_member_although_the_report_is_late() {
    for mode in Mode::ALL {
        let mut scene = Scene::start(mode, Flavor::Redis);
        let key = scene.key(5, 0);
        scene.wires[0].set(Way::Requests, "\r\nWATCH\r\n", Fault::Hold);
        scene.send();
        scene.wires[0].must_spring();
        scene.shard(0).must_ok(&["SET", &key, "0"]);
        scene.wires[0].release();
        assert_eq!(scene.broken(), [5], "{mode:?}");

        let mut scene = Scene::start(mode, Flavor::Redis);
        scene.wires[0].set(Way::Replies, "invalidate", Fault::Hold);
        scene.shard(0).must_ok(&["SET", &key, "0"]);
        scene.wires[0].must_spring();
        let before = scene.calls(0, "exists");
        scene.send();
        eventually(PATIENCE, "the shard has answered for each member", || scene.calls(0, "exists") >= before + 2 * MEMBERS);
        scene.wires[0].release();
        assert_eq!(scene.broken(), [5], "{mode:?}");
    }
}

#[test]
fn of_two_members_that_watch_and_write_one_key_one_breaks() {
    for mode in Mode::ALL {
        let mut scene = Scene::start(mode, Flavor::Redis);
        for (watcher, writer) in [(2, 3), (3, 2)] {
            let key = scene.key(writer, 1);
            scene.members[watcher].0.must_ok(&["WATCH", &key]);
        }
        scene.send();
        let broken = scene.broken();
        assert!(broken == [2] || broken == [3], "{broken:?}");
    }
}

#[test]
fn a_key_that_expires_unnoticed_breaks_the_watches_from_before_only() {
    for flavor in [Flavor::Redis, Flavor::Redis8, Flavor::Valkey] {
        let mut scene = Scene::start(Mode::Static, flavor);
        let (mut shard, [early, late]) = (scene.shard(0), ["early", "late"].map(|name| scene.shards.key_on(0, name)));
        shard.must_ok("DEBUG SET-ACTIVE-EXPIRE 0");
        [&early, &late, "clock"].into_iter().for_each(|key| shard.must_ok(&["SET", key, "0", "EX", "3"]));
        scene.members[3].0.must_ok(&["WATCH", &early]);
        scene.members[4].0.must_ok(&["WATCH", &late]);
        eventually(PATIENCE, "the keys' time is over", || shard.call("GET clock") == Reply::Nil);
        let [a, b] = scene.members[5].1.clone();
        must_track(&scene.shards, &mut scene.members[5].0, &format!("WATCH {a} {b} {late}"));
        scene.send();
        assert_eq!((scene.broken(), scene.lost()), (vec![3, 4], 0), "{flavor:?}");
    }
}

#[test]
fn watches_are_lost_when_their_server_stops_tracking() {
    let all = Vec::from_iter(0..MEMBERS);
    for event in [&["CLIENT KILL TYPE normal"][..], &["SELECT 1", "FLUSHDB"]] {
        let mut scene = Scene::start(Mode::Static, Flavor::Redis);
        let mut shard = scene.shard(0);
        event.iter().for_each(|command| drop(shard.call(*command)));
        scene.shard(0).must_ok(&["SET", &scene.key(5, 0), "0"]);
        // The key is tracked again, for another client.
        must_track(&scene.shards, &mut scene.weft.client(), &format!("WATCH {} {}", scene.key(5, 0), scene.key(5, 1)));
        scene.send();
        assert_eq!((scene.broken(), scene.lost()), (all.clone(), MEMBERS), "{event:?}");
    }
}

#[test]
fn a_slot_that_moves_costs_only_its_own_watch() {
    let mut scene = Scene::start(Mode::Cluster, Flavor::Redis);
    let moving = Move::begin(&scene.shards, &scene.key(5, 0), 0, 1);
    moving.move_keys();
    moving.finish();
    scene.send();
    assert_eq!((scene.broken(), scene.lost()), (vec![5], 1));
}

#[test]
fn a_lock_delays_only_the_member_that_needs_its_key() {
    for (mode, shard) in Mode::ALL.into_iter().flat_map(|mode| [(mode, 0), (mode, 1)]) {
        let mut scene = Scene::start(mode, Flavor::Redis);
        let locked = scene.key(0, shard);
        scene.shards.lock(&locked, OWNER, u64::from(u32::MAX) * 1000);
        scene.send();
        let (mut reader, others) = (scene.shard(shard), Vec::from_iter((1..MEMBERS).map(|index| scene.key(index, shard))));
        eventually(PATIENCE, "the others commit", || others.iter().all(|key| reader.call(&["GET", key]).text().unwrap().ends_with('1')));
        reader.must_bulk(&["GET", &locked], "0");
        assert_eq!(scene.calls(shard, "sismember"), 0, "the others have stayed a group");
        scene.shards.unlock(&locked, OWNER);
        assert_eq!(scene.broken(), NONE, "{mode:?} {shard}");
    }
}

#[test]
fn watch_waits_for_a_lock() {
    let shards = Shards::fixed(Flavor::Redis, 2);
    let weft = tracking(&shards).set("transactions.lock_wait_timeout_ms", 500).start();
    let (mut client, key) = (weft.client(), shards.key_on(0, "k"));
    eventually(PATIENCE, "watches are tracked", || go_round(&shards, &mut client));
    shards.lock(&key, OWNER, u64::from(u32::MAX) * 1000);
    client.must_err(&["WATCH", &key], "LOCKWAIT");
}

#[test]
fn a_group_is_applied_once_if_a_request_or_reply_is_lost_or_its_script_is() {
    for (mode, shard) in Mode::ALL.into_iter().flat_map(|mode| [(mode, 0), (mode, 1)]) {
        for (way, pattern) in [(Way::Requests, "\r\nWATCH\r\n"), (Way::Requests, "MULTI\r\n*"), (Way::Replies, "+QUEUED")] {
            let mut scene = Scene::start(mode, Flavor::Redis);
            scene.wires[shard].set(way, pattern, Fault::Cut);
            scene.send();
            assert_eq!(scene.broken(), NONE, "{mode:?} {shard} {pattern:?}");
            scene.wires[shard].must_spring();
        }
        let mut scene = Scene::start(mode, Flavor::Redis);
        scene.shard(shard).must_ok("SCRIPT FLUSH");
        scene.send();
        assert_eq!(scene.broken(), NONE, "{mode:?} {shard}");
    }
}

#[test]
fn no_member_is_told_of_success_if_a_shard_has_refused_the_groups_multi() {
    for mode in Mode::ALL {
        let mut scene = Scene::start(mode, Flavor::Redis);
        scene.shard(0).must_ok("ACL SETUSER default -multi");
        scene.send();
        for (client, _) in &mut scene.members {
            assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("TXNUNKNOWN ")), "{mode:?}");
        }
    }
}

#[test]
fn another_proxy_finishes_the_group_of_one_that_died() {
    must_be_finished_by(|setup| setup);
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn versions_finish_a_group_of_watchers() {
    must_be_finished_by(|setup| setup.of(earlier()));
}

fn must_be_finished_by(version: fn(Setup) -> Setup) {
    for mode in Mode::ALL {
        for (way, pattern, is_applied) in [(Way::Requests, "MULTI\r\n*", 0), (Way::Replies, "+QUEUED", 1)] {
            let mut scene = Scene::start(mode, Flavor::Redis);
            scene.wires[1].set(way, pattern, Fault::Hold);
            scene.send();
            scene.wires[1].must_spring();
            let lock = scene.shards.lock_of(&scene.key(0, 0));
            eventually(PATIENCE, "the first shard has prepared", || scene.shard(0).call(&["EXISTS", &lock]) == Reply::Integer(1));
            scene.weft.process().kill();
            let other = version(Weft::setup(&scene.shards)).start();
            for (index, (_, keys)) in scene.members.iter().enumerate() {
                keys.iter().for_each(|key| other.client().must_bulk(&["GET", key], &(100 * index + is_applied).to_string()));
            }
        }
    }
}

#[test]
fn an_exec_that_joins_no_group_respects_a_tracked_watch() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::Redis, 2);
        let weft = tracking(&shards).start();
        let ([a, b], long) = ([0, 1].map(|shard| shards.key_on(shard, "k")), "x".repeat(5_000));
        let script = format!("EVAL return(redis.call('INCR',KEYS[2])) 2 {a} {b}");
        let kinds = [
            vec![],
            vec![format!("INCR {a}")],
            vec![format!("GET {b}")],
            vec![script],
            vec![format!("SET {b} 0"), format!("SET {long} 0")],
        ];
        for (commands, is_written) in kinds.iter().flat_map(|commands| [(commands, false), (commands, true)]) {
            for (mut client, more) in [(weft.client(), None), (weft.client_resp3(), Some(&long))] {
                must_track(&shards, &mut client, &format!("WATCH {a}"));
                more.into_iter().for_each(|key| client.must_ok(&["WATCH", key]));
                if is_written {
                    shards.servers()[0].client().must_ok(&["SET", &a, "0"]);
                }
                let reply = exec(&mut client, commands);
                assert_eq!(reply.items().map(<[_]>::len), (!is_written).then_some(commands.len()), "{mode:?} {commands:?} {reply:?}");
            }
        }
        must_have_no_locks(&shards);
    }
}

#[test]
fn a_server_with_another_database_or_without_tracking_tracks_no_watch() {
    for commands in [&["SELECT 1", "SET other 0"][..], &["ACL SETUSER default -client|tracking"]] {
        let shards = Shards::fixed(Flavor::Redis, 2);
        let mut shard = shards.servers()[0].client();
        commands.iter().for_each(|command| shard.must_ok(*command));
        let weft = tracking(&shards).start();
        let mut client = weft.client();
        eventually(PATIENCE, "the other shard was asked twice", || {
            assert!(!go_round(&shards, &mut client), "{commands:?}");
            shards.servers()[1].client().call("INFO commandstats").text().unwrap().contains("cmdstat_client|tracking:calls=2")
        });
    }
}

#[test]
fn a_client_without_company_or_without_writes_watches_alone() {
    let shards = Shards::fixed(Flavor::Redis, 2);
    let (usual, weft) = (Weft::start(&shards), tracking(&shards).start());
    let mut client = usual.client();
    assert!((0..50).all(|_| !go_round(&shards, &mut client)));
    assert!(shards.servers()[0].client().call("INFO clients").text().unwrap().contains("tracking_clients:0"));
    let mut client = weft.client();
    must_track(&shards, &mut client, "WATCH k");
    client.must_ok("UNWATCH");
    assert!(!go_round(&shards, &mut client));
}

#[test]
fn transfers_through_two_proxies_lose_no_money() {
    const ACCOUNTS: usize = 60;
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::Redis, 3);
        let wefts = [tracking(&shards).start(), tracking(&shards).start()];
        let account = |number: usize| format!("account{number}");
        let transfer = |client: &mut Client, [from, to]: [usize; 2]| loop {
            client.must_ok(&["WATCH", &account(from), &account(to)]);
            let sets = [(from, -1), (to, 1)].map(|(number, change)| {
                let balance = client.call(&["GET", &account(number)]).text().map_or(0, |text| text.parse::<i64>().unwrap());
                encode(&["SET", &account(number), &(balance + change).to_string()])
            });
            client.send_raw([encode("MULTI"), sets.concat(), encode("EXEC")].concat());
            client.must_receive("+OK\r\n+QUEUED\r\n+QUEUED\r\n");
            match client.receive() {
                Reply::NilArray => {}
                reply => return assert_eq!(reply, Reply::Array(vec![Reply::ok(); 2])),
            }
        };
        let plan = |seed: u64| {
            let mut random = fastrand::Rng::with_seed(seed);
            (0..40).map(move |_| random.usize(..ACCOUNTS)).map(move |from| [from, (from + 1 + seed as usize) % ACCOUNTS])
        };
        thread::scope(|scope| {
            for seed in 0..24 {
                let mut client = wefts[seed as usize % 2].client();
                scope.spawn(move || plan(seed).for_each(|pair| transfer(&mut client, pair)));
            }
        });
        for number in 0..ACCOUNTS {
            let balance: i64 = (0..24).flat_map(plan).map(|[from, to]| i64::from(to == number) - i64::from(from == number)).sum();
            wefts[0].client().must_bulk(&["GET", &account(number)], &balance.to_string());
        }
        assert!(wefts.iter().all(|weft| counted(&mut weft.client(), "watches_tracked") > 0));
    }
}
