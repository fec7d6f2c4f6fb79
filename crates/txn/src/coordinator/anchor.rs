//! Which records of a transaction name which participants.
//!
//! A proxy that meets a record has to find the other ones, so each record names all participants. In a cluster, one MSET may have keys in
//! thousands of slots. Thousands of records that each name thousands of participants would cost the square of that number. So a transaction
//! with more than [`NAMED_MAX`] participants has a few *anchors*. Their records name all participants. Every other record names itself and
//! the anchors.
//!
//! That is enough because anchors are prepared last, after all other participants ([`Coordinator`](crate::state::Coordinator)):
//!
//! - The participants that a record names are all prepared only if every participant is. A proxy that finds them all prepared may commit.
//! - An anchor without a record prevents the commit for ever, once a fence has left its tombstone there.
//!
//! Anchors cost a third round trip. The records have the same format as others, and a proxy that knows nothing of anchors resolves them
//! correctly: that is why anchors come last in the list. A proxy that knows of anchors continues with all participants that an anchor
//! names.
//!
//! Anchors are on different shards, so that the loss of one shard does not remove all evidence of a commit. An ordered attempt has only one
//! anchor, its last participant: it must take its locks in the global order.

use bytes::Bytes;
use weft_routing::slot_map::SlotMap;
use weft_settings::ways::Optimization;

use crate::protocol::{NAMED_MAX, Participant, Terms, part, participants_text};
use crate::state::Order;
use crate::step::ParticipantDriver;

/// The anchors of a transaction that has more participants than its records name.
pub(crate) struct Anchors {
    /// For each participant of the transaction, whether it is an anchor.
    are: Vec<bool>,
    /// Their names, as records hold them.
    names: String,
}

impl Anchors {
    /// The anchors of a transaction of `members`; `None` if every record names all participants.
    pub(crate) fn of(members: &[ParticipantDriver], order: Order, map: &SlotMap) -> Option<Self> {
        let count = if order == Order::Parallel { ANCHORS_MAX } else { 1 };
        let participants = members.iter().map(|member| &member.batch.participant);
        (members.len() > NAMED_MAX && Optimization::Anchors.is_allowed()).then(|| Self::among(participants, count, map))
    }

    /// At most `count` anchors, each the last participant of its shard.
    fn among<'a>(participants: impl DoubleEndedIterator<Item = &'a Participant> + ExactSizeIterator, count: usize, map: &SlotMap) -> Self {
        let (mut are, mut shards, mut anchors) = (vec![false; participants.len()], Vec::new(), Vec::new());
        for (at, participant) in participants.enumerate().rev() {
            let shard = part::place(map, participant).map(|place| place.shard);
            if !shards.contains(&shard) {
                shards.push(shard);
                anchors.push(participant.clone());
                are[at] = true;
            }
            if anchors.len() == count {
                break;
            }
        }
        assert!(are.last() == Some(&true), "an ordered attempt prepares its last participant last");
        Self { are, names: participants_text(anchors.iter()) }
    }

    /// For each member whether it is an anchor.
    pub(crate) fn are(&self) -> &[bool] {
        &self.are
    }

    /// `terms` as member number `at`, which is `participant`, gets them.
    pub(crate) fn terms_at(&self, terms: &Terms, at: usize, participant: &Participant) -> Terms {
        let mut terms = terms.clone();
        if !self.are[at] {
            terms.participants = Bytes::from(format!("{} {participant}", self.names));
        }
        terms
    }
}

/// So many shards would have to fail together with the coordinator before a part of a committed transaction is lost.
const ANCHORS_MAX: usize = 3;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_redis::resp::Proto;
    use weft_redis::slot::Slot;
    use weft_routing::slot_map::{Mode, Shard};

    use super::*;
    use crate::protocol::TxnId;

    /// Which of `slots` are anchors if there may be `count`, and which participants the first slot is told of.
    fn anchors(slots: &[u16], count: usize) -> (Vec<u16>, String) {
        let shard = |name: &str| Shard { name: name.to_owned(), address: format!("{name}:1").parse().unwrap(), replicas: vec![] };
        let map = SlotMap::new(Mode::Cluster, vec![(shard("a"), vec![0..=99]), (shard("b"), vec![100..=199])]);
        let participants: Vec<Participant> = slots.iter().map(|slot| Participant::Slot(Slot::new(*slot).unwrap(), 0)).collect();
        let anchors = Anchors::among(participants.iter(), count, &map);
        let tid = TxnId { proxy: 1, incarnation: 1, sequence: 1, start_ms: 1 };
        let terms = Terms {
            tid,
            participants: Bytes::from_static(b"all"),
            lease_ms: 1,
            proto: Proto::Resp2,
            kept_reply_bytes_max: 0,
            is_frequent: false,
            deadline: None,
        };
        let told = anchors.terms_at(&terms, 0, &participants[0]).participants;
        let are = slots.iter().zip(anchors.are()).filter(|(_, is)| **is).map(|(slot, _)| *slot).collect();
        (are, String::from_utf8(told.to_vec()).unwrap())
    }

    #[test]
    fn anchors_are_the_last_of_their_shards() {
        assert_eq!(anchors(&[1, 2, 101, 102], 3), (vec![2, 102], "s102 s2 s1".to_owned()));
        assert_eq!(anchors(&[1, 2, 101, 102], 1), (vec![102], "s102 s1".to_owned()));
    }

    #[test]
    fn an_anchor_is_told_of_all() {
        assert_eq!(anchors(&[1, 101, 102], 3), (vec![1, 102], "all".to_owned()));
    }
}
