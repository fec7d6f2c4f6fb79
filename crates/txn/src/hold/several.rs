//! Several holds at once, for requests that need locks only to keep their order. They can go one by one instead, so they wait only briefly.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use super::bundles::Bundling;
use super::{Hold, Waiting, batches};
use crate::protocol::TxnId;
use crate::protocol::part::Parts;
use crate::shards::health::Need;
use crate::wait::{BRIEFLY, Waits};

impl Hold {
    /// The transaction that owns the locks.
    pub fn tid(&self) -> TxnId {
        self.terms.tid
    }

    /// One hold for each of the `sets`, which have no key in common. `None` if not all can be had soon. That also ends a
    /// deadlock with another client that wants several.
    pub async fn of_each(waits: &Rc<Waits>, sets: &[Parts]) -> Option<Vec<Self>> {
        let (shards, mut deadline) = (&waits.shards, Instant::now() + waits.shards.config.lock_wait_timeout);
        let places = sets.iter().flatten().map(|(place, _)| place);
        timeout_at(Instant::now() + shards.config.lease / 2, shards.admit(places, Need::Replies, &mut deadline)).await.ok()?.ok()?;
        let take = async |index: usize| {
            let batches = batches(shards, shards.locks_of(&sets[index]).ok()?).ok()?;
            Some((index, Self::acquire(waits, batches, Bundling::Always, Waiting::until(deadline)).await.ok()?))
        };
        let (start, mut taking, mut holds) = (Instant::now(), (0..sets.len()).map(&take).collect::<FuturesUnordered<_>>(), BTreeMap::new());
        let mut end = start + shards.config.lease / 2;
        while let Some(taken) = timeout_at(end, taking.next()).await.ok()? {
            holds.extend([taken?]);
            end = end.min(start + ROUND_TRIPS * start.elapsed() + BRIEFLY.duration());
        }
        Some(holds.into_values().collect())
    }
}

/// The first hold shows what a round trip takes. The others get the time for a second, ordered attempt.
const ROUND_TRIPS: u32 = 6;
