//! Transactions and scripts over shards while nothing fails. `faults` has the rest.

mod affinity;
mod conditions;
mod contention;
mod explain;
mod failed_reads;
mod flush;
mod full_memory;
mod lua;
mod multi;
pub(crate) mod operators;
