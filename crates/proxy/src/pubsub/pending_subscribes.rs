//! Keeps commands behind the SUBSCRIBEs that their host sent before, on any connection.
//!
//! At one server a SUBSCRIBE takes effect before everything that is sent later. Clients rely on that without waiting for the confirmation.
//! Celery sends SUBSCRIBE, reads the result's key on another connection, and if there is none waits for the message about it. Through weft
//! the shard with the key could answer before the shard with the channel has the subscription, and the message could pass in between. So
//! commands for keys wait until the shards have confirmed the SUBSCRIBEs.
//!
//! Only commands from the same host wait, because other hosts cannot know yet that a SUBSCRIBE was sent. They wait for a second at most, and
//! not at all for a shard that does not answer. PUBLISH waits for subscribers of any host; see `session::hub::subscriber_counts`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::clients::registry::{ClientRegistry, SlowAdmission};

/// The SUBSCRIBEs of all workers that are under way.
#[derive(Debug, Default)]
pub struct Precedence {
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
    registry: Arc<ClientRegistry>,
    number: u64,
    _admission: SlowAdmission,
}

impl Drop for Subscribing {
    fn drop(&mut self) {
        let precedence = self.registry.precedence();
        precedence.lock().subscribes.remove(&self.number);
        precedence.ended.notify_waiters();
    }
}

impl Precedence {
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

impl ClientRegistry {
    /// Notes that a client on `host` subscribes, until the result is dropped.
    pub(crate) fn subscribing(self: &Arc<Self>, host: Host) -> Subscribing {
        let precedence = self.precedence();
        let mut underway = precedence.lock();
        let number = underway.begun;
        underway.begun += 1;
        underway.subscribes.insert(number, (host, Instant::now() + WAIT_MAX));
        Subscribing { registry: Arc::clone(self), number, _admission: self.slow_admission() }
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
        let registry = Arc::new(ClientRegistry::new(1));
        let (host, other) = (Some(IpAddr::from([10, 0, 0, 1])), Some(IpAddr::from([10, 0, 0, 2])));
        let first = registry.subscribing(host);
        let mut waits = Box::pin(registry.precedence().over(host));
        assert!(waits.as_mut().now_or_never().is_none());
        assert!(registry.precedence().over(other).now_or_never().is_some());
        let end = Instant::now() + WAIT_MAX;
        let _second = registry.subscribing(host);
        drop(first);
        assert!(waits.now_or_never().is_some(), "the second one came later");
        registry.precedence().over(host).await;
        assert!(Instant::now() >= end);
    }
}
