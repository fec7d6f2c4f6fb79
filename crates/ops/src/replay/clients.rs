//! The recorded clients, each with a connection to both sides, and the messages that they receive.

use std::collections::HashMap;
use std::rc::Rc;

use anyhow::Result;
use bytes::Bytes;
use futures::future::try_join_all;
use weft_redis::resp::Value;

use super::compare::{Allowance, Outcome, Problem};
use super::link::{Endpoint, Link};
use super::sides::{REFERENCE, TARGET};
use super::step::{Doubt, Key};
use super::tally::Tally;

pub(super) struct Clients {
    endpoints: [Rc<Endpoint>; 2],
    /// By their addresses in the log.
    pub(super) all: HashMap<Bytes, Client>,
    uses: u64,
    /// Why the messages since the last comparison may differ without a fault.
    pub(super) message_doubt: Option<Doubt>,
}

pub(super) struct Client {
    pub(super) links: [Link; 2],
    pub(super) watched: Vec<Key>,
    /// Why its watch may have been touched on one side only.
    pub(super) watch_doubt: Option<Doubt>,
    /// The line of its latest subscription.
    pub(super) subscription: Option<u64>,
    last_use: u64,
}

impl Clients {
    pub(super) fn new(endpoints: [Rc<Endpoint>; 2]) -> Self {
        Self { endpoints, all: HashMap::new(), uses: 0, message_doubt: None }
    }

    pub(super) fn get(&mut self, name: &Bytes) -> &mut Client {
        self.uses += 1;
        let client = self.all.entry(name.clone()).or_insert_with(|| Client {
            links: self.endpoints.each_ref().map(Link::new),
            watched: Vec::new(),
            watch_doubt: None,
            subscription: None,
            last_use: 0,
        });
        client.last_use = self.uses;
        client
    }

    /// The client that must leave before `name` comes. MONITOR does not show that one has left, so it is the one that was silent longest.
    pub(super) fn in_the_way_of(&self, name: &Bytes) -> Option<Bytes> {
        if self.all.len() < CLIENTS_MAX || self.all.contains_key(name) {
            return None;
        }
        let (name, _) = self.all.iter().min_by_key(|(_, client)| (client.subscription.is_some(), client.last_use))?;
        Some(name.clone())
    }

    /// Sends what all clients have queued for `side`, and waits for the replies.
    pub(super) async fn exchange(&mut self, side: usize) -> Result<()> {
        let busy = self.all.values_mut().map(|client| &mut client.links[side]).filter(|link| link.has_work());
        try_join_all(Vec::from_iter(busy).into_iter().map(Link::exchange)).await.map(drop)
    }

    /// Notes that `key` was written on one side only.
    pub(super) fn note_touched(&mut self, key: &Key, doubt: Doubt) {
        for client in self.all.values_mut().filter(|client| client.watched.contains(key)) {
            client.watch_doubt = Some(doubt);
        }
    }

    /// Compares the messages that each subscriber has got since the last time. No request may be queued.
    pub(super) async fn compare_messages(&mut self, allowance: Allowance, tally: &mut Tally) -> Result<()> {
        let doubt = self.message_doubt.take();
        for client in self.all.values_mut() {
            let Some(line) = client.subscription else { continue };
            let expected = received(&mut client.links[REFERENCE], 0).await?;
            let found = received(&mut client.links[TARGET], expected.len()).await?;
            let mut found = by_channel(found);
            for (channel, messages) in by_channel(expected) {
                let mut others = found.remove(&channel).unwrap_or_default().into_iter().peekable();
                for (index, message) in messages.iter().enumerate() {
                    // With fewer left than are expected, one that does not fit is taken for a later one.
                    let is_short = others.len() < messages.len() - index;
                    let other = others.next_if(|other| !is_short || allowance.is_same(message, other, &[]));
                    let outcome = match &other {
                        Some(other) if allowance.is_same(message, other, &[]) => Outcome::Equal,
                        Some(_) => doubt.map_or(Outcome::Different(Problem::Value), Outcome::Unjudged),
                        None => doubt.map_or(Outcome::Different(Problem::Missing), Outcome::Unjudged),
                    };
                    tally.message(line, &channel.1, outcome, [Some(message), other.as_ref()]);
                }
                found.insert(channel, others.collect());
            }
            for (channel, extras) in found {
                for extra in extras {
                    tally.message(
                        line,
                        &channel.1,
                        doubt.map_or(Outcome::Different(Problem::Extra), Outcome::Unjudged),
                        [None, Some(&extra)],
                    );
                }
            }
        }
        Ok(())
    }
}

/// The messages of `link`. A server sends all of them before its reply to PING, but a proxy may not.
async fn received(link: &mut Link, count: usize) -> Result<Vec<Value>> {
    if link.is_connected() {
        link.queue_with_ping(None);
        link.exchange().await?;
        link.reply();
    }
    Ok(link.messages(count).await)
}

/// `messages` by their subscription and their channel. Only within these do they have one order.
fn by_channel(messages: Vec<Value>) -> HashMap<(Bytes, Bytes), Vec<Value>> {
    let mut channels = HashMap::<_, Vec<Value>>::new();
    for message in messages {
        let items = message.items().unwrap_or_default();
        let before_payload = |distance: usize| items.iter().rev().nth(distance).and_then(Value::text).cloned().unwrap_or_default();
        channels.entry((before_payload(2), before_payload(1))).or_default().push(message);
    }
    channels
}

/// Each takes three file descriptors, if weft runs in this process.
const CLIENTS_MAX: usize = 1000;
