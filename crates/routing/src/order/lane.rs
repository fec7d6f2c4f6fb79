//! Hot path: decides whether a request may be in flight beside the direct requests before it, which it could overtake (pure).

use weft_settings::config::PipelineOrder;

use super::{Class, Jobs, Pipeline};

/// The classes of requests that a client may send directly, given the classes that it has in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lane {
    /// The classes that have to follow a request in flight.
    barred: Class,
    /// The classes that have entered and are not barred. Another such request changes nothing.
    open: Class,
}

impl Lane {
    /// Nothing is in flight.
    pub const EMPTY: Self = Self { barred: Class::empty(), open: Class::empty() };
    /// The scheduler has a job, which no direct request may overtake.
    pub const CLOSED: Self = Self { barred: Class::all(), open: Class::empty() };

    /// Whether a request of `class` may be sent without a call of [`enter`](Self::enter).
    #[inline(always)]
    pub fn is_open_to(self, class: Class) -> bool {
        self.open.intersects(class)
    }

    /// Makes the next request call [`enter`](Self::enter), whatever its class.
    #[inline]
    pub fn check_next(&mut self) {
        self.open = Class::empty();
    }

    /// Notes a request of `class`. Returns whether it may be sent.
    #[inline]
    pub fn enter(&mut self, class: Class, pipeline: Pipeline) -> bool {
        if self.barred.intersects(class) && has_drained(pipeline) {
            *self = Self::EMPTY;
        }
        let is_barred = self.barred.intersects(class);
        self.barred |= class.followers(pipeline.order);
        self.open = (self.open | class) - self.barred;
        !is_barred
    }
}

/// Whether all requests have ended that a direct one may have to follow.
#[inline]
fn has_drained(pipeline: Pipeline) -> bool {
    if pipeline.jobs != Jobs::None {
        return false;
    }
    match pipeline.order {
        // The rest of a pipeline would wait a round trip for its first request, so that request joins them in the scheduler.
        PipelineOrder::All => !pipeline.has_direct && !pipeline.has_more_input,
        // Only atomic requests follow reads and messages, and where that order counts, they go directly only if they are alone.
        PipelineOrder::Transactions | PipelineOrder::None => !pipeline.has_direct_write,
    }
}
