//! Keeps commands behind the SUBSCRIBEs that their host sent before, on any connection.
//!
//! At one server a SUBSCRIBE takes effect before everything that is sent later. Clients rely on that without waiting for the confirmation.
//! Celery sends SUBSCRIBE, reads the result's key on another connection, and if there is none waits for the message about it. Through weft
//! the shard with the key could answer before the shard with the channel has the subscription, and the message could pass in between. So
//! commands for keys wait until the shards have confirmed the SUBSCRIBEs.
//!
//! Only commands from the same host wait, because other hosts cannot know yet that a SUBSCRIBE was sent. They wait for a second at most, and
//! not at all for a shard that does not answer. PUBLISH waits for subscribers of any host; see `hub::subscriber_counts`.
//!
//! Only a SUBSCRIBE of up to 4,096 channels makes commands wait.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::clients::registry::{ClientRegistry, SlowAdmission};

/// The SUBSCRIBEs, on all workers, that the shards have not confirmed yet.
#[derive(Debug)]
pub(crate) struct PendingSubscribes {
    /// Counts them, so that a session checks for them and for CLIENT PAUSE in one step.
    registry: Arc<ClientRegistry>,
    underway: Mutex<Underway>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct Underway {
    /// How many there have been.
    begun: u64,
    /// From which host each was sent, by its number, and how long others wait for it.
    subscribes: BTreeMap<u64, (Host, Instant)>,
}

/// Where a client runs. `None` is this host, by a unix socket.
pub(crate) type Host = Option<IpAddr>;

/// SUBSCRIBEs of one client that are under way. Dropping this lets the commands behind them go on.
pub(crate) struct Subscribing {
    all: Arc<PendingSubscribes>,
    number: u64,
    _admission: SlowAdmission,
}

impl Drop for Subscribing {
    fn drop(&mut self) {
        self.all.lock().subscribes.remove(&self.number);
        self.all.ended.notify_waiters();
    }
}

impl PendingSubscribes {
    pub(crate) fn new(registry: Arc<ClientRegistry>) -> Self {
        Self { registry, underway: Mutex::default(), ended: Notify::new() }
    }

    /// Records that a client on `host` subscribes, until the result is dropped.
    pub(super) fn begin(self: &Arc<Self>, host: Host) -> Subscribing {
        let mut underway = self.lock();
        let number = underway.begun;
        underway.begun += 1;
        underway.subscribes.insert(number, (host, Instant::now() + WAIT_MAX));
        Subscribing { all: Arc::clone(self), number, _admission: self.registry.slow_admission() }
    }

    /// Returns when all SUBSCRIBEs that `host` has sent until now have taken effect.
    pub(crate) async fn over(&self, host: Host) {
        let begun = self.lock().begun;
        loop {
            let ended = self.ended.notified();
            let Some(end) = self.end(host, begun) else { return };
            let _ = timeout_at(end, ended).await;
        }
    }

    /// Until when a command from `host` waits for the first `begun` SUBSCRIBEs. `None` if it need not wait.
    pub(crate) fn end(&self, host: Host, begun: u64) -> Option<Instant> {
        let underway = self.lock();
        let ends = underway.subscribes.range(..begun).filter(|(_, (from, _))| *from == host).map(|(_, (_, end))| *end);
        ends.max().filter(|end| *end > Instant::now())
    }

    fn lock(&self) -> MutexGuard<'_, Underway> {
        self.underway.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How long others wait for a SUBSCRIBE.
const WAIT_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_command_waits_for_the_earlier_subscribes_of_its_host_and_not_for_ever() {
        let pending = Arc::new(PendingSubscribes::new(Arc::new(ClientRegistry::new(1))));
        let (host, other) = (Some(IpAddr::from([10, 0, 0, 1])), Some(IpAddr::from([10, 0, 0, 2])));
        let first = pending.begin(host);
        let mut waits = Box::pin(pending.over(host));
        assert!(waits.as_mut().now_or_never().is_none());
        assert!(pending.over(other).now_or_never().is_some());
        let end = Instant::now() + WAIT_MAX;
        let _second = pending.begin(host);
        drop(first);
        assert!(waits.now_or_never().is_some(), "the second one came later");
        pending.over(host).await;
        assert!(Instant::now() >= end);
    }
}
