//! Where keys are, and how to reach them. A module imports only from its own row and from those below it.
//!
//! | module | contents |
//! |---|---|
//! | [`doctor`] | finds what is wrong with the shards |
//! | [`sampler`] | finds the keys and shards of a request for the metrics and the slow log |
//! | [`upstream`] | a worker's connections to the shards |
//! | [`plan`] | decides how a request runs |
//! | [`route`] | finds the participants that have a request's keys, and merges their replies |
//! | [`topology`] | which shard has which slot, learnt from a cluster or configured |
//! | [`transport`] | resolves names, and opens connections |
//! | [`config`], [`tls`], [`metrics`] | settings, certificates and counters |
//! | [`ways`], [`threshold`] | the switches of optimizations, and when a server counts as slow |
//! | [`affinity`], [`ring`], [`node_addr`] | rules that keep keys together, twemproxy's placement, and addresses |
//! | [`encoding`], [`calendar`], [`platform`] | the encodings of text files, dates, and what differs between operating systems |
//!
//! A **node** is one server, and a **shard** is a primary with its replicas. A **participant** is the scope in which Redis itself runs
//! several keys atomically: a slot of a cluster, or a database of a static shard. A [`Place`](route::Place) is a participant together with
//! the shard that has it now.

pub mod affinity;
pub mod calendar;
pub mod config;
pub mod doctor;
pub mod encoding;
pub mod metrics;
pub mod node_addr;
pub mod plan;
pub mod platform;
pub mod ring;
pub mod route;
pub mod sampler;
pub mod threshold;
pub mod tls;
pub mod topology;
pub mod transport;
pub mod upstream;
pub mod ways;
