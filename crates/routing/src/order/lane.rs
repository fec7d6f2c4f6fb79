//! Hot path: decides whether a request may be in flight beside the direct requests before it, which it could overtake (pure).
//!
//! Plain commands of one participant keep their order on the direct route, and so do messages. Any other pipeline needs the scheduler,
//! unless `pipeline_order` is `none`.

use weft_settings::config::PipelineOrder;

use super::{Jobs, Pipeline};
use crate::route::Place;

/// Where a direct request goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Destination {
    /// It is a plain command of this participant.
    Participant(Place),
    /// It is PUBLISH or SPUBLISH.
    Channel,
    /// It is a script or an EXEC, which no request may follow directly.
    Own,
}

/// Which requests a client may send directly, given those that it has in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lane {
    open: Open,
    /// The destination of the last request that has asked to enter.
    last: Destination,
    /// The client's latest pipeline has had several destinations.
    is_mixed: bool,
}

/// The requests that may be sent without a further check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Open {
    None,
    /// Those with the last destination.
    Alike,
    All,
}

impl Lane {
    /// Nothing is in flight.
    pub const EMPTY: Self = Self { open: Open::None, last: Destination::Own, is_mixed: false };

    /// Whether a request for `destination` may be sent without a call of [`enter`](Self::enter).
    #[inline(always)]
    pub fn is_open_to(&self, destination: Destination) -> bool {
        self.open == Open::All || self.open == Open::Alike && self.last == destination
    }

    /// Makes the next request call [`enter`](Self::enter). No direct request may overtake a job of the scheduler, for example.
    #[inline]
    pub fn close(&mut self) {
        self.open = Open::None;
    }

    /// Notes a request that has become a job without asking to enter, because it is no plain command.
    pub fn note_other(&mut self) {
        self.is_mixed = true;
    }

    /// Notes a request for `destination`. Returns whether it may be sent.
    #[inline]
    pub fn enter(&mut self, destination: Destination, pipeline: Pipeline) -> bool {
        if self.is_open_to(destination) {
            return true;
        }
        if pipeline.order == PipelineOrder::None {
            self.open = if pipeline.jobs == Jobs::None { Open::All } else { Open::None };
            return self.open == Open::All;
        }
        let is_alike = std::mem::replace(&mut self.last, destination) == destination;
        self.open = Open::None;
        if pipeline.has_direct || pipeline.jobs != Jobs::None {
            self.is_mixed |= !is_alike;
            return false;
        }
        if self.is_mixed {
            // The rest of a mixed pipeline would wait a round trip for its first request, so that request joins them in the scheduler.
            self.is_mixed = !pipeline.has_more_input;
            return !pipeline.has_more_input;
        }
        if destination != Destination::Own {
            self.open = Open::Alike;
        }
        true
    }
}
