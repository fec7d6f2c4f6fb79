//! How long clients may be silent. CONFIG SET changes that for all workers, also while they read it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Times after which something happens to a silent client. `None` means never.
#[derive(Debug, Default)]
pub(crate) struct Times {
    /// In milliseconds. 0 means never.
    idle_timeout: AtomicU64,
    /// Likewise.
    keepalive: AtomicU64,
}

impl Times {
    /// When a client that asks for nothing is disconnected.
    pub(crate) fn idle_timeout(&self) -> Option<Duration> {
        load(&self.idle_timeout)
    }

    /// Changes when a client that asks for nothing is disconnected.
    pub(crate) fn set_idle_timeout(&self, time: Option<Duration>) {
        store(&self.idle_timeout, time);
    }

    /// When the kernel asks whether a client is still there.
    pub(crate) fn keepalive(&self) -> Option<Duration> {
        load(&self.keepalive)
    }

    /// Changes when the kernel asks that, for clients that connect from now on.
    pub(crate) fn set_keepalive(&self, time: Option<Duration>) {
        store(&self.keepalive, time);
    }
}

fn load(time: &AtomicU64) -> Option<Duration> {
    Some(time.load(Ordering::Relaxed)).filter(|time| *time != 0).map(Duration::from_millis)
}

fn store(to: &AtomicU64, time: Option<Duration>) {
    to.store(time.unwrap_or_default().as_millis() as u64, Ordering::Relaxed);
}
