//! Invalidations for clients of other workers. With REDIRECT, one client's invalidations go to another one, which any worker may serve.
//!
//! Each worker has a queue. Nothing that is put into it is lost. If too much waits for one client, it is told instead that any key may have
//! changed.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::Notify;

use crate::clients::ClientRegistry;

/// What a client is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Invalidation {
    /// These keys have changed.
    Keys(Arc<[Bytes]>),
    /// Any key may have changed.
    All,
}

/// The queues of all workers.
#[derive(Debug)]
pub(crate) struct InvalidationQueues {
    queues: Box<[InvalidationQueue]>,
    /// Knows which worker serves each client.
    registry: Arc<ClientRegistry>,
}

impl InvalidationQueues {
    pub(crate) fn new(workers: usize, registry: Arc<ClientRegistry>) -> Self {
        Self { queues: (0..workers).map(|_| InvalidationQueue::default()).collect(), registry }
    }

    pub(super) fn of_worker(&self, worker: usize) -> &InvalidationQueue {
        &self.queues[worker]
    }

    /// The queue of the worker that serves client `id`. `None` if the client is not connected.
    pub(super) fn of_client(&self, id: u64) -> Option<&InvalidationQueue> {
        self.queues.get(self.registry.worker_of(id)?)
    }
}

/// The invalidations that wait for the clients of one worker.
#[derive(Debug, Default)]
pub(crate) struct InvalidationQueue {
    letters: Mutex<HashMap<u64, Vec<Invalidation>>>,
    arrived: Notify,
}

impl InvalidationQueue {
    /// Adds `news` for client `id`.
    pub(crate) fn put(&self, id: u64, news: Invalidation) {
        let mut all = self.lock();
        let letters = all.entry(id).or_default();
        if letters.len() >= LETTERS_MAX {
            *letters = vec![Invalidation::All];
        } else {
            letters.push(news);
        }
        drop(all);
        self.arrived.notify_one();
    }

    /// Takes everything that is there. Waits if there is nothing.
    pub(crate) async fn take(&self) -> HashMap<u64, Vec<Invalidation>> {
        self.arrived.notified().await;
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Vec<Invalidation>>> {
        self.letters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How many invalidations may wait for one client.
const LETTERS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_too_much_to_carry_becomes_all() {
        let queue = InvalidationQueue::default();
        let news = Invalidation::Keys([Bytes::from_static(b"k")].into());
        (0..LETTERS_MAX).for_each(|_| queue.put(1, news.clone()));
        assert_eq!(queue.lock()[&1].len(), LETTERS_MAX);
        queue.put(1, news.clone());
        queue.put(2, news.clone());
        let letters = queue.lock();
        assert_eq!((&letters[&1][..], &letters[&2][..]), (&[Invalidation::All][..], &[news][..]));
    }
}
