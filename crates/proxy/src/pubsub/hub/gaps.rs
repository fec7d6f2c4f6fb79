//! Disconnects the clients that may have missed messages. With Redis, too, a subscriber gets every message or loses its connection.
//!
//! A topic has a gap when the subscription at one of its *sources* ends unasked, or when it gets other sources. A client that is
//! disconnected for that gets no message from behind the gap, because the hub passes none to a killed client.

use std::rc::Rc;

use weft_shards::upstream::Topic;

use super::{Entry, Homes, Listener, may_be_notified};

/// Disconnects `listeners`, which may have missed messages. Returns how many of them were still connected.
pub(super) fn disconnect<'a>(listeners: impl IntoIterator<Item = &'a Rc<Listener>>) -> usize {
    let mut disconnected = 0;
    for listener in listeners.into_iter().filter(|listener| !listener.client.is_killed()) {
        listener.client.kill();
        disconnected += 1;
    }
    disconnected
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
        tracing::warn!(clients = disconnected, "disconnected: subscribers that may have missed messages");
    }
}
