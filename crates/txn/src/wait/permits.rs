//! Permits: how many transactions over the same shards a worker runs at once before the next ones form a group.
//!
//! Most of what a transaction costs a shard is the call of a script, and the creation and deletion of a record. While few transactions run,
//! waiting gains nothing. With many clients, the transactions that arrive while all permits are taken become one transaction when the next
//! permit is free ([`group`](crate::group)). So the work for each falls as the load grows. This is the group commit of
//! databases, for two phases (DeWitt et al., *Implementation Techniques for Main Memory Database Systems*, SIGMOD 1984).
//!
//! A large group takes all permits that are free: a second group beside it would be half as large, and each would cost the shards as much.
//!
//! A transaction gives its permit up after the first attempt, so one that has to wait for a lock delays no other.

use std::cell::RefCell;
use std::sync::Arc;

use foldhash::HashMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weft_routing::route::Place;

use crate::policy::Policy;

/// The permits of one worker, by shards and databases.
#[derive(Default)]
pub(crate) struct Permits(RefCell<HashMap<Vec<Place>, Arc<Semaphore>>>);

/// A permit, held until this is dropped.
pub(crate) struct Permit(OwnedSemaphorePermit);

impl Permit {
    /// Takes the other permits that are free, too.
    pub(crate) fn widen(&mut self) {
        while let Ok(other) = Arc::clone(self.0.semaphore()).try_acquire_owned() {
            self.0.merge(other);
        }
    }
}

impl Permits {
    /// A permit for a transaction over `places`, if one is free and no transaction waits for it.
    pub(crate) fn try_enter(&self, places: &[Place]) -> Option<Permit> {
        self.over(places).try_acquire_owned().ok().map(Permit)
    }

    /// Waits for a permit for a transaction over `places`, in order of arrival.
    pub(crate) async fn enter(&self, places: &[Place]) -> Option<Permit> {
        self.over(places).acquire_owned().await.ok().map(Permit)
    }

    fn over(&self, places: &[Place]) -> Arc<Semaphore> {
        let mut all = self.0.borrow_mut();
        if let Some(permits) = all.get(places) {
            return Arc::clone(permits);
        }
        // Drop unused semaphores: a permit, and a waiter for one, hold a reference.
        all.retain(|_, permits| Arc::strong_count(permits) > 1);
        Arc::clone(all.entry(places.to_vec()).or_insert_with(|| Arc::new(Semaphore::new(Policy::PERMITS))))
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_routing::slot_map::ShardId;

    use super::*;

    fn place(shard: u16) -> Place {
        Place { slot: None, shard: ShardId::new(shard), db: 0 }
    }

    #[test]
    fn those_over_the_same_participants_have_so_many_and_no_more() {
        let permits = Permits::default();
        let mut taken: Vec<Permit> = (0..Policy::PERMITS).filter_map(|_| permits.try_enter(&[place(0), place(1)])).collect();
        assert_eq!(taken.len(), Policy::PERMITS);
        assert!(permits.try_enter(&[place(0), place(1)]).is_none());
        assert!(permits.try_enter(&[place(0), place(2)]).is_some());
        taken.pop();
        assert!(permits.try_enter(&[place(0), place(1)]).is_some());
    }

    #[test]
    fn a_company_leaves_no_lane_beside_it_until_it_is_over() {
        let permits = Permits::default();
        let beside = permits.try_enter(&[place(0), place(1)]);
        let mut group = permits.try_enter(&[place(0), place(1)]).unwrap();
        drop(beside);
        group.widen();
        assert!(permits.try_enter(&[place(0), place(1)]).is_none());
        drop(group);
        assert_eq!(
            (0..=Policy::PERMITS).filter_map(|_| permits.try_enter(&[place(0), place(1)])).map(std::mem::forget).count(),
            Policy::PERMITS
        );
    }

    #[test]
    fn who_waits_is_not_overtaken() {
        let permits = Permits::default();
        let places = [place(0), place(1)];
        let mut taken: Vec<Permit> = (0..Policy::PERMITS).filter_map(|_| permits.try_enter(&places)).collect();
        let mut waiting = std::pin::pin!(permits.enter(&places));
        let poll = |waiting: std::pin::Pin<&mut _>| futures::FutureExt::now_or_never(waiting);
        assert!(poll(waiting.as_mut()).is_none());
        taken.pop();
        assert!(permits.try_enter(&places).is_none());
        assert!(poll(waiting.as_mut()).flatten().is_some());
    }

    #[test]
    fn what_nobody_uses_is_forgotten() {
        let permits = Permits::default();
        let kept = permits.try_enter(&[place(0), place(1)]);
        drop(permits.try_enter(&[place(0), place(2)]));
        drop(permits.try_enter(&[place(1), place(2)]));
        assert_eq!(permits.0.borrow().len(), 2);
        drop(kept);
        drop(permits.try_enter(&[place(0), place(3)]));
        assert_eq!(permits.0.borrow().len(), 1);
    }
}
