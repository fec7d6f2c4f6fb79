//! Reading from replicas.

use std::time::Duration;

use serde::Deserialize;

/// Which servers answer the reads of clients that accept old values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadFrom {
    /// The shard's primary.
    Primary,
    /// Any replica that is recent enough; otherwise the primary.
    Replicas,
    /// The one of these that answers fastest.
    Nearest,
}

/// Where reads may go, and how old their values may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaConfig {
    /// Where.
    pub read_from: ReadFrom,
    /// A replica is used only if it has everything that its primary had so long ago.
    pub lag_max: Duration,
}

impl Default for ReplicaConfig {
    fn default() -> Self {
        Self { read_from: ReadFrom::Primary, lag_max: Duration::from_secs(1) }
    }
}
