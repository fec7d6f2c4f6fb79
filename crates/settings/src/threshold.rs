//! The times after which weft takes a server for slow, and goes another way.
//!
//! They suit a machine that has time. On a busy one, a healthy server misses them too. Replies stay right then, but a test that expects
//! one way would fail by chance. So tests raise all of them at once, by `WEFT_THRESHOLD_MIN_MS`. Safety depends on none of them.

use std::sync::LazyLock;
use std::time::Duration;

/// How long weft waits for a server before it goes another way.
#[derive(Clone, Copy, Debug)]
pub struct Threshold(Duration);

impl Threshold {
    /// A threshold of the `usual` length.
    pub const fn new(usual: Duration) -> Self {
        Self(usual)
    }

    /// The same in milliseconds.
    pub const fn from_millis(usual: u64) -> Self {
        Self(Duration::from_millis(usual))
    }

    /// Its length in this process.
    pub fn duration(self) -> Duration {
        self.0.max(*MIN)
    }
}

static MIN: LazyLock<Duration> = LazyLock::new(|| {
    let text = std::env::var("WEFT_THRESHOLD_MIN_MS").unwrap_or_default();
    let millis: u32 = text.parse().unwrap_or(0);
    Duration::from_millis(millis.into())
});
