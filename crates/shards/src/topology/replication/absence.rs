//! Whether votes may count although a replica that could be promoted lacks them. Nothing here asks or waits.
//!
//! One absent replica is enough to need [evidence](super::evidence): those in sync may be cut off together with their primary.

use std::time::{Duration, Instant};

use super::Server;
use super::evidence::{Findings, LEASE, Roll};

/// The time in which a shard misses a replica.
#[derive(Debug, Default)]
pub(super) struct Absence {
    /// The replicas' [`missed`](super::replicas::Replicas::missed) for which there is evidence, and when that expires.
    evidence: Option<(Option<Instant>, Instant)>,
    /// When a transaction has last needed evidence.
    needed: Option<Instant>,
    /// One has waited for it in vain, and none has come since.
    is_refused: bool,
    is_slow: bool,
}

/// Whether a vote counts that only the replicas in sync have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clearance {
    /// It does.
    Given,
    /// Not yet. If all is well, evidence comes within this time.
    Pending(Duration),
    /// It does not.
    Refused,
}

impl Server {
    /// The clearance for a vote `now`. Asking for it makes the control plane gather evidence.
    pub fn clearance(&mut self, now: Instant) -> Clearance {
        let has_evidence = self.has_evidence(now);
        let Some(absence) = &mut self.absence else { return Clearance::Given };
        absence.needed = Some(now);
        match (has_evidence, absence.is_refused) {
            (true, _) => Clearance::Given,
            (false, true) => Clearance::Refused,
            (false, false) => Clearance::Pending(if absence.is_slow { GOSSIP_MAX } else { HEARING_MAX }),
        }
    }

    /// Whether a vote has anything to wait for.
    pub fn delays_votes(&mut self) -> bool {
        self.replicas.delay_votes() || self.absence.is_some() && self.clearance(Instant::now()) != Clearance::Given
    }

    /// Notes that a [pending](Clearance::Pending) clearance has not come in time, although the primary answered.
    pub fn refuse(&mut self) {
        self.absence.iter_mut().for_each(|absence| absence.is_refused = true);
    }

    /// Whether transactions are refused for lack of evidence.
    pub fn is_refused(&self) -> bool {
        self.absence.as_ref().is_some_and(|absence| absence.is_refused)
    }

    pub(super) fn has_evidence(&self, now: Instant) -> bool {
        let evidence = self.absence.as_ref().and_then(|absence| absence.evidence);
        evidence.is_some_and(|(missed, until)| missed == self.replicas.missed() && now < until)
    }

    /// Whether the voters should be asked. An idle weft leaves them alone.
    pub(super) fn wants_evidence(&self) -> bool {
        self.absence.as_ref().is_some_and(|absence| absence.is_refused || absence.needed.is_some())
    }

    /// Begins or ends the absence, after any change of the replicas. A failover tears nothing at a server that `is_alone`, which
    /// therefore need not refuse transactions for want of voters.
    pub(super) fn take_attendance(&mut self, is_alone: bool) {
        if is_alone && self.roll.is_none() || self.replicas.are_absent_only_at(&[]) {
            self.absence = None;
        } else {
            self.absence.get_or_insert_default();
        }
    }

    pub(super) fn enrol(&mut self, roll: Roll, now: Instant) {
        self.replicas.expect(roll.replicas, (!roll.is_elected).then_some(now));
        self.roll = Some(roll);
    }

    /// Replaces the evidence by what `findings` show.
    pub(super) fn weigh(&mut self, findings: &Findings, now: Instant) {
        let (missed, awaited) = (self.replicas.missed(), self.replicas.awaited());
        let vouched = findings.vouched_until(missed).filter(|until| now < *until);
        let are_unlinked = findings.all_have(|candidates| candidates.linked <= awaited);
        let dead = self.dead_until(findings).filter(|until| are_unlinked && now < *until);
        // Voters remember dead replicas for ever. Should one come back, they prefer the one in sync, which is ahead of it.
        if vouched.is_some() && are_unlinked && (awaited > 0 || findings.all_have(|candidates| candidates.known == 0)) {
            self.replicas.write_off(now);
        }
        let Some(absence) = &mut self.absence else { return };
        absence.evidence = vouched.max(dead).map(|until| (missed, until));
        absence.is_refused &= absence.evidence.is_none();
        absence.is_slow = findings.is_slow;
        absence.needed.take_if(|needed| now > *needed + NEEDED_FOR);
    }

    /// Until when the closed ports of all absent replicas count as their death.
    fn dead_until(&self, findings: &Findings) -> Option<Instant> {
        let (tried, closed) = findings.closed.as_ref()?;
        // A firewall that rejects connections cuts voters and replicas off at one time.
        let have_outlived = |roll: &Roll| roll.lost.is_some_and(|lost| self.replicas.all_seen() > Some(lost + ONE_EVENT));
        let may_be_firewall = self.roll.as_ref().is_some_and(|roll| findings.is_walled() && !have_outlived(roll));
        let is_credible = Some(*tried) >= self.replicas.missed() && !may_be_firewall;
        (is_credible && self.replicas.are_absent_only_at(closed)).then(|| *tried + LEASE)
    }
}

/// A sentinel sends PING once a second. Together with `wait_lag_ms`, this is less than other clients wait for a lock by default.
const HEARING_MAX: Duration = Duration::from_secs(3);

/// By default, the nodes of a cluster hear from each other every 7.5 s or more often.
const GOSSIP_MAX: Duration = Duration::from_secs(8);

/// How long after a transaction the evidence is kept fresh for the next one.
const NEEDED_FOR: Duration = Duration::from_secs(10);

/// Failures that lie closer together may have one cause.
const ONE_EVENT: Duration = Duration::from_millis(500);
