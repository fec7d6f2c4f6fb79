//! What an operator can set, and the values of these settings. A module imports only from its own row and from those below it.
//!
//! | module | contents |
//! |---|---|
//! | [`config`], [`tls`] | the configuration file and the certificates |
//! | [`ways`], [`threshold`] | the switches of optimizations, and when a server counts as slow |
//! | [`affinity`], [`ring`], [`node_addr`] | rules that keep keys together, twemproxy's placement, and addresses |
//! | [`encoding`], [`calendar`], [`units`], [`platform`] | text files, dates, durations and sizes, and what differs between systems |

pub mod affinity;
pub mod calendar;
pub mod config;
pub mod encoding;
pub mod node_addr;
pub mod platform;
pub mod ring;
pub mod threshold;
pub mod tls;
pub mod units;
pub mod ways;
