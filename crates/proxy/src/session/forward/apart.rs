//! A session's part in keeping large replies apart from writes, at servers with an output limit. See [`overflow`].

use weft_shards::route::{Place, Routed};
use weft_shards::topology::OutputLimit;
use weft_shards::upstream::overflow;

use crate::queue::Pending;
use crate::session::Session;
use crate::session::dispatch::Step;

impl Session {
    /// What becomes of `routed` if it cannot go on a shared connection now.
    #[inline(never)]
    pub(super) fn keep_apart(&mut self, routed: &Routed) -> Option<fn(Pending) -> Step> {
        // On another connection, it could overtake the requests in flight.
        if self.output_limit != overflow::limit() && !self.window.is_settled() {
            return Some(Step::Stalled);
        }
        self.output_limit = overflow::limit();
        if self.output_limit != OutputLimit::Tight {
            return None;
        }
        let in_flight = self.window.in_flight(routed.place);
        let (is_large, must_wait) = match routed.writes() {
            true => (overflow::writes_alone([(routed.spec, &routed.request)].into_iter()), in_flight.reads),
            false => (self.window.expected() > 0, in_flight.writes || in_flight.batched),
        };
        if is_large { Some(Step::Alone) } else { must_wait.then_some(Step::Stalled) }
    }

    /// Whether reads of `place` take the connection for reads, under a limit. In relaxed isolation on static shards, only a common
    /// connection keeps them in order with writes that they do not wait for.
    pub(super) fn reads_apart(&self, place: Place) -> bool {
        self.output_limit == OutputLimit::Tight || self.context.is_strict() || place.slot.is_some()
    }
}
