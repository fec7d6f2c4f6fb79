//! Partitions and outages: some parties cannot reach some others for seconds. Sentinels and nodes decide by themselves what follows.
//!
//! All cuts of a partition begin at one moment, while each shard is protected, and then only heal. A shard that loses its replica first and
//! its primary later may tear transactions, by `docs/reference/durability.md`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::Conductor;
use crate::support::{Cut, Cuts, PATIENCE, Reply, Way, eventually};
use crate::swarm::bystanders::{Bystanders, Health};
use crate::swarm::finding::{Finding, Kind, catching};
use crate::swarm::rig::{Servers, ask, is_primary};
use crate::swarm::stage::RETRY;
use crate::swarm::world::Event::WeftKilled;
use crate::swarm::world::Feature::{Cluster, Elections, With};
use crate::swarm::world::World;

impl Conductor<'_, '_> {
    /// Cuts the network, mostly around `shard` or the weft at `weft_index`. That weft may die then.
    pub(super) fn partition(&mut self, shard: usize, weft_index: usize) -> Result<(), Finding> {
        let (world, roles) = (self.stage.world, self.await_health()?);
        let mut cuts = roles.draw_cuts(shard, weft_index, &mut self.rng);
        self.set_cuts(&cuts);
        let dead = (world.has(With(WeftKilled)) && self.rng.bool()).then_some(weft_index);
        if dead.is_some() {
            self.linger();
            self.rig.proxies.kill(weft_index);
            self.note("the weft is killed");
        }
        let bystanders = self.endure(&roles, &cuts, dead);
        for _ in 0..self.rng.u8(..3) {
            let back: Vec<usize> = (0..roles.count).filter(|_| self.rng.u8(..3) > 0).collect();
            cuts.retain(|(from, to), _| !(back.contains(from) && back.contains(to)));
            self.set_cuts(&cuts);
            sleep(Duration::from_millis(self.rng.u64(..1_200)));
        }
        if self.rng.bool() {
            // The bytes that were held never arrive.
            self.set_cuts(&cuts.keys().map(|route| (*route, Cut::Closes)).collect());
        }
        self.set_cuts(&Cuts::new());
        self.rig.servers.heal();
        dead.into_iter().try_for_each(|weft_index| self.replace_weft(weft_index, None))?;
        bystanders.finish();
        self.await_service()
    }

    /// A server of `shard` is frozen, or dead so that connections are refused. It comes back in the role that it had.
    pub(super) fn outage(&mut self, shard: usize) -> Result<(), Finding> {
        let roles = self.await_health()?;
        let (is_frozen, is_replica) = (self.rng.bool(), self.stage.world.has_replicas() && self.rng.u8(..3) == 0);
        let party = if is_replica { roles.replicas[shard] } else { roles.primaries[shard] };
        let cuts: Cuts = (0..roles.count).map(|from| ((from, party), Cut::Refuses)).collect();
        if is_frozen {
            self.rig.servers.member(shard, is_replica).process().pause();
        } else {
            self.rig.servers.member(shard, is_replica).process().kill();
            self.rig.servers.parties().network.set(&cuts);
        }
        self.note(&format!("party {party} is {}", if is_frozen { "frozen" } else { "dead" }));
        let bystanders = self.endure(&roles, &cuts, Some(party));
        self.set_cuts(&Cuts::new());
        if is_frozen {
            self.rig.servers.member(shard, is_replica).process().resume();
        } else {
            self.rig.servers.restart(shard, is_replica);
        }
        self.rig.servers.heal();
        bystanders.finish();
        self.await_service()
    }

    /// Returns when nothing is left of earlier events.
    fn await_health(&mut self) -> Result<Roles, Finding> {
        let world = self.stage.world;
        self.hold = None;
        self.rig.servers.heal();
        self.await_service()?;
        self.linger();
        (0..world.shards()).filter(|_| world.has(Elections)).try_for_each(|shard| self.await_protection(shard))?;
        let roles = Roles::of(world, &self.rig.servers);
        let ports: Vec<u16> = self.rig.servers.all().map(|server| server.address().port()).collect();
        self.note(&format!("the parties: {roles:?}; the ports of the primaries and replicas: {ports:?}"));
        Ok(roles)
    }

    /// Checks that each weft comes to commit a transaction over all shards.
    fn await_service(&mut self) -> Result<(), Finding> {
        let write = || {
            let name = format!("served{}-", fastrand::u64(..));
            let keys = (0..self.stage.world.shards()).map(|shard| self.rig.servers.shards.key_on(shard, &name));
            keys.fold("MSET".to_owned(), |command, key| format!("{command} {key} 1"))
        };
        let serves = |weft_index: &_| {
            sleep(RETRY);
            ask(*weft_index, &write()) == Some(Reply::ok())
        };
        let weft_addresses = self.rig.proxies.addresses();
        catching(Kind::Late, || eventually(2 * PATIENCE, "each weft commits again", || weft_addresses.iter().all(serves)))
    }

    fn set_cuts(&mut self, cuts: &Cuts) {
        self.rig.servers.parties().network.set(cuts);
        self.note(&format!("the cuts: {cuts:?}"));
    }
}

impl<'a> Conductor<'a, '_> {
    /// Lets a fault last while bystanders work. The process of the party `away` does not run.
    fn endure(&mut self, roles: &Roles, cuts: &Cuts, away: Option<usize>) -> Bystanders<'a> {
        let (world, began, mut bystanders) = (self.stage.world, Instant::now(), Bystanders::new(self.stage));
        if self.rng.u8(..4) == 0 {
            // It ends while the parties are still finding out, or in the middle of an election.
            sleep(Duration::from_millis(self.rng.u64(100..3_500)));
            return bystanders;
        }
        let health = |weft_index| (0..world.shards()).map(|shard| roles.health(cuts, weft_index, shard)).collect();
        let health: Vec<_> =
            (0..world.wefts()).filter(|weft_index| Some(*weft_index) != away).map(|weft_index| (weft_index, health(weft_index))).collect();
        self.note(&format!("the shards for each weft: {health:?}"));
        bystanders.watch(self.rig, &health, away, self.rng.fork());
        let is_due = |shard: usize| {
            roles.may_fail(cuts, shard) && roles.has_majority(cuts, roles.replicas[shard]) && !is_primary(&self.rig.servers.replicas[shard])
        };
        while began.elapsed() < ELECTION_MAX && (0..world.shards()).any(is_due) {
            sleep(RETRY);
        }
        self.linger();
        bystanders
    }
}

/// Which party is what when a fault begins.
#[derive(Debug)]
struct Roles {
    count: usize,
    /// How many of the first parties are wefts.
    wefts: usize,
    primaries: Vec<usize>,
    replicas: Vec<usize>,
    /// Those who vote on failovers: the sentinels, or the primaries of a cluster.
    voters: Vec<usize>,
    has_elections: bool,
}

impl Roles {
    fn of(world: &World, servers: &Servers<'_>) -> Self {
        let parties = servers.parties();
        let [primaries, replicas]: [Vec<usize>; 2] =
            [servers.shards.servers(), &servers.replicas].map(|servers| servers.iter().map(|server| parties.of(server)).collect());
        let voters = if world.has(Cluster) { primaries.clone() } else { parties.of_sentinels().collect() };
        Self { count: parties.all().len(), wefts: world.wefts(), primaries, replicas, voters, has_elections: world.has(Elections) }
    }

    fn draw_cuts(&self, shard: usize, weft_index: usize, rng: &mut Rng) -> Cuts {
        let mut cuts = Cuts::new();
        while cuts.is_empty() {
            let (pairs, (out, back)) = (self.draw_pairs(shard, weft_index, rng), rng.choice(MANNERS).unwrap());
            let routes = pairs.into_iter().flat_map(|(near, far)| [((near, far), out), ((far, near), back)]);
            // Nobody connects to a weft.
            cuts.extend(routes.filter(|((from, to), _)| from != to && *to >= self.wefts).filter_map(|(route, cut)| Some((route, cut?))));
        }
        cuts
    }

    /// Pairs of parties that lose each other.
    fn draw_pairs(&self, shard: usize, weft_index: usize, rng: &mut Rng) -> Vec<(usize, usize)> {
        let (primary, replica) = (self.primaries[shard], self.replicas.get(shard).copied());
        let apart = |zone: Vec<usize>| {
            let outside = (0..self.count).filter(|party| !zone.contains(party));
            outside.flat_map(|far| zone.iter().map(move |near| (*near, far))).collect()
        };
        match rng.u8(..if self.has_elections { 12 } else { 8 }) {
            0 => (0..rng.u8(1..=4)).map(|_| (rng.usize(..self.count), rng.usize(..self.count))).collect(),
            1 => apart(vec![rng.usize(..self.count)]),
            2 => apart((0..self.count).filter(|_| rng.bool()).collect()),
            3 => replica.map(|replica| (primary, replica)).into_iter().collect(),
            4 | 5 => [primary].into_iter().chain(replica.filter(|_| rng.bool())).map(|server| (weft_index, server)).collect(),
            6 | 8 => apart([primary, weft_index].into_iter().chain(rng.choice(self.voters.clone()).filter(|_| rng.bool())).collect()),
            // Only the wefts still reach the primary.
            _ => (self.wefts..self.count).filter(|_| replica.is_some()).map(|other| (primary, other)).collect(),
        }
    }

    /// What `shard` can do for the weft at `weft_index`.
    fn health(&self, cuts: &Cuts, weft_index: usize, shard: usize) -> Health {
        let primary = self.primaries[shard];
        match self.replicas.get(shard) {
            _ if self.may_fail(cuts, shard) => Health::Changing,
            _ if !are_linked(cuts, weft_index, primary) => Health::Unreachable,
            Some(replica) if !are_linked(cuts, primary, *replica) => Health::Unreplicated,
            _ => Health::Well,
        }
    }

    /// Whether the primary of `shard` may be replaced, or stop serving by itself.
    fn may_fail(&self, cuts: &Cuts, shard: usize) -> bool {
        self.has_elections && !self.has_majority(cuts, self.primaries[shard])
    }

    fn has_majority(&self, cuts: &Cuts, server: usize) -> bool {
        2 * self.voters.iter().filter(|voter| are_linked(cuts, **voter, server)).count() > self.voters.len()
    }
}

fn are_linked(cuts: &Cuts, one: usize, other: usize) -> bool {
    !cuts.contains_key(&(one, other)) && !cuts.contains_key(&(other, one))
}

/// What happens to the connections that the first party of a pair makes, and to those that the second makes.
const MANNERS: [(Option<Cut>, Option<Cut>); 9] = [
    (Some(Cut::BlackHole), Some(Cut::BlackHole)),
    (Some(Cut::BlackHole), Some(Cut::BlackHole)),
    (Some(Cut::Silent), Some(Cut::Silent)),
    (Some(Cut::Closes), Some(Cut::Closes)),
    (Some(Cut::Refuses), Some(Cut::Refuses)),
    // One of the two is not heard.
    (Some(Cut::Holds(Way::Requests)), Some(Cut::Holds(Way::Replies))),
    (Some(Cut::Holds(Way::Replies)), Some(Cut::Holds(Way::Requests))),
    // A firewall lets only one of the two call the other.
    (Some(Cut::BlackHole), None),
    (None, Some(Cut::BlackHole)),
];

/// A fault heals after this time even if no replica was elected, for example because the votes were split.
const ELECTION_MAX: Duration = Duration::from_secs(7);
