//! What this process knows of each primary's replication: which replicas are in sync, and since when the server has its history.
//!
//! All of it comes from the primaries' `INFO replication`, which lists a replica before any slot map does. The control plane and the workers
//! hand in each [`Report`] that they get, so a busy weft knows more recent ones than an idle one.
//!
//! While a replica is [absent](absence), an [`inquest`] also asks those who could promote it for [`evidence`] that they will not.

mod absence;
mod evidence;
mod identity;
pub(super) mod inquest;
mod replicas;
pub(super) mod report;

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use tracing::{info, warn};
use weft_routing::slot_map::SlotMap;
use weft_settings::node_addr::NodeAddr;

use self::absence::Absence;
pub use self::absence::Clearance;
pub use self::evidence::Roll;
pub use self::identity::Identity;
use self::replicas::Replicas;
pub use self::replicas::{Need, Standing};
pub use self::report::Report;

/// The replication of all primaries. All threads share it.
#[derive(Debug, Default)]
pub struct Replication {
    known: Mutex<Known>,
    broke: watch::Sender<()>,
    /// Whether any server has an [`Absence`], so that the usual transaction takes no lock to find out.
    has_absence: AtomicBool,
    evidence_wanted: Notify,
    /// Signalled when a request for a report has ended.
    reported: Notify,
}

#[derive(Debug, Default)]
struct Known {
    servers: BTreeMap<NodeAddr, Server>,
    /// The last times in which a server may have acknowledged writes that its successor lacks.
    breaks: VecDeque<RangeInclusive<Instant>>,
    /// The first report of each of the last histories. A server names only the one before its own.
    lineage: VecDeque<Report>,
    /// When a worker last failed to find out or to note what a break has lost.
    unreported: Option<Instant>,
}

/// One primary.
#[derive(Debug)]
pub struct Server {
    shard: String,
    /// Its replication ID, which a restart and a promotion change.
    replication_id: Option<String>,
    /// Its offset in that history, by its last report.
    offset: u64,
    /// Since when it is known as a primary with that history. It may lack what was written to its shard before.
    pub since: Instant,
    /// Since when its process is known as the primary. Its first replica changes its replication ID, but not this.
    pub met: Instant,
    /// When its last report was asked for.
    pub heard: Option<Instant>,
    /// When a worker has last asked for one.
    asked: Option<Instant>,
    /// When a worker has last asked for one in vain.
    missed: Option<Instant>,
    /// How many replicas were [connected](Report::connected) at its last report.
    pub connected: Option<usize>,
    /// Its replicas.
    pub replicas: Replicas,
    /// `None` if nothing that weft knows of decides its failovers.
    pub roll: Option<Roll>,
    absence: Option<Absence>,
    /// Whether the last wait there was met by the replicas and files that the configuration requires; `None` if it had no answer.
    pub has_enough: Option<bool>,
    /// When that wait has ended.
    pub counted: Option<Instant>,
}

impl Server {
    /// Whether a worker should ask for a report, because none was asked for within `age`. The caller then does.
    pub fn claim_look(&mut self, now: Instant, age: Duration) -> bool {
        let is_due = self.asked.max(self.heard).is_none_or(|last| now.saturating_duration_since(last) >= age);
        if is_due {
            self.asked = Some(now);
        }
        is_due
    }

    /// Its replication ID, once it has reported.
    pub fn replication_id(&self) -> Option<&str> {
        self.replication_id.as_deref()
    }

    /// An offset that has all writes up to `moment`, which lies before its last report.
    pub fn offset_covering(&self, moment: Instant) -> u64 {
        self.replicas.offset_covering(moment).unwrap_or(self.offset)
    }

    /// The time in which it has taken writes that a successor may lack, if it ends `now`.
    fn doubtful(&self, now: Instant) -> Option<RangeInclusive<Instant>> {
        let heard = self.heard?;
        let unknown = heard.checked_sub(UNKNOWN_LAG).unwrap_or(heard);
        Some(self.replicas.have_until().map(|until| until.unwrap_or(unknown)).fold(heard, Instant::min)..=now)
    }
}

impl Replication {
    /// Calls `visit` with the primary at `address`; `None` if no shard has that one. It logs when the shard loses or regains its protection.
    pub fn with<T>(&self, address: &NodeAddr, visit: impl FnOnce(&mut Server) -> T) -> Option<T> {
        let mut known = self.lock();
        let is_alone = known.servers.len() == 1;
        let server = known.servers.get_mut(address)?;
        let before = server.replicas.is_unprotected();
        let (was_absent, was_wanted, was_refused) = (server.absence.is_some(), server.wants_evidence(), server.is_refused());
        let result = visit(server);
        server.take_attendance(is_alone);
        if server.wants_evidence() && !was_wanted {
            self.evidence_wanted.notify_one();
        }
        match (was_refused, server.is_refused()) {
            (false, true) => {
                warn!(shard = server.shard, %address, "the shard refuses transactions: a replica is absent, and may be promoted")
            }
            (true, false) => info!(shard = server.shard, %address, "the shard takes transactions again"),
            _ => {}
        }
        match (before, server.replicas.is_unprotected()) {
            (false, true) => {
                warn!(shard = server.shard, %address, "the shard is unprotected: no replica is in step, so a failover may tear transactions")
            }
            (true, false) => info!(shard = server.shard, %address, "the shard is protected again: a replica is in step"),
            _ => {}
        }
        if server.absence.is_some() != was_absent {
            self.note_absences(&known);
        }
        Some(result)
    }

    /// Whether some shard misses a replica. Otherwise every [`Clearance`] is given.
    pub fn has_absence(&self) -> bool {
        self.has_absence.load(Ordering::Relaxed)
    }

    fn note_absences(&self, known: &Known) {
        self.has_absence.store(known.servers.values().any(|server| server.absence.is_some()), Ordering::Relaxed);
    }

    fn wanting_evidence(&self) -> Vec<NodeAddr> {
        self.lock().servers.iter().filter(|(_, server)| server.wants_evidence()).map(|(address, _)| address.clone()).collect()
    }

    /// False while votes at the primary at `address` are known not to be confirmed. Probes make it true again, without a client's help.
    pub fn can_confirm(&self, address: &NodeAddr) -> bool {
        self.lock().servers.get(address).is_none_or(|server| !server.is_refused() && server.has_enough != Some(false))
    }

    /// Takes in what the voters of the primary at `address` know.
    pub(super) fn enrol(&self, address: &NodeAddr, roll: Roll) {
        self.with(address, |server| server.enrol(roll, Instant::now()));
    }

    /// Whether the shard of the primary at `address` has or had replicas, and none is in sync.
    pub fn is_unprotected(&self, address: &NodeAddr) -> bool {
        self.lock().servers.get(address).is_some_and(|server| server.replicas.is_unprotected())
    }

    /// Takes in what the primary at `address` has reported, unless a later report is known.
    pub fn observe(&self, address: &NodeAddr, report: &Report) {
        let (now, mut is_first) = (Instant::now(), false);
        let broken = self.with(address, |server| {
            if server.heard.is_some_and(|heard| heard >= report.asked) {
                return None;
            }
            is_first = server.replication_id.as_ref() != Some(&report.replication_id);
            let is_other = is_first && server.replication_id.is_some();
            let broken = server.doubtful(now).filter(|_| is_other);
            if is_other {
                server.since = now;
                server.replicas.lose_all(now);
            }
            (server.replication_id, server.heard) = (Some(report.replication_id.clone()), Some(report.asked));
            server.offset = report.offset;
            server.connected = Some(report.connected);
            server.replicas.observe(report, now);
            broken
        });
        let mut known = self.lock();
        if is_first {
            known.lineage.push_front(report.clone());
            known.lineage.truncate(BREAKS_MAX);
        }
        self.note_breaks(&mut known, broken.flatten());
        self.reported.notify_waiters();
    }

    /// Notes that the primary at `address` has refused or lost a request for a report that was made at `asked`.
    pub fn note_missing_report(&self, address: &NodeAddr, asked: Instant) {
        self.with(address, |server| server.missed = server.missed.max(Some(asked)));
        self.reported.notify_waiters();
    }

    /// Waits for a report of the primary at `address` that was asked for `since` then, and returns its number of connected replicas. `None`
    /// if such a request has failed, or if no shard has that primary.
    pub async fn connected_since(&self, address: &NodeAddr, since: Instant) -> Option<usize> {
        loop {
            let reported = self.reported.notified();
            match self.lock().servers.get(address)? {
                server if server.heard >= Some(since) => return server.connected,
                server if server.missed >= Some(since) => return None,
                _ => {}
            }
            reported.await;
        }
    }

    /// Each history that a server has a part of, and up to which offset, if it has `replication_id` up to `reach`. The newest comes first.
    pub fn ancestry(&self, replication_id: &str, reach: u64) -> Vec<(String, u64)> {
        let known = self.lock();
        let before = |(replication_id, reach): &(String, u64)| {
            let first = known.lineage.iter().find(|first| first.replication_id == *replication_id)?;
            Some((first.predecessor.clone()?, first.inherited.min(*reach)))
        };
        std::iter::successors(Some((replication_id.to_owned(), reach)), before).take(BREAKS_MAX).collect()
    }

    /// Takes over the primaries of `map`.
    pub(super) fn follow(&self, map: &SlotMap) {
        let (mut known, now) = (self.lock(), Instant::now());
        let left = known.servers.extract_if(.., |address, _| !map.is_serving(address));
        let broken: Vec<_> = left.filter_map(|(_, server)| server.doubtful(now)).collect();
        self.note_breaks(&mut known, broken);
        self.note_absences(&known);
        for shard in map.shards().iter().filter(|shard| map.is_serving(&shard.address)) {
            let new = || Server {
                shard: String::new(),
                replication_id: None,
                offset: 0,
                connected: None,
                since: now,
                met: now,
                heard: None,
                asked: None,
                missed: None,
                replicas: Replicas::default(),
                roll: None,
                absence: None,
                has_enough: None,
                counted: None,
            };
            known.servers.entry(shard.address.clone()).or_insert_with(new).shard.clone_from(&shard.name);
        }
    }

    /// Whether some shard may have lost a write that it took within `during`.
    pub fn may_have_lost(&self, during: &RangeInclusive<Instant>) -> bool {
        self.lock().breaks.iter().any(|doubtful| doubtful.start() <= during.end() && during.start() <= doubtful.end())
    }

    /// The same for the server that has had its history `since` then.
    pub fn may_lack(&self, since: Instant, during: &RangeInclusive<Instant>) -> bool {
        let known = self.lock();
        let end = known.breaks.iter().map(RangeInclusive::end).filter(|end| **end <= since).max();
        let mut own = known.breaks.iter().filter(|doubtful| Some(doubtful.end()) == end);
        *during.start() < since && own.any(|doubtful| doubtful.start() <= during.end())
    }

    /// Notes that a worker cannot report yet what a shard has lost with its history.
    pub fn note_unreported_loss(&self) {
        self.lock().unreported = Some(Instant::now());
    }

    /// When a shard last got another replication ID, or a worker last had a loss that it could not report.
    pub fn last_doubt(&self) -> Option<Instant> {
        let known = self.lock();
        known.breaks.back().map(|doubtful| *doubtful.end()).max(known.unreported)
    }

    /// A receiver that is told whenever a shard has got another replication ID.
    pub fn subscribe_to_breaks(&self) -> watch::Receiver<()> {
        self.broke.subscribe()
    }

    fn note_breaks(&self, known: &mut Known, broken: impl IntoIterator<Item = RangeInclusive<Instant>>) {
        for doubtful in broken {
            if known.breaks.len() == BREAKS_MAX {
                known.breaks.pop_front();
            }
            known.breaks.push_back(doubtful);
            self.broke.send_replace(());
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For the primaries of `map`, of which nothing is known yet.
    pub(super) fn of(map: &SlotMap) -> Arc<Self> {
        let replication = Arc::<Self>::default();
        replication.follow(map);
        replication
    }
}

/// The sweeper examines a break within one round. So many do not happen in that time.
const BREAKS_MAX: usize = 256;

/// How far a replica counts as behind that has never been seen to catch up: as long as sweepers keep records by default.
const UNKNOWN_LAG: Duration = Duration::from_secs(3600);

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_routing::slot_map::{Mode, Shard};

    use super::*;

    fn address(name: &str) -> NodeAddr {
        format!("{name}:1").parse().unwrap()
    }

    /// The shard `name`, at offset 100, reports a replica at `offset`, and then another replication ID. Returns since when it has that.
    fn fail_over(replication: &Replication, name: &str, offset: u64) -> Instant {
        let before =
            format!("role:master\r\nmaster_replid:x\r\nslave0:ip=r,port=1,state=online,offset={offset},lag=0\r\nmaster_repl_offset:100");
        let asked = Instant::now().checked_sub(Duration::from_secs(1)).unwrap();
        replication.observe(&address(name), &Report::read(&before, asked).unwrap());
        replication.observe(&address(name), &Report::read("role:master\r\nmaster_replid:y", Instant::now()).unwrap());
        replication.with(&address(name), |server| server.since).unwrap()
    }

    #[test]
    fn a_wait_for_the_count_of_replicas_ends_with_a_new_report_or_a_refusal() {
        let shard = (Shard { name: "a".to_owned(), address: address("a"), replicas: vec![] }, vec![]);
        let (replication, start) = (Replication::of(&SlotMap::new(Mode::Static, vec![shard])), Instant::now());
        let (primary, later) = (address("a"), start + Duration::from_secs(1));
        let count = |since| futures::FutureExt::now_or_never(replication.connected_since(&primary, since));
        replication.observe(&primary, &Report::read("role:master\r\nconnected_slaves:2", start).unwrap());
        assert_eq!([count(start), count(later)], [Some(Some(2)), None]);
        replication.note_missing_report(&primary, later);
        assert_eq!([count(start), count(later)], [Some(Some(2)), Some(None)]);
    }

    #[test]
    fn a_replication_id_is_followed_through_failovers_in_a_row() {
        let shard = (Shard { name: "a".to_owned(), address: address("a"), replicas: vec![] }, vec![]);
        let (replication, now) = (Replication::of(&SlotMap::new(Mode::Static, vec![shard])), Instant::now());
        for (second, (replication_id, predecessor, next)) in (0..).zip([("x", "0", -1), ("y", "x", 101), ("z", "y", 201)]) {
            let info =
                format!("role:master\r\nmaster_replid:{replication_id}\r\nmaster_replid2:{predecessor}\r\nsecond_repl_offset:{next}");
            replication.observe(&address("a"), &Report::read(&info, now + Duration::from_secs(second)).unwrap());
        }
        let owned = |(replication_id, reach): (&str, u64)| (replication_id.to_owned(), reach);
        assert_eq!(replication.ancestry("z", 300), [("z", 300), ("y", 200), ("x", 100)].map(owned));
        assert_eq!(replication.ancestry("z", 150), [("z", 150), ("y", 150), ("x", 100)].map(owned));
        assert_eq!(replication.ancestry("unseen", 300), [("unseen", 300)].map(owned));
    }

    #[test]
    fn only_the_shard_whose_replica_was_behind_may_lack_an_older_write() {
        let shard = |name: &str| (Shard { name: name.to_owned(), address: address(name), replicas: vec![] }, vec![]);
        let replication = Replication::of(&SlotMap::new(Mode::Static, vec![shard("a"), shard("b")]));
        let long_ago = Instant::now().checked_sub(Duration::from_secs(60)).unwrap();
        // This process has never seen the first replica catch up, so it cannot tell how far behind that was.
        let since = [fail_over(&replication, "a", 50), fail_over(&replication, "b", 100)];
        assert_eq!(since.map(|since| replication.may_lack(since, &(long_ago..=long_ago))), [true, false]);
    }
}
