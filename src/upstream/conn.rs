//! One connection to a server: dialling, the handshake, and what its failures say about the server's health.

pub(super) mod breaker;
pub(super) mod handshake;
pub(super) mod leased;
pub(super) mod link;
pub(super) mod meter;
pub(super) mod pulse;
pub(super) mod screen;
pub(super) mod script_set;
pub(super) mod server_run;
