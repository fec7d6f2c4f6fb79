//! Hot path: the rules that keep the requests of one connection in order (pure).
//!
//! Requests with a common key always keep their order, and so do messages among themselves. Beyond that, `pipeline_order` decides by the
//! [`Class`] of both. The session applies these rules, and so does the model in `crates/models/pipeline.rs`.
//!
//! | module | decides |
//! |---|---|
//! | [`route`] | how a request starts: in the proxy, directly, as a job of the scheduler, or exclusively |
//! | [`lane`] | whether a request may be in flight beside the direct ones before it |
//! | [`round`], with [`profile`] and [`components`] | which jobs run next, and whether they lock their keys first |
//! | [`retry`] | how a request that has not run is tried again |

pub mod components;
pub mod lane;
mod predecessors;
pub mod profile;
pub mod retry;
pub mod round;
pub mod route;

use weft_redis::command::{Categories, CommandSpec};
use weft_settings::config::PipelineOrder;

bitflags::bitflags! {
    /// The kind of a request, or a set of kinds.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Class: u8 {
        /// A plain command of one participant that changes nothing.
        const READ = 1;
        /// A plain write of one participant that cannot wake a blocked client.
        const WRITE = 1 << 1;
        /// One that can.
        const PUSH = 1 << 2;
        /// A script, a MULTI, or a command over several participants.
        const ATOMIC = 1 << 3;
        /// PUBLISH and SPUBLISH.
        const MESSAGE = 1 << 4;
    }
}

impl Class {
    /// The class of a plain command of one participant.
    #[inline(always)]
    pub fn of(spec: &CommandSpec, writes: bool) -> Self {
        match writes {
            false => Self::READ,
            true if spec.own_categories.intersects(WAITED_FOR) && may_create_queue(spec.name) => Self::PUSH,
            true => Self::WRITE,
        }
    }

    /// The classes of later requests that take effect after one of this class, whatever their keys.
    #[inline(always)]
    pub fn followers(self, order: PipelineOrder) -> Self {
        match (order, self) {
            (PipelineOrder::None, _) => Self::empty(),
            // Messages keep their order among themselves by sharing a connection.
            (PipelineOrder::All, Self::MESSAGE) => Self::MESSAGE.complement(),
            (PipelineOrder::Transactions, Self::READ | Self::MESSAGE) => Self::ATOMIC,
            (PipelineOrder::Transactions, Self::PUSH) => Self::ATOMIC.union(Self::MESSAGE),
            (PipelineOrder::Transactions, Self::WRITE) => Self::ATOMIC.union(Self::MESSAGE).union(Self::PUSH),
            (PipelineOrder::Transactions | PipelineOrder::All, _) => Self::all(),
        }
    }
}

/// What a client has sent before and behind the request that is about to start.
#[derive(Clone, Copy, Debug)]
pub struct Pipeline {
    /// The setting `pipeline_order`.
    pub order: PipelineOrder,
    /// All earlier requests have ended.
    pub is_idle: bool,
    /// The client has sent more behind this request.
    pub has_more_input: bool,
    /// Direct requests are in flight.
    pub has_direct: bool,
    /// One of them may write.
    pub has_direct_write: bool,
    /// One of them is a script.
    pub has_direct_script: bool,
    /// What the scheduler has.
    pub jobs: Jobs,
}

/// The unfinished requests that a client has with the scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Jobs {
    /// There are none.
    None,
    /// None of them is running.
    Waiting,
    /// Some are running. The set has the classes of all jobs.
    Running(Class),
}

impl Pipeline {
    /// Whether the request is the only one of its client.
    #[inline(always)]
    pub fn is_alone(self) -> bool {
        self.is_idle && !self.has_more_input
    }
}

/// Whether the write `name` can create a list or a sorted set, or give a stream's readers more to read.
fn may_create_queue(name: &str) -> bool {
    matches!(name, "lpush" | "rpush" | "zadd" | "xadd" | "zincrby" | "geoadd" | "lmove" | "rpoplpush" | "xgroup|setid")
        || matches!(name, "rename" | "renamenx" | "copy" | "sort" | "georadius" | "georadiusbymember")
        || name.ends_with("store")
}

const WAITED_FOR: Categories =
    Categories::LIST.union(Categories::SORTEDSET).union(Categories::STREAM).union(Categories::GEO).union(Categories::KEYSPACE);
