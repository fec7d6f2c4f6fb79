//! Events in which keys get another server. Each loses no acknowledged write, and ends with the three servers that it began with.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};

use fastrand::Rng;
use weft::slot::Slot;

use super::world::{KEEPING_EVERYTHING, NAMED, SHARDS, WATCHED, World};
use crate::reshard::{begin, layout_at};
use crate::support::{Client, FaultProxy, Mode, PATIENCE, Reply, Server, encode, eventually, in_tests, venv};

/// A kind of event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Move {
    Reshard,
    Sentinel,
    Name,
    Failover,
    SlotByKeys,
    SlotAtOnce,
}

impl Move {
    pub(super) fn all(mode: Mode) -> [Self; 3] {
        if mode == Mode::Static {
            [Self::Reshard, Self::Sentinel, Self::Name]
        } else {
            [Self::Failover, Self::SlotByKeys, Self::SlotAtOnce]
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Reshard => "a static shard is added, and removed again",
            Self::Sentinel => "a primary dies, and Sentinel promotes its replica (`down-after-milliseconds 1000`)",
            Self::Name => "a primary hands over to its replica, and its DNS name moves",
            Self::Failover => "a primary of a cluster dies, and its replica is elected (`cluster-node-timeout 5000`)",
            Self::SlotByKeys => "a slot moves key by key, for two seconds",
            Self::SlotAtOnce => "a slot moves atomically (Valkey 9)",
        }
    }

    /// Makes it happen, in a cluster to the slot of `key`. Returns the longest waits that `waits.py` has measured at an affected key.
    pub(super) fn happen(self, world: &mut World, key: &str, rng: &mut Rng) -> Vec<f64> {
        let of_shard = |index| (0..u32::MAX).map(|number| number.to_string()).find(|key| world.owner(key) == index).unwrap();
        let key = match self {
            Self::Sentinel => of_shard(WATCHED),
            Self::Name => of_shard(NAMED),
            _ => key.to_owned(),
        };
        let nodes = world.shards.servers().iter().map(Server::address).filter(|_| world.shards.mode() == Mode::Cluster);
        let mut command = venv("python");
        command.arg(in_tests("swarm/histories/run/waits.py")).arg(format!("{{{}}}waits", Slot::of(key.as_bytes()).tag()));
        command.args([world.wefts[0].address()].into_iter().chain(nodes).map(|address| address.port().to_string()));
        let mut waits = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(waits.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert_eq!(lines.next().as_deref(), Some("ready"));
        match self {
            Self::Reshard => reshard(world, rng, None),
            Self::Sentinel => by_sentinel(world),
            Self::Name => move_name(world),
            Self::Failover => fail_over(world, &key),
            Self::SlotByKeys => world.move_slot(&key, rng.usize(..SHARDS), Duration::from_secs(2)),
            Self::SlotAtOnce => migrate(world, &key),
        }
        assert!(waits.wait().unwrap().success());
        lines.next().unwrap().split(' ').map(|seconds| seconds.parse().unwrap()).collect()
    }
}

/// Causes one fault.
type Disturb<'a> = &'a mut dyn FnMut(&mut World, &mut Rng);

/// Adds a shard and removes it again. With `disturb`, faults happen meanwhile, and the command or the new server is killed now and then.
pub(super) fn reshard(world: &mut World, rng: &mut Rng, mut disturb: Option<Disturb<'_>>) {
    let mut new = Server::start(world.flavor, &KEEPING_EVERYTHING);
    for (change, members) in [(format!("--add new={}", new.address()), SHARDS + 1), ("--remove new".to_owned(), SHARDS)] {
        let (start, mut faults) = (Instant::now(), 0..FAULTS);
        loop {
            eventually(PATIENCE, "all servers have loaded their data", || {
                world.shards.servers().iter().all(|one| layout_at(one).is_some())
            });
            let layout = world.layout();
            if layout.reshard.is_none() && layout.members.len() == members {
                break;
            }
            let mut run = begin(world.folder.path(), if layout.reshard.is_some() { "--resume" } else { &change });
            while run.exit_status().is_none() {
                assert!(start.elapsed() < 15 * PATIENCE, "the reshard does not end:\n{}", run.log());
                std::thread::sleep(Duration::from_millis(rng.u64(..300)));
                let Some(disturb) = disturb.as_mut().filter(|_| run.log().contains("moving") && faults.next().is_some()) else { continue };
                match rng.u32(..6) {
                    0 => run.kill(),
                    1 => {
                        new.process().kill();
                        new.restart();
                    }
                    _ => disturb(world, rng),
                }
            }
        }
    }
    for weft in &world.wefts {
        eventually(PATIENCE, "the proxy has let the shard go", || {
            weft.client().call("INFO weft").text().is_some_and(|info| info.contains(&format!("shards:{SHARDS}\r")))
        });
    }
}

/// So many faults happen during one change.
const FAULTS: usize = 5;

fn by_sentinel(world: &mut World) {
    let (mut other, mut sentinel) = (Server::start(world.flavor, &KEEPING_EVERYTHING), world.sentinel());
    let (mut old, mut new) = (world.shards.server(WATCHED), &mut other);
    for _ in 0..2 {
        follow(new, old);
        sentinel.call("SENTINEL RESET shard");
        eventually(PATIENCE, "the sentinel knows the replica", || {
            let replicas = sentinel.call("SENTINEL REPLICAS shard");
            replicas.items().unwrap().iter().any(|replica| replica.items().unwrap().contains(&"ok".into()))
        });
        sentinel.must_ok("SENTINEL SET shard down-after-milliseconds 1000");
        kill_in_sync(old, new);
        let named = Reply::array(["127.0.0.1", &new.address().port().to_string()]);
        eventually(3 * PATIENCE, "the failover is over", || {
            sentinel.call("SENTINEL GET-MASTER-ADDR-BY-NAME shard") == named
                && sentinel.call("INFO sentinel").text().unwrap().contains(&format!("status=ok,address={}", new.address()))
        });
        sentinel.must_ok("SENTINEL SET shard down-after-milliseconds 600000");
        old.restart();
        std::mem::swap(&mut old, &mut new);
    }
    drop(other);
    sentinel.call("SENTINEL RESET shard");
}

fn move_name(world: &World) {
    let (own, other) = (&world.shards.servers()[NAMED], Server::start(world.flavor, &KEEPING_EVERYTHING));
    let beside = |wire: &FaultProxy| FaultProxy::start_at(([127, 0, 0, 2], wire.address().port()).into(), other.address());
    let _wires: Vec<FaultProxy> = world.links_to(NAMED).map(beside).collect();
    for (old, new, address) in [(own, &other, "127.0.0.2"), (&other, own, "127.0.0.1")] {
        follow(new, old);
        old.client().must_ok("FAILOVER");
        eventually(PATIENCE, "the replica is the primary", || info(new, "role") == "master");
        world.name(address);
        let (mut client, key) = (world.wefts[0].client(), (0..u32::MAX).find(|key| world.owner(&key.to_string()) == NAMED).unwrap());
        eventually(PATIENCE, "weft follows the name", || client.call(&format!("DEL {key}")) == 0.into());
    }
}

fn fail_over(world: &mut World, key: &str) {
    let index = world.owner(key);
    let other = world.shards.replica_of(index, world.flavor);
    let (id, own) = (other.client().call("CLUSTER MYID").text().unwrap(), world.shards.server(index));
    kill_in_sync(own, &other);
    eventually(3 * PATIENCE, "the replica is elected", || info(&other, "role") == "master");
    own.restart();
    must_follow(own);
    eventually(3 * PATIENCE, "the first server is the primary again", || {
        // A node that still takes it for dead gives no vote.
        own.client().call("CLUSTER FAILOVER");
        std::thread::sleep(Duration::from_secs(1));
        info(own, "role") == "master" && info(&other, "role") == "slave"
    });
    drop(other);
    world.shards.servers().iter().for_each(|server| drop(server.client().call(&format!("CLUSTER FORGET {id}"))));
}

fn migrate(world: &World, key: &str) {
    let (_moving, servers) = (world.slots.lock().unwrap(), world.shards.servers());
    let (slot, owner) = (Slot::of(key.as_bytes()), world.owner(key));
    let mut target = servers[(owner + 1) % SHARDS].client();
    let id = target.call("CLUSTER MYID").text().unwrap();
    servers[owner].client().must_ok(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}"));
    let has_it = |client: &mut Client| matches!(client.call(&["EXISTS", key]), Reply::Integer(_));
    eventually(PATIENCE, "the slot has moved", || has_it(&mut target) && !has_it(&mut servers[owner].client()));
}

fn follow(replica: &Server, primary: &Server) {
    replica.client().call(&format!("REPLICAOF 127.0.0.1 {}", primary.address().port()));
    must_follow(replica);
    eventually(PATIENCE, "the primary counts its replica", || info(primary, "slave0").contains("state=online"));
}

/// Waits until `replica` has its data, also in its file.
fn must_follow(replica: &Server) {
    let wanted = [("master_link_status", "up"), ("aof_rewrite_scheduled", "0"), ("aof_rewrite_in_progress", "0")];
    eventually(2 * PATIENCE, "the replica follows", || wanted.iter().all(|(name, value)| info(replica, name) == *value));
}

/// Kills `primary` at a moment when `replica` has all of its writes.
fn kill_in_sync(primary: &mut Server, replica: &Server) {
    let first = info(replica, "slave_repl_offset");
    eventually(PATIENCE, "writes reach the replica", || info(replica, "slave_repl_offset") != first);
    primary.client().must_ok("CLIENT PAUSE 60000 WRITE");
    eventually(PATIENCE, "the replica has everything", || info(primary, "master_repl_offset") == info(replica, "slave_repl_offset"));
    primary.process().kill();
}

/// A field of INFO; empty if the server closes the connection, as it does when its role changes.
fn info(server: &Server, name: &str) -> String {
    let mut client = server.client();
    let text = client.try_send_raw(encode("INFO")).and_then(|()| client.try_receive()).ok().and_then(|reply| reply.text());
    text.unwrap_or_default().lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().to_owned()
}
