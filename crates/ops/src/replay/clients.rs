//! The recorded clients, each with a connection to both sides, and the messages that they receive.

use std::cmp::Ordering;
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

    /// Sends what all clients have queued, and waits for the replies.
    pub(super) async fn exchange(&mut self) -> Result<()> {
        let busy = self.all.values_mut().flat_map(|client| &mut client.links).filter(|link| link.has_work());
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
            for ((_, channel), messages) in by_channel([expected, found]) {
                for pair in paired(&messages[REFERENCE], &messages[TARGET], allowance) {
                    let problem = match pair {
                        [Some(message), Some(other)] if allowance.is_same(message, other, &[]) => None,
                        [Some(_), Some(_)] => Some(Problem::Value),
                        [Some(_), None] => Some(Problem::Missing),
                        [None, _] => Some(Problem::Extra),
                    };
                    let outcome = problem.map_or(Outcome::Equal, |problem| doubt.map_or(Outcome::Different(problem), Outcome::Unjudged));
                    tally.message(line, &channel, outcome, pair);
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

/// The `messages` of both sides by their subscription and their channel. Only within these do they have one order.
fn by_channel(messages: [Vec<Value>; 2]) -> HashMap<(Bytes, Bytes), [Vec<Value>; 2]> {
    let mut channels = HashMap::<_, [Vec<Value>; 2]>::new();
    for (side, messages) in messages.into_iter().enumerate() {
        for message in messages {
            let items = message.items().unwrap_or_default();
            let before_payload = |distance: usize| items.iter().rev().nth(distance).and_then(Value::text).cloned().unwrap_or_default();
            channels.entry((before_payload(2), before_payload(1))).or_default()[side].push(message);
        }
    }
    channels
}

/// Pairs the messages of one channel. Where two differ, the side with more left skips one, so a lost or doubled message shifts no others.
fn paired<'a>(mut expected: &'a [Value], mut found: &'a [Value], allowance: Allowance) -> Vec<[Option<&'a Value>; 2]> {
    let mut pairs = Vec::new();
    while !expected.is_empty() || !found.is_empty() {
        let is_same = expected.first().zip(found.first()).is_some_and(|(message, other)| allowance.is_same(message, other, &[]));
        pairs.push(match expected.len().cmp(&found.len()) {
            Ordering::Greater if !is_same => [expected.split_off_first(), None],
            Ordering::Less if !is_same => [None, found.split_off_first()],
            _ => [expected.split_off_first(), found.split_off_first()],
        });
    }
    pairs
}

/// Each takes three file descriptors, if weft runs in this process.
const CLIENTS_MAX: usize = 1000;
