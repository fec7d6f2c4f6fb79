//! What shows that no failover is coming. Nothing here asks or waits.
//!
//! The *voters* of a shard are its sentinels, or the primaries of its cluster. A replica that falls silent may be on their side of a
//! partition, and about to be promoted. So a vote counts without it only on one of two grounds:
//!
//! - A majority of the voters has heard from the primary since then, and none is replacing it or has replaced it.
//! - The replica is dead: its primary has lost the connection, its port refuses new ones, and no voter has one.
//!
//! Either holds for a [`LEASE`]. A shard without voters has only the second, because anybody may promote its replica at any time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_settings::config::SentinelConfig;
use weft_settings::node_addr::NodeAddr;

/// Who decides a shard's failovers, and which replicas they know. A primary that is cut off lists none of these.
#[derive(Clone, Debug, Default)]
pub struct Roll {
    /// `None` in a cluster.
    pub sentinels: Option<SentinelConfig>,
    /// How many replicas they know, whatever their health.
    pub replicas: usize,
    /// How many of these have never answered them.
    pub unreached: usize,
    /// Where the replicas are, as far as they tell. A sentinel also lists the address that a tool announces, but has no answer from there.
    pub addresses: BTreeSet<NodeAddr>,
    /// The node IDs of the replicas, in a cluster.
    pub ids: Vec<String>,
    /// They have just chosen this primary, so they have heard from it.
    pub is_elected: bool,
    /// Since when no majority of them answers.
    pub lost: Option<Instant>,
}

/// The last word of one voter.
#[derive(Clone, Copy, Debug)]
pub(super) enum Word {
    Silent,
    /// It refuses or closes connections.
    Closed,
    Given(Testimony),
}

impl Word {
    fn suggests_partition(self) -> bool {
        matches!(self, Self::Silent | Self::Closed | Self::Given(Testimony { stance: Stance::Replaces, .. }))
    }
}

/// What a voter knows of the shard.
#[derive(Clone, Copy, Debug)]
pub(super) struct Testimony {
    pub(super) stance: Stance,
    /// `None` if it does not tell.
    pub(super) candidates: Option<Candidates>,
}

/// What a voter thinks of the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stance {
    /// It has `heard` from it then or later, which counts `until` then.
    Vouches { heard: Instant, until: Instant },
    /// It has no news, or watches another server.
    Abstains,
    /// It waits for an answer in vain.
    Misses,
    /// A failover is due, under way or over.
    Replaces,
    /// It takes it for a replica, in a configuration of this `epoch`. So it has finished a failover, or has missed one.
    Demotes { epoch: u64 },
}

impl Stance {
    pub(super) fn heard_at(heard: Instant) -> Self {
        Self::Vouches { heard, until: heard + LEASE }
    }
}

/// The replicas that a voter might promote.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidates {
    pub(super) known: usize,
    /// Those to which it is connected.
    pub(super) linked: usize,
}

/// What is known of one voter.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Seat {
    /// `None` before its first.
    pub(super) word: Option<Word>,
    /// When it was asked for that word.
    asked: Option<Instant>,
    /// When it has last answered after being out of reach, or has taken back that it replaces the primary.
    returned: Option<Instant>,
}

impl Seat {
    /// Notes the `word` that has come `now`, for a question at `asked`.
    pub(super) fn note(&mut self, word: Word, asked: Instant, now: Instant) {
        if self.word.is_some_and(Word::suggests_partition) && !word.suggests_partition() {
            self.returned = Some(now);
        }
        self.word = Some(word);
        self.asked = Some(asked);
    }

    fn testimony(&self) -> Option<&Testimony> {
        if let Some(Word::Given(testimony)) = &self.word { Some(testimony) } else { None }
    }
}

/// All that an [inquest](super::inquest) has found so far.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// One for each voter.
    pub(super) seats: Vec<Seat>,
    /// So many sentinels begin a failover when they miss the primary, whatever the others hear.
    pub(super) quorum: Option<usize>,
    /// The highest epoch among the sentinels that name the primary.
    pub(super) epoch: u64,
    /// When the ports of the absent replicas were tried, and which have refused.
    pub(super) closed: Option<(Instant, Vec<NodeAddr>)>,
    /// The cluster's nodes refuse beacons, so news of the primary takes seconds.
    pub(super) is_slow: bool,
}

impl Findings {
    fn testimonies(&self) -> impl Iterator<Item = &Testimony> {
        self.seats.iter().filter_map(Seat::testimony)
    }

    /// Whether the voter of `seat` cannot vouch yet, because one that has refused connections was not asked again since its return. When a
    /// partition heals, that one may be the leader of a failover, and the only one that knows of it.
    fn is_premature(&self, seat: &Seat) -> bool {
        self.seats.iter().any(|other| matches!(other.word, Some(Word::Closed)) && other.asked < seat.returned)
    }

    /// Whether some voter has to be asked again before the others count.
    pub(super) fn is_outdated(&self) -> bool {
        self.seats.iter().any(|seat| self.is_premature(seat))
    }

    /// Until when a majority vouches for the primary that has heard from it `since` then.
    pub(super) fn vouched_until(&self, since: Option<Instant>) -> Option<Instant> {
        let count = |stance| self.testimonies().filter(|testimony| testimony.stance == stance).count();
        // The other sentinels vouch for a primary that is back, until they hear of the higher epoch.
        let is_replaced = self.testimonies().any(|testimony| matches!(testimony.stance, Stance::Demotes { epoch } if epoch > self.epoch));
        if is_replaced || count(Stance::Replaces) > 0 || self.quorum.is_some_and(|quorum| count(Stance::Misses) >= quorum) {
            return None;
        }
        let counted = self.seats.iter().filter(|seat| !self.is_premature(seat)).filter_map(Seat::testimony);
        let mut ends = Vec::from_iter(counted.filter_map(|testimony| match testimony.stance {
            Stance::Vouches { heard, until } if Some(heard) >= since => Some(until),
            _ => None,
        }));
        ends.sort_unstable();
        ends.into_iter().nth_back(self.seats.len() / 2)
    }

    /// Whether each voter that answers tells its candidates, and `holds` is true of them.
    pub(super) fn all_have(&self, holds: impl Fn(Candidates) -> bool) -> bool {
        self.testimonies().all(|testimony| testimony.candidates.is_some_and(&holds))
    }

    /// Whether so many voters refuse connections that a firewall is as likely a cause as their death.
    pub(super) fn is_walled(&self) -> bool {
        2 * self.seats.iter().filter(|seat| matches!(seat.word, Some(Word::Closed))).count() >= self.seats.len()
    }
}

/// Longer than the second between two PINGs of a sentinel, and far shorter than the time-outs after which voters act by default.
pub(super) const LEASE: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::Stance::{Abstains, Demotes, Misses, Replaces};
    use super::*;

    fn given(stance: Stance) -> Word {
        Word::Given(Testimony { stance, candidates: None })
    }

    #[test]
    fn a_voter_that_returns_counts_once_those_that_refused_were_asked_again() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let heard = |second| given(Stance::heard_at(at(second)));
        for before in [Word::Closed, Word::Silent, given(Replaces)] {
            // The second voter returns at second 5. These are the last word of the third one, and when it was asked for that.
            for (word, asked, is_vouched) in
                [(Word::Closed, 4, false), (Word::Closed, 6, true), (given(Replaces), 6, false), (Word::Silent, 4, true)]
            {
                let mut findings = Findings { seats: vec![Seat::default(); 3], ..Findings::default() };
                findings.seats[0].note(heard(4), at(4), at(4));
                findings.seats[1].note(before, at(1), at(1));
                findings.seats[1].note(heard(5), at(5), at(5));
                findings.seats[2].note(word, at(asked), at(6));
                assert_eq!(findings.vouched_until(None).is_some(), is_vouched, "{before:?}, and {word:?} at {asked}");
            }
        }
    }

    #[test]
    fn a_majority_vouches_unless_enough_others_object() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let heard = |second| Stance::heard_at(at(second));
        for (stances, quorum, until) in [
            (&[heard(5), heard(7), heard(6)][..], 2, Some(8)),
            (&[heard(5), heard(7), Misses], 2, Some(7)),
            (&[heard(5), heard(7), Misses], 1, None),
            (&[heard(5), heard(7), Replaces], 2, None),
            (&[heard(5), heard(7), Demotes { epoch: 4 }], 2, None),
            (&[heard(5), heard(7), Demotes { epoch: 3 }], 2, Some(7)),
            (&[heard(4), heard(7), heard(4)], 2, None),
            (&[heard(7), Abstains], 2, None),
        ] {
            let seats = stances.iter().map(|&stance| Seat { word: Some(given(stance)), ..Seat::default() }).collect();
            let findings = Findings { seats, quorum: Some(quorum), epoch: 3, ..Findings::default() };
            assert_eq!(findings.vouched_until(Some(at(5))), until.map(at), "{stances:?}");
        }
    }
}
