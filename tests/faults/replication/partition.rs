//! A primary that is cut off from a replica: when transactions go on without that one, and when they must not.

use std::process::Command;

use tempfile::TempDir;

use super::semi_sync::{counted, transfer};
use super::*;
use crate::support::{Administered, Cut, Fault, FaultProxy, Network, PATIENCE, Process, Server, Way, bus_port, eventually, reserved_port};

/// The parties of a [`Rig`]. A sentinel exists only with static shards.
const WEFT: usize = 0;
const PRIMARY: usize = 1;
const VOTERS: [usize; 3] = [2, 3, SENTINEL];
const SENTINEL: usize = 4;
const REPLICA: usize = 5;
const FAR_SIDE: [usize; 4] = [2, 3, SENTINEL, REPLICA];

/// Three shards, of which the first has replicas. No voter acts by itself before [`Rig::promote`].
struct Rig {
    shards: Shards,
    replicas: Vec<Server>,
    _follower: Option<Server>,
    sentinel: Option<(Process, u16, TempDir)>,
    network: Network,
}

impl Rig {
    fn start(mode: Mode, replicas: usize) -> Self {
        Self::start_with(mode, replicas, false)
    }

    /// The second shard may have a follower. That is a party too, since weft takes a replica for a tool if its port refuses connections.
    fn start_with(mode: Mode, replicas: usize, has_follower: bool) -> Self {
        let options = ["--repl-diskless-sync-delay", "0", "--cluster-node-timeout", "600000"];
        let mut shards = Shards::start_with(mode, Flavor::main(), 3, &options);
        let port = shards.servers()[0].address().port().to_string();
        let replica = |_| match mode {
            Mode::Static => Server::start(Flavor::main(), &["--replicaof", "127.0.0.1", &port]),
            Mode::Cluster => shards.replica_with(0, Flavor::main(), &options),
        };
        let (mut replicas, (sentinel, _reserved)) = (Vec::from_iter((0..replicas).map(replica)), reserved_port());
        let bus = |server| (mode == Mode::Cluster).then(|| bus_port(server).parse().unwrap());
        let servers = shards.servers().iter().chain(&replicas);
        let mut ports = Vec::from_iter(servers.map(|server| Vec::from_iter(bus(server).into_iter().chain([server.address().port()]))));
        ports.insert(WEFT, Vec::new());
        ports.insert(SENTINEL, vec![sentinel]);
        let follower = has_follower.then(|| shards.follower_of(1));
        ports.extend(follower.iter().map(|follower| vec![follower.address().port()]));
        let network = Network::start(&ports);
        let enter = |server: &mut Server, party| {
            server.set_environment(Network::environment(party));
            server.restart();
        };
        (0..3).for_each(|at| enter(shards.server(at), PRIMARY + at));
        replicas.iter_mut().zip(REPLICA..).for_each(|(replica, party)| enter(replica, party));
        for (at, all) in [(0, replicas.len() as i64), (1, i64::from(has_follower))] {
            let (mut direct, key) = (shards.servers()[at].client(), shards.key_on(at, "first"));
            eventually(PATIENCE, "the replicas get the stream", || {
                let is_online = direct.call(&format!("WAIT {all} 100")) == Reply::Integer(all);
                is_online && direct.call(&format!("SET {key} 1")) == Reply::ok() && direct.call(&format!("WAIT {all} 100")) == all.into()
            });
        }
        let is_up = |node: &Server| node.client().call("CLUSTER INFO").text().is_some_and(|info| info.contains("cluster_state:ok"));
        eventually(PATIENCE, "the cluster is up", || mode == Mode::Static || shards.servers().iter().all(is_up));
        let sentinel = (mode == Mode::Static).then(|| start_sentinel(sentinel, &port, replicas.len(), &Network::environment(SENTINEL)));
        Self { shards, replicas, _follower: follower, sentinel, network }
    }

    fn setup(&self) -> Setup {
        let setup = Network::environment(WEFT).iter().fold(short_lease(&self.shards), |setup, (name, value)| setup.env(name, value));
        match &self.sentinel {
            Some((_, port, _)) => {
                setup.naming(&self.shards.servers()[0], &format!("sentinel: {{master: m, sentinels: [\"127.0.0.1:{port}\"]}}"))
            }
            None => setup.seeded_by_all(&self.shards),
        }
    }

    /// Makes this the only cut. One that holds requests loses what `near` sends; one that holds replies, what `far` sends.
    fn cut(&self, near: &[usize], far: &[usize], cut: Cut) {
        let back = match cut {
            Cut::Holds(Way::Requests) => Cut::Holds(Way::Replies),
            Cut::Holds(Way::Replies) => Cut::Holds(Way::Requests),
            cut => cut,
        };
        self.network
            .set(&near.iter().flat_map(|&near| far.iter().flat_map(move |&far| [((near, far), cut), ((far, near), back)])).collect());
    }

    fn heal(&self) {
        self.cut(&[], &[], Cut::Silent);
    }

    /// Has the voters promote the first replica.
    fn promote(&self) {
        match &self.sentinel {
            Some((_, port, _)) => Client::connect(([127, 0, 0, 1], *port).into()).must_ok("SENTINEL SET m down-after-milliseconds 2000"),
            None => self.replicas[0].client().must_ok("CLUSTER FAILOVER FORCE"),
        }
    }

    /// Sends a transaction, and waits until the second shard has prepared it. After a late reply, weft asks only one shard at first.
    fn begin_transfer(&self, admin: &Administered, client: &mut Client, keys: &[String]) {
        let (mut healthy, lock) = (self.shards.servers()[1].client(), self.shards.lock_of(&keys[1]));
        let serial = || admin.metric("weft_doubted_first_total");
        let before = serial();
        send_transaction(client, increments(keys));
        eventually(PATIENCE, "it is prepared, or comes second", || healthy.call(&["EXISTS", &lock]) == 1.into() || serial() > before);
    }

    /// The result of a transaction over two new keys of the first two shards.
    fn try_transfer(&self, weft: &Weft) -> Reply {
        let mut client = weft.client();
        send_transaction(&mut client, increments(&keys(&self.shards, 2, &format!("t{}:", fastrand::u64(..)))));
        client.receive()
    }
}

pub(crate) fn start_sentinel(port: u16, watched: &str, replicas: usize, environment: &[(String, String)]) -> (Process, u16, TempDir) {
    let (process, folder) = spawn_sentinel(port, watched, "", environment);
    eventually(PATIENCE, "the sentinel has heard from the replicas", || {
        let known = Client::try_connect(([127, 0, 0, 1], port).into()).map(|mut client| client.call("SENTINEL REPLICAS m"));
        known.is_ok_and(|known| known.items().unwrap().iter().filter(|one| one.items().unwrap().contains(&"ok".into())).count() == replicas)
    });
    (process, port, folder)
}

/// Starts a sentinel whose file ends with the lines `more`.
fn spawn_sentinel(port: u16, watched: &str, more: &str, environment: &[(String, String)]) -> (Process, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let (file, mut command) = (folder.path().join("sentinel.conf"), Command::new(Flavor::main().program()));
    let watch =
        format!("sentinel monitor m 127.0.0.1 {watched} 1\nsentinel down-after-milliseconds m 600000\nsentinel failover-timeout m 3000");
    std::fs::write(&file, format!("port {port}\nbind 127.0.0.1\n{watch}\n{more}")).unwrap();
    command.arg(&file).arg("--sentinel").envs(environment.iter().cloned());
    (Process::start("the sentinel", command, folder.path().join("log")), folder)
}

fn is_refusal(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if text.starts_with("NOREPLICAS "))
}

/// Returns when `weft` has logged that it refuses transactions, which it then must.
#[track_caller]
fn must_refuse(rig: &Rig, weft: &mut Weft) {
    eventually(PATIENCE, "weft stops waiting for evidence", || weft.process().log().contains("refuses transactions"));
    let reply = rig.try_transfer(weft);
    assert!(is_refusal(&reply), "{reply:?}");
}

/// `near` stays with the primary while the first replica replaces it.
fn must_tear_nothing(rig: &Rig, setup: Setup, near: &[usize]) {
    let (admin, other) = (Administered::with(setup.clone()), setup.start());
    let (keys, mut client, mut reader) = (keys(&rig.shards, 2, "k"), admin.weft.client(), other.client());
    transfer(&mut client, &keys);
    rig.cut(near, &FAR_SIDE, Cut::Silent);
    rig.begin_transfer(&admin, &mut client, &keys);
    let (mut weft, mut healthy) = (admin.weft, rig.shards.servers()[1].client());
    // The other weft, which was idle, meets the lock and tries to resolve it.
    reader.send(&format!("GET {}", keys[1]));
    must_refuse(rig, &mut weft);
    assert!(is_refusal(&weft.client().call("FLUSHALL")));
    healthy.must_bulk(&format!("GET {}", keys[1]), "1");
    rig.promote();
    let reply = client.receive();
    let mut values = Reply::Nil;
    eventually(PATIENCE, "the keys are free", || {
        values = client.call(&format!("MGET {} {}", keys[0], keys[1]));
        values.items().is_some()
    });
    assert_eq!(values, Reply::array([if reply.items().is_some() { "2" } else { "1" }; 2]), "{reply:?}");
    assert_eq!(counted(&weft, "txn_reapplied") + counted(&weft, "txn_torn"), 0, "{reply:?}\n{}", weft.process().log());
}

#[test]
fn a_primary_that_is_cut_off_from_its_cluster_tears_nothing() {
    let rig = Rig::start(Mode::Cluster, 1);
    must_tear_nothing(&rig, rig.setup(), &[PRIMARY]);
}

#[test]
fn a_vote_that_arrives_after_the_news_of_the_failover_does_not_count() {
    for replicas in ["auto", "1"] {
        let mut rig = Rig::start_with(Mode::Cluster, 1, replicas == "1");
        let setup = rig.setup().set("workers", 1).set("transactions.wait_replicas", replicas).set("upstream.reply_timeout_ms", 60_000);
        let admin = Administered::with(setup.set("transactions.patience_ms", 60_000).set("transactions.lease_ms", 60_000));
        let (keys, mut client) = (keys(&rig.shards, 2, "k"), admin.weft.client());
        transfer(&mut client, &keys);
        rig.cut(&[PRIMARY], &FAR_SIDE, Cut::Silent);
        rig.shards.server(0).process().pause();
        rig.begin_transfer(&admin, &mut client, &keys);
        let weft = admin.weft;
        rig.promote();
        let successor = rig.replicas[0].client().call("CLUSTER MYID").text().unwrap();
        let explain = format!("WEFT EXPLAIN GET {}", keys[0]);
        let mut operator = weft.client();
        eventually(PATIENCE, "weft knows the successor", || {
            operator.send(&explain);
            String::from_utf8_lossy(&operator.receive_frame()).contains(&successor)
        });
        rig.shards.server(0).process().resume();
        // The successor has no replica, so a required one refuses the second attempt.
        let (reply, count) = (client.receive(), if replicas == "auto" { "2" } else { "1" });
        assert!(if replicas == "auto" { reply == integers([2, 2]) } else { is_refusal(&reply) }, "{reply:?}");
        keys.iter().for_each(|key| client.must_bulk(&["GET", key], count));
        assert_eq!(counted(&weft, "txn_reapplied") + counted(&weft, "txn_torn"), 0, "wait_replicas: {replicas}");
    }
}

#[test]
fn a_replica_that_is_cut_off_with_its_primary_protects_nothing() {
    let rig = Rig::start(Mode::Static, 2);
    must_tear_nothing(&rig, rig.setup(), &[PRIMARY, REPLICA + 1]);
}

#[test]
fn a_vote_that_too_few_replicas_have_needs_evidence_too() {
    let rig = Rig::start_with(Mode::Static, 1, true);
    must_tear_nothing(&rig, rig.setup().set("transactions.wait_replicas", 1), &[PRIMARY]);
}

#[test]
fn info_does_not_wait_with_a_vote_that_waits_for_evidence() {
    let rig = Rig::start(Mode::Cluster, 1);
    // Without PUBLISH the evidence comes by gossip, for which a vote waits longest.
    rig.shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER default -publish"));
    let admin = Administered::with(rig.setup());
    let (keys, mut client) = (keys(&rig.shards, 2, "k"), admin.weft.client());
    transfer(&mut client, &keys);
    rig.cut(&[PRIMARY], &FAR_SIDE, Cut::Silent);
    rig.begin_transfer(&admin, &mut client, &keys);
    let mut weft = admin.weft;
    weft.client().must_bulk("INFO keyspace", "# Keyspace\r\n");
    assert!(!weft.process().log().contains("refuses transactions"), "INFO has waited for the verdict");
}

/// A transaction stays undecided or is refused under each of `cuts`, and the shard serves again after it.
fn must_hold_back(mode: Mode, cuts: &[(&[usize], &[usize], Cut)]) {
    let rig = Rig::start(mode, 1);
    for (round, (near, far, cut)) in cuts.iter().enumerate() {
        let mut direct = rig.shards.servers()[0].client();
        direct.call(&format!("INCR {}", rig.shards.key_on(0, "first")));
        direct.must_int("WAIT 1 15000", 1);
        let mut weft = rig.setup().set("transactions.patience_ms", 60_000).start();
        let (keys, mut client) = (keys(&rig.shards, 2, &format!("k{round}:")), weft.client());
        transfer(&mut client, &keys);
        rig.cut(near, far, *cut);
        send_transaction(&mut client, increments(&keys));
        must_refuse(&rig, &mut weft);
        transfer(&mut weft.client(), &[rig.shards.key_on(0, "alone")]);
        rig.shards.servers()[1].client().must_bulk(&format!("GET {}", keys[1]), "1");
        rig.heal();
        let reply = client.receive();
        assert!(reply == integers([2, 2]) || is_refusal(&reply), "{reply:?}");
        eventually(PATIENCE, "the refusals end", || weft.process().log().contains("takes transactions again"));
        transfer(&mut client, &keys);
    }
}

#[test]
fn a_primary_that_is_only_deaf_or_only_mute_gets_no_evidence() {
    must_hold_back(Mode::Cluster, &[Way::Requests, Way::Replies].map(|way| (&[PRIMARY][..], &FAR_SIDE[..], Cut::Holds(way))));
}

#[test]
fn a_firewall_that_rejects_connections_is_not_the_death_of_a_replica() {
    must_hold_back(Mode::Static, &[(&[WEFT, PRIMARY], &[SENTINEL, REPLICA], Cut::Refuses)]);
}

#[test]
fn a_weft_that_starts_in_a_partition_misses_the_replica_that_its_primary_does_not_list() {
    for mode in [Mode::Static, Mode::Cluster] {
        let rig = Rig::start(mode, 1);
        rig.cut(&[PRIMARY], &FAR_SIDE, Cut::Closes);
        let weft = rig.setup().start();
        let reply = rig.try_transfer(&weft);
        assert!(is_refusal(&reply), "{reply:?}");
        must_have_no_locks(&rig.shards);
    }
}

/// How many connections to the server of `direct` have ended.
fn has_left(direct: &mut Client) -> i64 {
    let info = direct.call("INFO").text().unwrap();
    let number = |name| info.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse::<i64>().unwrap();
    number("total_connections_received:") - number("connected_clients:")
}

fn must_serve_until_evidence_expires(mode: Mode) {
    let mut rig = Rig::start(mode, 1);
    let mut direct = rig.replicas[0].client();
    let left = has_left(&mut direct);
    let weft = rig.setup().set("transactions.patience_ms", 6000).start();
    let mut listener = weft.client();
    listener.call("PSUBSCRIBE __w*");
    assert_eq!(rig.try_transfer(&weft), integers([1, 1]));
    // A closed port is evidence only where the replica has answered before.
    eventually(PATIENCE, "weft has asked the replica", || has_left(&mut direct) > left);
    rig.replicas[0].process().pause();
    (0..20).for_each(|_| assert_eq!(rig.try_transfer(&weft), integers([1, 1])));
    listener.must_reply("PING", Reply::array(["pong", ""]));
    // No voter hears from a busy primary, which is no reason to refuse.
    let (mut sleeper, end) = (rig.shards.servers()[0].client(), std::time::Instant::now() + Duration::from_secs(4));
    sleeper.send("DEBUG SLEEP 3");
    while std::time::Instant::now() < end {
        assert_eq!(rig.try_transfer(&weft), integers([1, 1]));
    }
    rig.cut(&[PRIMARY], &VOTERS, Cut::Silent);
    eventually(PATIENCE, "the evidence expires", || is_refusal(&rig.try_transfer(&weft)));
    rig.replicas[0].process().kill();
    // Its relays would still accept connections.
    let closed = (WEFT..REPLICA).map(|party| ((party, REPLICA), Cut::Refuses));
    rig.network
        .set(&VOTERS.into_iter().flat_map(|far| [(PRIMARY, far), (far, PRIMARY)]).map(|way| (way, Cut::Silent)).chain(closed).collect());
    eventually(PATIENCE, "a dead replica needs no voters", || rig.try_transfer(&weft) == integers([1, 1]));
}

#[test]
fn a_frozen_replica_fails_nothing_while_the_sentinels_hear_its_primary() {
    must_serve_until_evidence_expires(Mode::Static);
}

#[test]
fn a_frozen_replica_fails_nothing_while_the_cluster_hears_its_primary() {
    must_serve_until_evidence_expires(Mode::Cluster);
}

/// Starts a sentinel that takes `other` for the primary, and `primary` for a replica in `epoch`. It tells neither sentinels nor servers.
fn start_dissenter(port: u16, primary: &str, other: &Server, epoch: u64) -> (Process, TempDir) {
    let silenced = ["PUBLISH", "SLAVEOF", "REPLICAOF"].map(|command| format!("sentinel rename-command m {command} NOTHING\n")).concat();
    let view = format!("sentinel config-epoch m {epoch}\nsentinel known-replica m 127.0.0.1 {primary}\n{silenced}");
    let dissenter = spawn_sentinel(port, &other.address().port().to_string(), &view, &[]);
    eventually(PATIENCE, "the third sentinel listens", || Client::try_connect(([127, 0, 0, 1], port).into()).is_ok());
    dissenter
}

/// The result of a transaction while the replica is frozen, two sentinels hear the primary in epoch 0, and a third dissents in `epoch`.
fn transfer_beside_a_dissenting_sentinel(epoch: u64) -> Reply {
    let shards = static_shards(2);
    let (mut replica, other) = (shards.follower_of(0), Server::start(Flavor::main(), &[]));
    let (primary, ports) = (shards.servers()[0].address().port().to_string(), [(); 3].map(|()| reserved_port()));
    let _majority = [0, 1].map(|at| start_sentinel(ports[at].0, &primary, 1, &[]));
    let _dissenter = start_dissenter(ports[2].0, &primary, &other, epoch);
    let listed = ports.each_ref().map(|(port, _)| format!("127.0.0.1:{port}"));
    let weft = Weft::setup(&shards).naming(&shards.servers()[0], &format!("sentinel: {{master: m, sentinels: {listed:?}}}")).start();
    let mut client = weft.client();
    replica.process().pause();
    // The first transaction finds the replica absent, and waits for evidence.
    send_transaction(&mut client, increments(&keys(&shards, 2, "first")));
    client.receive();
    send_transaction(&mut client, increments(&keys(&shards, 2, "second")));
    client.receive()
}

#[test]
fn sentinels_that_have_not_heard_of_a_finished_failover_give_no_evidence() {
    let reply = transfer_beside_a_dissenting_sentinel(1);
    assert!(is_refusal(&reply), "{reply:?}");
}

#[test]
fn when_a_partition_heals_an_objection_does_not_lose_to_a_faster_sentinel() {
    let shards = static_shards(2);
    let (mut replica, other) = (shards.follower_of(0), Server::start(Flavor::main(), &[]));
    let (primary, ports) = (shards.servers()[0].address().port().to_string(), [(); 4].map(|()| reserved_port()));
    let [near, far, leader, closed] = ports.each_ref().map(|(port, _)| std::net::SocketAddr::from(([127, 0, 0, 1], *port)));
    let _majority = [near, far].map(|address| start_sentinel(address.port(), &primary, 1, &[]));
    let _dissenter = start_dissenter(leader.port(), &primary, &other, 1);
    let [far_wire, leader_wire] = [(); 2].map(|()| FaultProxy::start(closed));
    let listed = [near, far_wire.address(), leader_wire.address()].map(|address| address.to_string());
    let mut weft = Weft::setup(&shards).naming(&shards.servers()[0], &format!("sentinel: {{master: m, sentinels: {listed:?}}}")).start();
    let mut waiting = weft.client();
    replica.process().pause();
    send_transaction(&mut waiting, increments(&keys(&shards, 2, "first")));
    eventually(PATIENCE, "weft stops waiting for evidence", || weft.process().log().contains("refuses transactions"));

    leader_wire.set_latency(Duration::from_millis(50));
    leader_wire.set_after(3, Way::Requests, "REPLICAS", Fault::Hold);
    leader_wire.lead_to(leader);
    far_wire.lead_to(far);
    leader_wire.must_spring();
    assert!(!weft.process().log().contains("takes transactions again"), "{}", weft.process().log());
}

#[test]
fn a_sentinel_without_a_higher_epoch_does_not_overrule_the_others() {
    assert_eq!(transfer_beside_a_dissenting_sentinel(0), integers([1, 1]));
}

/// The old primary is an absent replica then, and the sentinels that have not led the failover know little of the new one.
#[test]
fn a_planned_failover_by_one_of_three_sentinels_fails_nothing() {
    let shards = static_shards(2);
    let (replica, ports) = (shards.follower_of(0), [(); 3].map(|()| reserved_port()));
    let _sentinels = ports.each_ref().map(|(port, _)| start_sentinel(*port, &shards.servers()[0].address().port().to_string(), 1, &[]));
    let listed = ports.each_ref().map(|(port, _)| format!("127.0.0.1:{port}"));
    let mut weft = Weft::setup(&shards).naming(&shards.servers()[0], &format!("sentinel: {{master: m, sentinels: {listed:?}}}")).start();
    Client::connect(([127, 0, 0, 1], ports[0].0).into()).must_ok("SENTINEL FAILOVER m");
    let news = format!("address={}", replica.address());
    eventually(PATIENCE, "weft finds the new primary without a replica", || weft.process().log().contains(&news));
    transfer(&mut weft.client(), &keys(&shards, 2, "k"));
}

#[test]
fn without_publish_the_pings_of_a_cluster_are_the_evidence() {
    let mut rig = Rig::start(Mode::Cluster, 1);
    rig.shards.servers().iter().for_each(|node| node.client().must_ok("ACL SETUSER default -@pubsub"));
    let weft = rig.setup().start();
    rig.replicas[0].process().pause();
    assert_eq!(rig.try_transfer(&weft), integers([1, 1]));
}
