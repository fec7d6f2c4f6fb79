//! How a client unsubscribes without losing a message for which PUBLISH has counted it.
//!
//! Messages reach a worker on other connections than the replies to PUBLISH, and may be later. So the client goes on hearing while it takes
//! these steps:
//!
//! 1. It leaves the [census](super::subscriber_counts), and waits for each PUBLISH that has taken its count from there.
//! 2. The shards stop counting it.
//! 3. It waits for a fence on each connection. The end of a subscription at the shard would not do: there is none while other clients of
//!    the worker have the same pattern, or when a new client takes the place.
//!
//! This does not hold if slot 0 has moved since the client subscribed.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::timeout;
use weft_shards::upstream::{Fence, Topic, give_way};

use super::{Homes, Hub, Listener, gaps, home_slot, is_among};

/// A client that unsubscribes from a topic.
pub(super) struct Leaver {
    pub(super) listener: Rc<Listener>,
    /// Whether the shards are still to count it.
    pub(super) is_at_shards: bool,
}

impl Hub {
    /// Returns when nobody counts `listener` for `topics`, and it has all messages for which it was counted. It then has to
    /// [leave](Self::leave) them. If a shard does not answer within `patience`, that is a [gap](gaps).
    pub(crate) async fn see_off(&self, topics: &[Topic], listener: &Rc<Listener>, patience: Duration) {
        let mut slots = BTreeSet::new();
        for topic in topics {
            self.leave_census(topic, listener);
            slots.insert(home_slot(topic));
            give_way().await;
        }
        // A PUBLISH that takes longer mostly fails, and counts nobody.
        let _ = timeout(patience, self.census.published(&slots)).await;
        let mut homes = Homes::new();
        for topic in topics {
            self.leave_shards(topic, listener, &mut homes);
            give_way().await;
        }
        let fences: Vec<Fence> = homes.iter().map(|home| home.fence()).collect();
        let passed = async {
            self.settled(topics).await;
            let _ = self.each(homes.len(), |at| if homes[at].has_passed(fences[at]) { Poll::Ready(Ok(())) } else { Poll::Pending }).await;
        };
        if timeout(patience, passed).await.is_err() {
            gaps::log(gaps::disconnect([listener]));
        }
    }

    fn leave_census(&self, topic: &Topic, listener: &Rc<Listener>) {
        if let Some(entry) = self.entries.borrow_mut().get_mut(topic)
            && self.uncount(topic, entry, listener)
        {
            entry.leavers.push(Leaver { listener: Rc::clone(listener), is_at_shards: true });
        }
    }

    /// Tells the shards that `listener` no longer counts for `topic`. Adds their connections to `homes`.
    fn leave_shards(&self, topic: &Topic, listener: &Rc<Listener>, homes: &mut Homes) {
        let mut entries = self.entries.borrow_mut();
        let Some(entry) = entries.get_mut(topic) else { return };
        if let Some(leaver) = entry.leavers.iter_mut().find(|leaver| Rc::ptr_eq(&leaver.listener, listener)) {
            leaver.is_at_shards = false;
        }
        entry.listen(topic);
        for home in &entry.homes {
            if !is_among(home, homes) {
                homes.push(Rc::clone(home));
            }
        }
    }
}
