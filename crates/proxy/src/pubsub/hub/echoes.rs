//! Tells a client's message on a channel of keyspace notifications from the notifications, in a cluster.
//!
//! A worker listens to such channels at every node, and the nodes pass each published message to each other. So the worker hears the
//! message once from each node, and nothing in these *echoes* tells them from notifications. Nor does the key's slot: while it moves, two
//! nodes send notifications about it.
//!
//! So the publisher sends a [`notice`] right before the message, which the nodes pass on in the same order. After a notice, the next equal
//! message from that node is an echo. If an equal notification comes in between, the two only change places.
//!
//! A message without a notice counts as a notification. So a lost notice repeats a message, and loses none.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_redis::glob;
use weft_redis::resp::Request;
use weft_routing::slot_map::Mode;
use weft_shards::upstream::{Subscriber, Topic, TopicKind};

use super::{Homes, is_among, notification};

/// The echoes that one worker expects.
#[derive(Default)]
pub(super) struct Echoes {
    /// The worker's topics on which servers may send notifications.
    topics: BTreeSet<Topic>,
    /// Where the worker subscribes to notices.
    homes: Homes,
    /// The oldest first. Each is usually taken by the next message on its connection.
    expected: VecDeque<Expected>,
}

struct Expected {
    /// Only compared with the addresses of other connections.
    from: *const Subscriber,
    topic: Topic,
    digest: Bytes,
    until: Instant,
}

/// Whether a message on `channel` needs a [`notice`].
pub(crate) fn has_echoes(mode: Mode, channel: &Topic) -> bool {
    mode == Mode::Cluster && channel.kind == TopicKind::Channel && notification::is_channel(&channel.name)
}

/// What to send right before the PUBLISH `message`. Its text is the digest of the message, and then the channel.
pub(crate) fn notice(message: &Request) -> Request {
    let text = [digest(message.arg(1), message.arg(2)).as_bytes(), message.arg(1)].concat();
    Request::new(&[&b"PUBLISH"[..], &Topic::echo_notices().name[..], &text[..]])
}

impl Echoes {
    pub(super) fn add(&mut self, topic: &Topic) {
        self.topics.insert(topic.clone());
    }

    pub(super) fn remove(&mut self, topic: &Topic) {
        self.topics.remove(topic);
        self.expected.retain(|echo| echo.topic != *topic);
    }

    pub(super) fn has_topics(&self) -> bool {
        !self.topics.is_empty()
    }

    /// Subscribes to notices at `homes`, and nowhere else.
    pub(super) fn listen_at(&mut self, homes: Homes) {
        for left in self.homes.iter().filter(|home| !is_among(home, &homes)) {
            left.listen_for_notices(false);
        }
        for new in homes.iter().filter(|home| !is_among(home, &self.homes)) {
            new.listen_for_notices(true);
        }
        self.homes = homes;
    }

    /// Takes in the `text` of a notice. The node sends the message once for each topic that matches its channel.
    pub(super) fn expect(&mut self, from: &Subscriber, text: &[u8]) {
        let Some((digest, channel)) = text.split_at_checked(DIGEST_BYTES) else { return };
        let channel = Topic { kind: TopicKind::Channel, name: Bytes::copy_from_slice(channel) };
        let patterns = self.topics.range(Topic { kind: TopicKind::Pattern, name: Bytes::new() }..);
        let matching = patterns.filter(|pattern| glob::matches(&pattern.name, &channel.name));
        let until = Instant::now() + PATIENCE;
        for topic in self.topics.get(&channel).into_iter().chain(matching).filter(|topic| from.holds(topic)) {
            if self.expected.len() == EXPECTED_MAX {
                self.expected.pop_front();
            }
            self.expected.push_back(Expected { from, topic: topic.clone(), digest: Bytes::copy_from_slice(digest), until });
        }
    }

    /// Whether the message `text` on `channel`, which `from` has received for `topic`, was expected. It is then expected no more.
    pub(super) fn take(&mut self, from: &Subscriber, topic: &Topic, channel: &[u8], text: &[u8]) -> bool {
        while self.expected.pop_front_if(|echo| echo.until < Instant::now()).is_some() {}
        if self.expected.is_empty() {
            return false;
        }
        let digest = digest(channel, text);
        let is_meant = |echo: &Expected| std::ptr::eq(echo.from, from) && echo.topic == *topic && echo.digest == digest;
        let Some(at) = self.expected.iter().position(is_meant) else { return false };
        self.expected.remove(at);
        true
    }
}

fn digest(channel: &[u8], text: &[u8]) -> String {
    let mut sha1 = sha1_smol::Sha1::from(channel);
    sha1.update(text);
    sha1.digest().to_string()
}

const DIGEST_BYTES: usize = 40;

/// A notice is forgotten after this time, because the shard may have refused its message.
const PATIENCE: Duration = Duration::from_secs(5);

const EXPECTED_MAX: usize = 4096;
