//! The replicas of one primary: which of them transactions wait for, and what each is known to have. Nothing here asks or waits.
//!
//! ```text
//! online ──▶ in sync ──too slow, or silent──▶ behind ──a probe is acknowledged in time──▶ in sync
//!               └────no longer online────▶ away ──online──▶ behind
//! ```
//!
//! To its primary, a replica that was promoted looks like one that has died. So one that ceases to be in sync counts as a possible
//! *successor* until it has been asked.

use std::time::{Duration, Instant};

use weft_settings::node_addr::NodeAddr;

use super::identity::Identity;
use super::report::{Listed, Report};

/// The replicas that a primary has or had.
#[derive(Debug, Default)]
pub struct Replicas {
    all: Vec<Replica>,
    /// The primary was a replica itself, so its shard is meant to have one.
    is_successor: bool,
    departures: Vec<Departure>,
    /// How many the shard's voters know, if it has any; and how many of those `all` lacks.
    enrolled: Option<usize>,
    unseen: usize,
    missed: Option<Instant>,
    all_seen: Option<Instant>,
    /// Programs without a port read the stream.
    has_readers: bool,
    /// When the last report came.
    heard: Option<Instant>,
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
    InSync,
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
    /// One does that was behind or away already. After a failover, the records would show the loss.
    Evidence,
    /// One does that the transaction has waited for. After a failover, the records would make it commit.
    Decision,
}

#[derive(Debug)]
struct Replica {
    address: Option<NodeAddr>,
    standing: Standing,
    /// False only if the replica itself has said so, or if it is a tool.
    is_promotable: bool,
    /// Who has last answered at its address.
    identity: Identity,
    /// Whether it has ever answered there itself. Only then does a closed port show its death.
    has_answered: bool,
    /// It is away, and its shard's voters would not promote it. Without voters, it has been replaced.
    is_written_off: bool,
    offset: u64,
    /// It has all that its primary had at this moment.
    has_until: Option<Instant>,
    /// An offset of the present history that it has reached, and that has all of that.
    covered: Option<u64>,
    /// A moment, and the primary's offset then. When the replica gets there, that moment becomes `has_until`.
    goal: (Instant, u64),
    /// When it has last ceased to be in sync.
    stepped_out: Option<Instant>,
    /// When a report has last had it online.
    seen: Instant,
}

impl Replica {
    fn is_awaited(&self) -> bool {
        self.is_promotable && self.standing == Standing::InSync
    }

    fn is_absent(&self) -> bool {
        self.is_promotable && self.standing != Standing::InSync && !self.is_written_off
    }

    /// A program that only reads the stream may announce a port, but it acknowledges nothing.
    fn has_acknowledged(&self) -> bool {
        self.offset > 0 || self.has_until.is_some()
    }

    fn step_out(&mut self, standing: Standing, now: Instant) {
        if std::mem::replace(&mut self.standing, standing) == Standing::InSync {
            self.stepped_out = Some(now);
        }
    }

    fn advance(&mut self, listed: &Listed, report: &Report, now: Instant) {
        (self.offset, self.is_written_off) = (listed.offset, false);
        (self.seen, self.covered) = (now, Some(listed.offset));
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

    /// Whether a possible successor was not asked yet.
    pub fn has_unasked(&self) -> bool {
        self.departures.iter().any(|departure| !departure.is_promoted)
    }

    /// The possible successors that were not asked yet.
    pub(super) fn unasked(&self) -> Vec<NodeAddr> {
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

    /// Whether the shard has or had replicas that could be promoted, and none is in sync.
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
        timely.for_each(|replica| replica.standing = Standing::InSync);
    }

    /// Notes that the replicas that are online have all that the primary had at `moment`, when it was not beyond `offset`.
    pub fn all_have(&mut self, moment: Instant, offset: u64) {
        let online = self.all.iter_mut().filter(|replica| replica.standing != Standing::Away);
        online.for_each(|replica| {
            replica.has_until = replica.has_until.max(Some(moment));
            replica.covered = replica.covered.max(Some(offset));
        });
    }

    /// The addresses of the replicas that are online.
    pub fn addresses(&self) -> Vec<NodeAddr> {
        self.all.iter().filter(|replica| replica.standing != Standing::Away).filter_map(|replica| replica.address.clone()).collect()
    }

    /// Notes who answers at `address`. If several replicas announce it, the answer speaks for none of them.
    pub(super) fn identify(&mut self, address: &NodeAddr, identity: Identity) {
        let has_voters = self.has_voters();
        let named = Vec::from_iter(self.all.iter_mut().filter(|replica| replica.address.as_ref() == Some(address)));
        let is_shared = named.len() > 1;
        for replica in named {
            replica.identity = match (replica.identity, identity) {
                (_, Identity::Replica { .. }) if is_shared => Identity::Unknown,
                // It has died just now.
                (known @ Identity::Replica { .. }, Identity::Nobody | Identity::Tool) => known,
                (Identity::Guarded, Identity::Nobody) => Identity::Guarded,
                _ => identity,
            };
            replica.has_answered = match replica.identity {
                Identity::Replica { .. } => true,
                // Without voters it gets no password, so it can tell no more.
                Identity::Guarded => !has_voters,
                // It may hang, or be dying.
                Identity::Unknown | Identity::Nobody => replica.has_answered && !is_shared,
                Identity::Successor => !is_shared,
                Identity::Tool => false,
            };
            replica.is_promotable = !matches!(replica.identity, Identity::Tool | Identity::Replica { is_promotable: false, .. });
        }
    }

    /// Whether WAIT may count a program that only reads the stream.
    pub fn include_tools(&self) -> bool {
        self.has_readers || self.all.iter().any(|replica| replica.identity == Identity::Tool && replica.standing != Standing::Away)
    }

    /// How many of those that are online, and no tools, have everything up to `offset`.
    pub fn having(&self, offset: u64) -> usize {
        let real = self.all.iter().filter(|replica| replica.identity != Identity::Tool && replica.standing != Standing::Away);
        real.filter(|replica| replica.offset >= offset).count()
    }

    /// Notes that the voters know `count` replicas. One that the primary has not listed is `missed` from then on.
    pub(super) fn expect(&mut self, count: usize, missed: Option<Instant>) {
        if self.enrolled.replace(count) < Some(count) && count > self.all.len().saturating_add(self.unseen) {
            (self.unseen, self.missed) = (count - self.all.len(), self.missed.max(missed));
        }
    }

    /// When one that could be promoted was last found absent.
    pub(super) fn missed(&self) -> Option<Instant> {
        self.missed
    }

    /// When all were last found in sync.
    pub(super) fn all_seen(&self) -> Option<Instant> {
        self.all_seen
    }

    /// Whether each that could be promoted is in sync, or has left one of the `closed` addresses.
    pub(super) fn are_absent_only_at(&self, closed: &[NodeAddr]) -> bool {
        let has_left =
            |replica: &Replica| replica.standing == Standing::Away && replica.address.as_ref().is_some_and(|at| closed.contains(at));
        let counts = |replica: &&Replica| replica.is_absent() && (self.has_voters() || replica.has_acknowledged());
        self.unseen == 0 && self.all.iter().filter(counts).all(has_left)
    }

    /// Where the absent replicas have answered before they went away.
    pub(super) fn last_addresses(&self) -> Vec<NodeAddr> {
        let away = self.all.iter().filter(|replica| replica.is_absent() && replica.standing == Standing::Away);
        away.filter(|replica| replica.has_answered).filter_map(|replica| replica.address.clone()).collect()
    }

    fn has_voters(&self) -> bool {
        self.enrolled.is_some()
    }

    /// Stops missing the replicas that are not connected.
    pub(super) fn write_off(&mut self, now: Instant) {
        self.unseen = 0;
        self.all.iter_mut().for_each(|replica| replica.is_written_off = replica.standing == Standing::Away);
        self.forget_replaced(now);
    }

    /// What the replicas need of a transaction that has `begun` and `ended` at these moments.
    pub fn need(&self, begun: Instant, ended: Instant) -> Need {
        let lacking = self.all.iter().filter(|replica| replica.is_promotable && replica.has_until < Some(ended));
        let need = |replica: &Replica| match replica.standing {
            Standing::InSync => Need::Decision,
            _ if replica.stepped_out >= Some(begun) => Need::Decision,
            _ if self.may_take_over(replica) => Need::Evidence,
            Standing::Behind | Standing::Away => Need::None,
        };
        lacking.map(need).max().unwrap_or(Need::None)
    }

    /// Whether a failover could still choose `replica`.
    fn may_take_over(&self, replica: &Replica) -> bool {
        replica.has_acknowledged() && self.heard < Some(replica.seen + ABSENCE_MAX)
    }

    /// The lowest offset among the replicas that have all that the primary had at `moment`. One that is away counts too: it may be
    /// promoted, while its primary goes on to offsets that it never gets.
    pub(super) fn offset_covering(&self, moment: Instant) -> Option<u64> {
        self.all.iter().filter(|replica| replica.has_until >= Some(moment)).filter_map(|replica| replica.covered).min()
    }

    /// For each replica that may take over, the last moment of which it is known to have everything.
    pub(super) fn have_until(&self) -> impl Iterator<Item = Option<Instant>> {
        self.all.iter().filter(|replica| self.may_take_over(replica)).map(|replica| replica.has_until)
    }

    /// The primary has another replication ID, under which the known offsets mean nothing.
    pub(super) fn lose_all(&mut self, now: Instant) {
        self.departures.clear();
        let has_voters = self.has_voters();
        for replica in &mut self.all {
            // It may be the primary now, and only voters could tell.
            replica.is_written_off |= !has_voters;
            replica.step_out(Standing::Away, now);
            replica.goal = (replica.has_until.unwrap_or(replica.goal.0), 0);
            replica.covered = None;
        }
    }

    pub(super) fn observe(&mut self, report: &Report, now: Instant) {
        (self.is_successor, self.has_readers) = (report.predecessor.is_some(), report.readers() > 0);
        self.heard = Some(now);
        // Behind a NAT, several replicas may announce one address. They are listed in a fixed order.
        let mut unmatched: Vec<&Listed> = report.online.iter().collect();
        for replica in &mut self.all {
            match unmatched.iter().position(|listed| listed.address == replica.address) {
                Some(at) => {
                    // It may have come back long ago, and have fallen silent again just now.
                    if replica.is_promotable && replica.standing == Standing::Away {
                        self.missed = Some(now);
                    }
                    replica.advance(unmatched.remove(at), report, now);
                }
                None => replica.step_out(Standing::Away, now),
            }
        }
        for listed in unmatched {
            // A failover could promote it at once. If it is slow, one wait finds that out.
            let (address, standing, goal) = (listed.address.clone(), Standing::InSync, (report.asked, report.offset));
            let mut replica = Replica {
                address,
                standing,
                is_promotable: true,
                identity: Identity::Unknown,
                has_answered: false,
                is_written_off: false,
                offset: 0,
                has_until: None,
                covered: None,
                goal,
                stepped_out: None,
                seen: now,
            };
            replica.advance(listed, report, now);
            self.all.push(replica);
            self.unseen = self.unseen.saturating_sub(1);
            // Without voters, it is taken for the replacement of one that has left.
            if !self.has_voters()
                && let Some(replaced) = self.all.iter_mut().find(|replica| replica.is_absent() && replica.standing == Standing::Away)
            {
                replaced.is_written_off = true;
            }
        }
        self.note_departures(now);
        self.forget_replaced(now);
        if self.are_absent_only_at(&[]) {
            self.all_seen = Some(report.asked);
        }
    }

    fn note_departures(&mut self, now: Instant) {
        self.departures.retain(|departure| departure.is_recent(now));
        let departed = self.all.iter().filter(|replica| replica.is_promotable && replica.stepped_out == Some(now));
        self.missed = self.missed.max(departed.clone().next().map(|_| now));
        let addresses = departed.filter_map(|replica| replica.address.clone());
        // Replicas that are detached one after the other must not add up to more than a client waits for a lock.
        let at = self.departures.iter().find(|departure| departure.is_promoted).map_or(now, |first| first.at);
        self.departures.extend(addresses.map(|address| Departure { address, at, is_promoted: false }));
    }

    /// A failover prefers a replica that is in sync to any that is away, unless a partition hides that one.
    fn forget_replaced(&mut self, now: Instant) {
        let (is_crowded, has_voters) = (self.all.len() > REMEMBERED_MAX, self.has_voters());
        if self.awaited() > 0 || is_crowded {
            let limit = if has_voters { ELECTION_MAX } else { ABSENCE_MAX };
            let may_win = |replica: &Replica| replica.is_absent() && replica.stepped_out.is_some_and(|at| now < at + limit);
            let forgotten = self.all.extract_if(.., |replica| replica.standing == Standing::Away && (is_crowded || !may_win(replica)));
            self.unseen = self.unseen.saturating_add(forgotten.filter(|replica| has_voters && replica.is_absent()).count());
        }
    }
}

/// So long, records are kept for a replica that has left while another is in sync, unless the voters write it off.
const ELECTION_MAX: Duration = Duration::from_secs(3600);

/// A replica acknowledges once a second, even if there is nothing new.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Sentinels name a promoted replica within two seconds. After that, an operator has only detached it, and its primary stays.
const SUCCESSION_MAX: Duration = Duration::from_secs(3);

/// With their defaults, neither sentinels nor a cluster promote a replica that has been away for longer.
const ABSENCE_MAX: Duration = Duration::from_secs(300);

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
        scene.hear(4, 10, &[(2, 10)]);
        assert_eq!((scene.0.awaited(), scene.0.count(Standing::Away)), (1, 1));
        scene.hear(400, 10, &[(2, 10)]);
        assert!(scene.0.are_absent_only_at(&[]));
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
        scene.hear(200, 50, &[]);
        assert_eq!([scene.need(2, 2), scene.need(100, 100)], [Need::Decision, Need::Evidence]);
        scene.hear(1000, 50, &[]);
        assert_eq!([scene.need(2, 2), scene.need(4, 4)], [Need::Decision, Need::None]);
        scene.hear(1001, 60, &[(1, 30)]);
        assert_eq!([scene.need(2, 2), scene.need(4, 4)], [Need::None, Need::Evidence]);
    }

    #[test]
    fn a_replica_that_is_cut_off_still_tells_which_offset_has_a_commit() {
        let mut scene = Scene::new();
        scene.hear(1, 10, &[(1, 10)]);
        scene.hear(7, 90, &[]);
        assert_eq!([1, 2].map(|second| scene.0.offset_covering(scene.at(second))), [Some(10), None]);
        scene.0.lose_all(scene.at(8));
        assert_eq!(scene.0.offset_covering(scene.at(1)), None, "the offsets of another replication ID mean nothing");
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
    fn a_replica_that_leaves_is_missed_beside_one_in_sync_until_it_is_written_off() {
        let mut scene = Scene::new();
        scene.0.expect(2, None);
        scene.hear(1, 10, &[(1, 10)]);
        assert!(!scene.0.are_absent_only_at(&[]));
        scene.hear(2, 10, &[(1, 10), (2, 10)]);
        assert!(scene.0.are_absent_only_at(&[]));
        scene.hear(4, 20, &[(1, 20), (3, 20)]);
        assert_eq!((scene.0.are_absent_only_at(&[]), scene.0.missed(), scene.need(3, 3)), (false, Some(scene.at(4)), Need::Decision));
        scene.0.write_off(scene.at(5));
        scene.0.expect(2, None);
        assert_eq!((scene.0.are_absent_only_at(&[]), scene.need(3, 3)), (true, Need::None));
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
    fn a_question_that_a_dying_replica_misses_does_not_undo_its_answer() {
        let (mut scene, address) = (Scene::new(), "h:1".parse().unwrap());
        scene.hear(1, 10, &[(1, 10)]);
        scene.0.identify(&address, Identity::Replica { is_promotable: true, is_writable: false });
        scene.0.identify(&address, Identity::Unknown);
        scene.hear(2, 10, &[]);
        assert_eq!(scene.0.last_addresses(), [address]);
    }

    #[test]
    fn a_replica_that_is_never_promoted_neither_protects_nor_needs_anything() {
        let mut scene = Scene::new();
        scene.hear(1, 10, &[(1, 5)]);
        scene.0.identify(&"h:1".parse().unwrap(), Identity::Replica { is_promotable: false, is_writable: false });
        assert_eq!((scene.0.awaited(), scene.0.is_unprotected(), scene.need(2, 2)), (0, false, Need::None));
    }
}
