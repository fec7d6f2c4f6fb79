//! Decides where and how a request runs, without any I/O.
//!
//! The [`slot_map`] says which shard has which slot. With it, [`route`] finds the participants of a request, and [`plan`] chooses its way.
//! [`order`] decides when it may start, given the earlier requests of its client.
//!
//! A **node** is one server, and a **shard** is a primary with its replicas. A **participant** is the scope in which Redis itself runs
//! several keys atomically: a slot of a cluster, or a database of a static shard. A [`Place`](route::Place) is a participant together with
//! the shard that has it now.

pub mod digest;
pub mod order;
pub mod plan;
pub mod primary_term;
pub mod route;
pub mod slot_map;
