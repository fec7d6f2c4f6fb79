//! Connections on which a server sends unasked: messages, invalidations and MONITOR.

pub(super) mod invalidation_conn;
pub(super) mod key_tracking_conn;
pub(super) mod listener_conn;
pub(super) mod monitor_conn;
pub(super) mod subscriber;
