//! Hot path: the table that chooses how a request starts (pure).
//!
//! Some facts show only when a route is tried, such as whether the shard's connection can take the request. So a route may decline a request
//! by naming an [`Obstacle`], and the session asks the table again. No route chooses another one.

use weft_settings::config::PipelineOrder;
use weft_settings::ways::Optimization;

use super::{Jobs, Pipeline};

/// How a request starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The session answers it at once.
    Local,
    /// The session writes it to a shared connection, beside the client's other direct requests.
    Direct,
    /// It becomes a job of the scheduler.
    Scheduled,
    /// The session awaits it, with nothing else in flight.
    Exclusive,
    /// It cannot start yet. The session asks again when an earlier request has ended, and reads no later one until then.
    Wait,
}

/// What a request is, as far as its route is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A command without keys that has nothing to do with earlier requests, such as PING.
    Independent,
    /// A command that changes the database or the protocol version.
    ChangesConnection,
    /// Any other command about the client or the proxy, such as AUTH or CLIENT LIST.
    Local,
    /// A plain command of one participant, or a message.
    Plain,
    /// A script of one participant, or an EXEC.
    Atomic,
    /// A command or script whose keys are at several participants.
    CrossShard,
    /// Anything else, such as WATCH, BLPOP, SCAN or SUBSCRIBE.
    Other,
}

/// Why a request cannot take its usual route. Nothing of it has been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It has to follow an earlier request, because of `pipeline_order` or a key that it shares with a script.
    Order,
    /// It needs more than one plain request on a shared connection.
    NeedsSteps,
    /// It could overtake a direct request for the same participant.
    InFlight,
    /// Enough requests are in flight whose replies may be large or slow.
    SlowStart,
    /// It or its reply is too large to share a connection, or its client's memory.
    Size,
    /// It would block a shared connection, or it affects a blocked client, which must be served before the next request runs.
    Blocking,
    /// The session itself has to await something for it, such as a watch, the choice of a replica, or a shard's answer about a command.
    NeedsSession,
}

/// What the choice depends on.
#[derive(Clone, Copy, Debug)]
pub struct Situation {
    /// What the request is.
    pub kind: Kind,
    /// Why its last route has declined it.
    pub obstacle: Option<Obstacle>,
    /// The client's other requests.
    pub pipeline: Pipeline,
    /// The client uses CLIENT TRACKING.
    pub is_tracked: bool,
    /// Its reads may go to replicas.
    pub reads_replicas: bool,
    /// It has lately needed the scheduler.
    pub is_backing_off: bool,
}

impl Situation {
    /// The first row that matches decides.
    #[inline(always)]
    pub fn route(self) -> Route {
        use Obstacle::{Blocking, InFlight, NeedsSession, Order, Size, SlowStart};

        let pipeline = self.pipeline;
        let exclusive = if pipeline.is_idle { Route::Exclusive } else { Route::Wait };
        match (self.kind, self.obstacle) {
            (Kind::Plain, None) => Route::Direct,
            (_, Some(InFlight | SlowStart)) => Route::Wait,
            (_, Some(Size | Blocking | NeedsSession)) => exclusive,
            // The scheduler orders requests by their keys, and these do not name all that they depend on.
            (Kind::Other, _) => exclusive,

            // A retry must use the same database and protocol version as the first try.
            (Kind::ChangesConnection, _) if pipeline.has_direct || pipeline.jobs != Jobs::None => Route::Wait,
            // The command may change the rights with which jobs and scripts run, or report what they have done.
            (Kind::Local, _) if pipeline.has_direct_script || pipeline.jobs != Jobs::None => Route::Wait,
            (Kind::Independent | Kind::ChangesConnection | Kind::Local, _) => Route::Local,

            (Kind::Atomic, None) if self.may_send_atomic() => Route::Direct,
            // If every request joined the running jobs, a busy connection would never get back to the direct route.
            (Kind::Atomic, Some(Order)) if pipeline.jobs != Jobs::None => Route::Wait,
            (Kind::Plain, Some(Order)) if could_all_be_direct(pipeline) => Route::Wait,

            // A job would only cost more, because there is no other request to share a round trip with.
            _ if pipeline.is_alone() => Route::Exclusive,
            _ => Route::Scheduled,
        }
    }

    /// Whether a script or an EXEC may try the direct route. In an ordered pipeline, only the scheduler can keep its order.
    #[inline(always)]
    fn may_send_atomic(self) -> bool {
        if self.is_tracked {
            return false;
        }
        if self.pipeline.is_alone() {
            return true;
        }
        let is_unordered = self.pipeline.order == PipelineOrder::None && !self.reads_replicas;
        // Jobs that have not begun can take the request along for nothing.
        is_unordered && self.pipeline.jobs != Jobs::Waiting && Optimization::DirectCalls.is_taken(!self.is_backing_off)
    }
}

/// Whether jobs are running, and they are plain commands that need no order among each other.
#[inline]
fn could_all_be_direct(pipeline: Pipeline) -> bool {
    pipeline.order == PipelineOrder::None && pipeline.jobs == Jobs::Running { are_plain: true }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: Pipeline = Pipeline {
        order: PipelineOrder::All,
        is_idle: true,
        has_more_input: false,
        has_direct: false,
        has_direct_script: false,
        jobs: Jobs::None,
    };
    const FIRST: Pipeline = Pipeline { has_more_input: true, ..ALONE };
    const BEHIND_READ: Pipeline = Pipeline { is_idle: false, has_direct: true, ..ALONE };

    #[test]
    fn the_route_follows_from_the_kind_the_obstacle_and_the_pipeline() {
        let behind = |jobs| Pipeline { is_idle: false, jobs, ..ALONE };
        let unordered = |pipeline| Pipeline { order: PipelineOrder::None, ..pipeline };
        let write = Kind::Plain;
        let [plain, atomic] = [true, false].map(|are_plain| Jobs::Running { are_plain });
        let cases = [
            (write, None, BEHIND_READ, Route::Direct),
            (write, Some(Obstacle::InFlight), BEHIND_READ, Route::Wait),
            (write, Some(Obstacle::Size), BEHIND_READ, Route::Wait),
            (write, Some(Obstacle::Size), FIRST, Route::Exclusive),
            (write, Some(Obstacle::Order), behind(Jobs::Waiting), Route::Scheduled),
            (write, Some(Obstacle::Order), unordered(behind(plain)), Route::Wait),
            (write, Some(Obstacle::Order), behind(plain), Route::Scheduled),
            (write, Some(Obstacle::Order), unordered(behind(atomic)), Route::Scheduled),
            (Kind::Atomic, None, ALONE, Route::Direct),
            (Kind::Atomic, Some(Obstacle::NeedsSteps), ALONE, Route::Exclusive),
            (Kind::Atomic, None, FIRST, Route::Scheduled),
            (Kind::Atomic, None, unordered(BEHIND_READ), Route::Direct),
            (Kind::Atomic, None, unordered(behind(Jobs::Waiting)), Route::Scheduled),
            (Kind::Atomic, Some(Obstacle::Order), unordered(BEHIND_READ), Route::Scheduled),
            (Kind::Atomic, Some(Obstacle::Order), unordered(behind(atomic)), Route::Wait),
            (Kind::CrossShard, None, ALONE, Route::Exclusive),
            (Kind::CrossShard, None, BEHIND_READ, Route::Scheduled),
            (Kind::Other, None, BEHIND_READ, Route::Wait),
            (Kind::Independent, None, behind(Jobs::Waiting), Route::Local),
            (Kind::Local, None, behind(Jobs::Waiting), Route::Wait),
            (Kind::Local, None, BEHIND_READ, Route::Local),
            (Kind::ChangesConnection, None, BEHIND_READ, Route::Wait),
        ];
        for (kind, obstacle, pipeline, route) in cases {
            let situation = Situation { kind, obstacle, pipeline, is_tracked: false, reads_replicas: false, is_backing_off: false };
            assert_eq!(situation.route(), route, "{situation:?}");
        }
    }
}
