//! What happens to clients that may have missed messages: [`SubscriberGap`].
//!
//! A topic has a gap when the subscription at one of its *sources* ends unasked, or when it gets other sources. A client that is
//! disconnected for that gets no message from behind the gap, because the hub passes none to a killed client.

use std::rc::Rc;

use weft_settings::config::SubscriberGap;
use weft_shards::upstream::Topic;

use super::{Entry, Homes, Hub, Listener, may_be_notified};

impl Hub {
    /// Notes that `listeners` may have missed messages. Returns how many of them this has disconnected.
    pub(super) fn report_gap<'a>(&self, listeners: impl IntoIterator<Item = &'a Rc<Listener>>) -> usize {
        if self.gap == SubscriberGap::Continue {
            return 0;
        }
        let mut disconnected = 0;
        for listener in listeners.into_iter().filter(|listener| !listener.client.is_killed()) {
            listener.client.kill();
            disconnected += 1;
        }
        disconnected
    }
}

impl Entry {
    /// The connections whose messages on `topic` the clients get. First that for published messages, then those for notifications.
    pub(super) fn sources(&self, topic: &Topic) -> Homes {
        let published = self.former.as_ref().or(self.post.as_ref()).or(self.homes.first());
        let notified = if may_be_notified(topic) { &self.homes[..] } else { &[] };
        published.into_iter().chain(notified).cloned().collect()
    }
}

/// Whether a topic has kept its [sources](Entry::sources). The order of the shards does not matter.
pub(super) fn are_same(before: &Homes, after: &Homes) -> bool {
    let addresses = |sources: &Homes| {
        let mut addresses: Vec<_> = sources.iter().map(Rc::as_ptr).collect();
        addresses.sort_unstable();
        addresses
    };
    addresses(before) == addresses(after)
}

/// Logs that so many clients were `disconnected` for one gap.
pub(super) fn log(disconnected: usize) {
    if disconnected > 0 {
        tracing::warn!(clients = disconnected, "disconnected: subscribers that may have missed messages (subscriber_gap)");
    }
}
