//! A session's part in keeping large replies apart from writes, at servers with an output limit. See [`overflow`].

use weft_routing::order::route::Obstacle;
use weft_routing::route::{Place, Routed};
use weft_shards::topology::OutputLimit;
use weft_shards::upstream::overflow;

use crate::window::Window;

/// The servers' output limit as it was when the session's requests in flight got their connections.
pub(super) struct AppliedLimit(OutputLimit);

impl AppliedLimit {
    pub(super) const NONE: Self = Self(OutputLimit::None);

    /// Whether a request has to pass [`keep_apart`](Self::keep_apart).
    #[inline(always)]
    pub(super) fn needs_check(&self) -> bool {
        self.0 != OutputLimit::None || overflow::limit() != OutputLimit::None
    }

    #[inline(always)]
    pub(super) fn is_set(&self) -> bool {
        self.0 != OutputLimit::None
    }

    /// Checks that `routed` can go on a shared connection now.
    #[inline(never)]
    pub(super) fn keep_apart(&mut self, routed: &Routed, window: &Window) -> Result<(), Obstacle> {
        // On another connection, it could overtake the requests in flight.
        if self.0 != overflow::limit() && !window.is_settled() {
            return Err(Obstacle::InFlight);
        }
        self.0 = overflow::limit();
        if self.0 != OutputLimit::Tight {
            return Ok(());
        }
        let in_flight = window.in_flight(routed.place);
        let (is_large, must_wait) = match routed.writes() {
            true => (overflow::writes_alone([(routed.spec, &routed.request)].into_iter()), in_flight.reads),
            false => (window.writer().flow.expected() > 0, in_flight.writes || in_flight.batched),
        };
        if is_large {
            return Err(Obstacle::Size);
        }
        if must_wait { Err(Obstacle::InFlight) } else { Ok(()) }
    }

    /// Whether reads of `place` take the connection for reads, under a limit. In relaxed isolation on static shards, only a common
    /// connection keeps them in order with writes that they do not wait for.
    pub(super) fn reads_apart(&self, place: Place, is_strict: bool) -> bool {
        self.0 == OutputLimit::Tight || is_strict || place.slot.is_some()
    }
}
