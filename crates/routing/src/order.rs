//! Hot path: the one rule for which requests of a connection may pass each other (pure).
//!
//! Requests with a common key always keep their order, and so do messages among themselves. Beyond that, `pipeline_order` decides by the
//! [`Class`] of both. The fast path and the scheduler ask the same table.

pub mod components;
mod predecessors;
pub mod profile;
pub mod round;

use weft_redis::command::{Categories, CommandSpec};
use weft_settings::config::PipelineOrder;

bitflags::bitflags! {
    /// The kind of a request, or a set of kinds.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

/// What the fast path may send without waiting, by the classes of what it has sent since it was last empty.
#[derive(Clone, Copy)]
pub struct Lane {
    barred: Class,
    /// The classes that it has sent, and that are not barred. Another such request changes nothing.
    open: Class,
}

impl Lane {
    /// Nothing was sent.
    pub const EMPTY: Self = Self { barred: Class::empty(), open: Class::empty() };
    /// Every request has to follow.
    pub const CLOSED: Self = Self { barred: Class::all(), open: Class::empty() };

    /// Whether a request of `class` may be sent without entering.
    #[inline(always)]
    pub fn is_open_to(self, class: Class) -> bool {
        self.open.intersects(class)
    }

    /// Makes the next request enter again, whatever its class.
    pub fn check_next(&mut self) {
        self.open = Class::empty();
    }

    /// Whether a request of `class` has to follow one that was sent.
    pub fn bars(self, class: Class) -> bool {
        self.barred.intersects(class)
    }

    /// Notes a request of `class`. Returns whether it may be sent.
    pub fn enter(&mut self, class: Class, order: PipelineOrder) -> bool {
        let may = !self.bars(class);
        self.barred |= class.followers(order);
        self.open = (self.open | class) - self.barred;
        may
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
