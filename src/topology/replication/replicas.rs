//! The replicas of one primary: which of them transactions wait for, and what each is known to have. Nothing here asks or waits.
//!
//! ```text
//! online ──▶ in step ──too slow, or silent──▶ behind ──a probe is acknowledged in time──▶ in step
//!               └────no longer online────▶ away ──online──▶ behind
//! ```
//!
//! To its primary, a replica that was promoted looks like one that has died. So one that ceases to be in step counts as a possible
//! *successor* until it has been asked.

use std::time::{Duration, Instant};

use super::report::{Listed, Report};
use crate::node_addr::NodeAddr;

/// The replicas that a primary has or had.
#[derive(Debug, Default)]
pub struct Replicas {
    all: Vec<Replica>,
    /// The primary was a replica itself, so its shard is meant to have one.
    is_successor: bool,
    departures: Vec<Departure>,
}

/// A replica that was waited for until just now, and may have taken its primary's place.
#[derive(Debug)]
struct Departure {
    address: NodeAddr,
    at: Instant,
    /// It has said that it is a primary now. Otherwise it was not asked yet.
    is_promoted: bool,
}

impl Departure {
    fn is_recent(&self, now: Instant) -> bool {
        now < self.at + SUCCESSION_MAX
    }
}

/// Whether transactions wait for a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// They do, if a failover could promote it.
    InStep,
    /// It is connected, and too slow.
    Behind,
    /// It is not connected, or gets a new copy.
    Away,
}

/// Why the records of a committed transaction must stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// No replica that could be promoted lacks its commit.
    None,
    /// One does that was behind already. After a failover, the records would show the loss.
    Evidence,
    /// One does that the transaction has waited for. After a failover, the records would make it commit.
    Decision,
}

#[derive(Debug)]
struct Replica {
    address: Option<NodeAddr>,
    standing: Standing,
    /// False only if the replica itself has said so.
    is_promotable: bool,
    offset: u64,
    /// It has all that its primary had at this moment.
    has_until: Option<Instant>,
    /// A moment, and the primary's offset then. When the replica gets there, that moment becomes `has_until`.
    goal: (Instant, u64),
    /// When it has last ceased to be in step.
    stepped_out: Option<Instant>,
}

impl Replica {
    fn is_awaited(&self) -> bool {
        self.is_promotable && self.standing == Standing::InStep
    }

    fn step_out(&mut self, standing: Standing, now: Instant) {
        if std::mem::replace(&mut self.standing, standing) == Standing::InStep {
            self.stepped_out = Some(now);
        }
    }

    fn advance(&mut self, listed: &Listed, report: &Report, now: Instant) {
        self.offset = listed.offset;
        if self.standing == Standing::Away || listed.silence >= SILENCE_MAX.as_secs() {
            self.step_out(Standing::Behind, now);
        }
        if self.offset >= self.goal.1 {
            let reached = std::mem::replace(&mut self.goal, (report.asked, report.offset));
            self.has_until = self.has_until.max(Some(reached.0));
        }
        if self.offset >= report.offset {
            self.has_until = Some(report.asked);
        }
    }
}

impl Replicas {
    /// How many replicas a transaction waits for.
    pub fn awaited(&self) -> usize {
        self.all.iter().filter(|replica| replica.is_awaited()).count()
    }

    /// Whether a vote has to wait for a replica, or for the answer of a possible successor.
    pub fn delay_votes(&self) -> bool {
        self.awaited() > 0 || !self.departures.is_empty()
    }

    /// The possible successors that were not asked yet.
    pub fn unasked(&self) -> Vec<NodeAddr> {
        self.departures.iter().filter(|departure| !departure.is_promoted).map(|departure| departure.address.clone()).collect()
    }

    /// Notes the answer of the possible successor at `address`.
    pub(super) fn set_promoted(&mut self, address: &NodeAddr, is_promoted: bool) {
        self.departures.retain_mut(|departure| {
            departure.is_promoted |= is_promoted && departure.address == *address;
            departure.is_promoted || departure.address != *address
        });
    }

    /// Whether a replica was promoted so recently that the news of a failover may still be on its way.
    pub fn have_taken_over(&self, now: Instant) -> bool {
        self.departures.iter().any(|departure| departure.is_promoted && departure.is_recent(now))
    }

    /// How many replicas have this standing.
    pub fn count(&self, standing: Standing) -> usize {
        self.all.iter().filter(|replica| replica.standing == standing).count()
    }

    /// Whether the shard has or had replicas that could be promoted, and none is in step.
    pub fn is_unprotected(&self) -> bool {
        (self.is_successor || self.all.iter().any(|replica| replica.is_promotable)) && self.awaited() == 0
    }

    /// Whether a replica that is waited for lacks something up to `offset`.
    pub fn lack(&self, offset: u64) -> bool {
        self.all.iter().any(|replica| replica.is_awaited() && replica.offset < offset)
    }

    /// Stops waiting for the replicas that lack something up to `offset`.
    pub fn give_up(&mut self, offset: u64, now: Instant) {
        let late = self.all.iter_mut().filter(|replica| replica.is_awaited() && replica.offset < offset);
        late.for_each(|replica| replica.step_out(Standing::Behind, now));
        self.note_departures(now);
    }

    /// Waits again for the replicas that have everything up to `offset`.
    pub fn admit(&mut self, offset: u64) {
        let timely = self.all.iter_mut().filter(|replica| replica.standing == Standing::Behind && replica.offset >= offset);
        timely.for_each(|replica| replica.standing = Standing::InStep);
        self.forget_replaced();
    }

    /// Notes that the replicas that are online have all that the primary had at `moment`.
    pub fn all_have(&mut self, moment: Instant) {
        let online = self.all.iter_mut().filter(|replica| replica.standing != Standing::Away);
        online.for_each(|replica| replica.has_until = replica.has_until.max(Some(moment)));
    }

    /// The addresses of the replicas that are online.
    pub fn addresses(&self) -> Vec<NodeAddr> {
        self.all.iter().filter(|replica| replica.standing != Standing::Away).filter_map(|replica| replica.address.clone()).collect()
    }

    /// Notes whether a failover could promote the replica at `address`.
    pub fn set_promotable(&mut self, address: &NodeAddr, is_promotable: bool) {
        let named = self.all.iter_mut().filter(|replica| replica.address.as_ref() == Some(address));
        named.for_each(|replica| replica.is_promotable = is_promotable);
    }

    /// What the replicas need of a transaction that has `begun` and `ended` at these moments.
    pub fn need(&self, begun: Instant, ended: Instant) -> Need {
        let lacking = self.all.iter().filter(|replica| replica.is_promotable && replica.has_until < Some(ended));
        let need = |replica: &Replica| match replica.standing {
            Standing::InStep => Need::Decision,
            _ if replica.stepped_out >= Some(begun) => Need::Decision,
            // A program that only reads the stream never acknowledges anything.
            Standing::Behind if replica.offset > 0 => Need::Evidence,
            Standing::Behind | Standing::Away => Need::None,
        };
        lacking.map(need).max().unwrap_or(Need::None)
    }

    /// For each connected replica, the last moment of which it is known to have everything.
    pub(super) fn have_until(&self) -> impl Iterator<Item = Option<Instant>> {
        self.all.iter().filter(|replica| replica.standing != Standing::Away && replica.offset > 0).map(|replica| replica.has_until)
    }

    /// The primary has another history, in which the known offsets mean nothing.
    pub(super) fn lose_all(&mut self, now: Instant) {
        self.departures.clear();
        for replica in &mut self.all {
            replica.step_out(Standing::Away, now);
            replica.goal = (replica.has_until.unwrap_or(replica.goal.0), 0);
        }
    }

    pub(super) fn observe(&mut self, report: &Report, now: Instant) {
        self.is_successor = report.predecessor.is_some();
        // Behind a NAT, several replicas may announce one address. They are listed in a fixed order.
        let mut unmatched: Vec<&Listed> = report.online.iter().collect();
        for replica in &mut self.all {
            match unmatched.iter().position(|listed| listed.address == replica.address) {
                Some(at) => replica.advance(unmatched.remove(at), report, now),
                None => replica.step_out(Standing::Away, now),
            }
        }
        for listed in unmatched {
            // A failover could promote it at once. If it is slow, one wait finds that out.
            let (address, standing, goal) = (listed.address.clone(), Standing::InStep, (report.asked, report.offset));
            let mut replica = Replica { address, standing, is_promotable: true, offset: 0, has_until: None, goal, stepped_out: None };
            replica.advance(listed, report, now);
            self.all.push(replica);
        }
        self.note_departures(now);
        self.forget_replaced();
    }

    fn note_departures(&mut self, now: Instant) {
        self.departures.retain(|departure| departure.is_recent(now));
        let departed = self.all.iter().filter(|replica| replica.is_promotable && replica.stepped_out == Some(now));
        let addresses = departed.filter_map(|replica| replica.address.clone());
        // Replicas that are detached one after the other must not add up to more than a client waits for a lock.
        let at = self.departures.iter().find(|departure| departure.is_promoted).map_or(now, |first| first.at);
        self.departures.extend(addresses.map(|address| Departure { address, at, is_promoted: false }));
    }

    /// A failover prefers a replica that is in step to any that is away.
    fn forget_replaced(&mut self) {
        if self.awaited() > 0 || self.all.len() > REMEMBERED_MAX {
            self.all.retain(|replica| replica.standing != Standing::Away);
        }
    }
}

/// A replica acknowledges once a second, even if there is nothing new.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Sentinels name a promoted replica within two seconds. After that, an operator has only detached it, and its primary stays.
const SUCCESSION_MAX: Duration = Duration::from_secs(3);

/// Replicas that keep coming back under new addresses must not grow the list.
const REMEMBERED_MAX: usize = 128;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    /// Replicas that hear one report in each second.
    struct Scene(Replicas, Instant);

    impl Scene {
        fn new() -> Self {
            Self(Replicas::default(), Instant::now())
        }

        fn at(&self, second: u64) -> Instant {
            self.1 + Duration::from_secs(second)
        }

        /// The primary has `offset`, and a replica on each port has acknowledged so much.
        fn hear(&mut self, second: u64, offset: u64, replicas: &[(u16, u64)]) {
            let line = |(port, offset): &(u16, u64)| format!("slave0:ip=h,port={port},state=online,offset={offset},lag=0\r\n");
            let lines: String = replicas.iter().map(line).collect();
            let info =
                format!("role:master\r\n{lines}slave9:ip=h,port=9,state=wait_bgsave,offset=0,lag=0\r\nmaster_repl_offset:{offset}\r\n");
            self.0.observe(&Report::read(&info, self.at(second)).unwrap(), self.at(second));
        }

        fn need(&self, begun: u64, ended: u64) -> Need {
            self.0.need(self.at(begun), self.at(ended))
        }
    }

    #[test]
    fn a_slow_replica_is_awaited_again_only_after_a_probe() {
        let mut scene = Scene::new();
        scene.hear(0, 0, &[]);
        assert!(!scene.0.is_unprotected());
        scene.hear(1, 10, &[(1, 10), (2, 5)]);
        assert_eq!((scene.0.awaited(), scene.0.lack(5), scene.0.lack(6)), (2, false, true));
        scene.0.give_up(10, scene.at(1));
        scene.hear(2, 10, &[(1, 10), (2, 10)]);
        assert_eq!((scene.0.awaited(), scene.0.is_unprotected()), (1, false));
        scene.hear(3, 10, &[(2, 10)]);
        assert!(scene.0.is_unprotected());
        scene.0.admit(11);
        assert!(scene.0.is_unprotected());
        scene.0.admit(10);
        assert_eq!((scene.0.awaited(), scene.0.count(Standing::Away)), (1, 0));
    }

    #[test]
    fn records_are_needed_until_the_replica_has_the_commit() {
        let mut scene = Scene::new();
        scene.hear(1, 10, &[(1, 10)]);
        scene.hear(3, 30, &[(1, 15)]);
        assert_eq!([scene.need(0, 1), scene.need(2, 2)], [Need::None, Need::Decision]);
        scene.0.give_up(30, scene.at(3));
        scene.hear(5, 50, &[(1, 20)]);
        assert_eq!([scene.need(2, 2), scene.need(4, 4)], [Need::Decision, Need::Evidence]);
        scene.hear(1000, 50, &[]);
        assert_eq!([scene.need(2, 2), scene.need(4, 4)], [Need::Decision, Need::None]);
        scene.hear(1001, 60, &[(1, 30)]);
        assert_eq!([scene.need(2, 2), scene.need(4, 4)], [Need::None, Need::Evidence]);
    }

    #[test]
    fn a_replica_that_leaves_delays_votes_until_it_is_known_to_be_no_successor() {
        let (mut scene, [dead, promoted]) = (Scene::new(), ["h:1", "h:2"].map(|address| address.parse::<NodeAddr>().unwrap()));
        scene.hear(1, 10, &[(1, 10), (2, 10)]);
        scene.hear(2, 10, &[]);
        assert_eq!(scene.0.unasked(), [dead.clone(), promoted.clone()]);
        scene.0.set_promoted(&dead, false);
        assert!(scene.0.delay_votes() && !scene.0.have_taken_over(scene.at(2)));
        scene.0.set_promoted(&promoted, true);
        assert_eq!((scene.0.unasked(), [4, 5].map(|second| scene.0.have_taken_over(scene.at(second)))), (vec![], [true, false]));
        scene.hear(5, 10, &[]);
        assert!(!scene.0.delay_votes());
    }

    #[test]
    fn a_second_replica_that_is_detached_does_not_prolong_the_delay() {
        let mut scene = Scene::new();
        scene.hear(1, 10, &[(1, 10), (2, 10)]);
        scene.hear(2, 10, &[(2, 10)]);
        scene.0.set_promoted(&"h:1".parse().unwrap(), true);
        scene.hear(4, 10, &[]);
        scene.0.set_promoted(&"h:2".parse().unwrap(), true);
        assert_eq!([4, 5].map(|second| scene.0.have_taken_over(scene.at(second))), [true, false]);
    }

    #[test]
    fn a_replica_that_is_never_promoted_neither_protects_nor_needs_anything() {
        let mut scene = Scene::new();
        scene.hear(1, 10, &[(1, 5)]);
        scene.0.set_promotable(&"h:1".parse().unwrap(), false);
        assert_eq!((scene.0.awaited(), scene.0.is_unprotected(), scene.need(2, 2)), (0, false, Need::None));
    }
}
