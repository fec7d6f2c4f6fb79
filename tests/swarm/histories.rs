//! Histories: what clients did and saw, and whether one order of all operations explains it.
//!
//! Clients record a [`history`] while they run. [`flushes`] cuts it into parts. In these, [`checker`] looks for replies that no strictly
//! serializable store could have given. [`queues`], [`expiry`] and [`nils`] check what appends and reads cannot show. `run` records
//! histories against real shards while it kills processes.

mod checker;
mod expiry;
mod flushes;
mod history;
mod nils;
mod queues;
mod run;
