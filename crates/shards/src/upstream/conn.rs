//! One connection to a server: dialling, the handshake, and what its failures say about the server's health.

pub(super) mod backoff;
pub(super) mod breaker;
pub(super) mod framed;
pub(super) mod handshake;
pub(super) mod link;
pub(super) mod loading_guard;
pub(super) mod meter;
pub(super) mod pulse;
pub(super) mod script_set;
pub(super) mod server_run;
mod slow_replies;
pub(super) mod usage;

use std::time::Duration;

use weft_settings::threshold::Threshold;

pub(super) const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

/// How long a connection may be idle and still be relied on.
pub(super) const IDLE: Duration = Duration::from_secs(2);

/// How long the answer to the PING may take before another connection is tried.
pub(super) const DOUBT: Threshold = Threshold::from_millis(200);
