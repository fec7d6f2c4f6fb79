//! Sends plain commands again together, after one before them has met a lock or a redirect.
//!
//! They get one try, which waits for nothing: their keys may never be free at the same moment. If it fails, the first one runs alone.

use std::rc::Rc;

use weft_metrics::Counter;
use weft_redis::command;
use weft_routing::order::profile::UnitKind;
use weft_routing::plan::Pending;
use weft_settings::ways::Optimization;

use super::job::{Job, Stage};
use super::unit::Unit;
use crate::clients::budget::Claim;
use crate::execute::Executor;
use crate::window::Window;

/// What became of the first request that is to be sent again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Together {
    /// It is answered, and so are some after it.
    Answered,
    /// No other request can go with it.
    Alone,
    /// Something stood in the way. Nothing was applied.
    Failed,
}

/// Tries the first request of `window`, and at most `count` in all of its participant.
pub(crate) async fn together(executor: &Executor, window: &Rc<Window>, claim: &Rc<Claim>, count: usize, placement: u64) -> Together {
    if !Optimization::RepeatsTogether.is_allowed() {
        return Together::Alone;
    }
    let job = |(ticket, request)| {
        let pending = Pending { spec: command::lookup(&request).ok()?, request };
        let plan = executor.planner(&executor.services.upstreams.map()).by_keys(pending).ok()?;
        let mut job = Job::new(executor, window, [plan].into(), None, placement)?;
        job.ticket = ticket;
        job.stage.set(Stage::Running);
        (matches!(job.profile.unit_kind, UnitKind::Chained(_)) && job.call.is_none()).then(|| Rc::new(job))
    };
    let mut jobs = Vec::from_iter(window.repeats(count).into_iter().map_while(job));
    // Keys may have moved since they were sent.
    jobs.truncate(jobs.iter().take_while(|job| job.profile.unit_kind == jobs[0].profile.unit_kind).count());
    let all = Unit::new(executor, &jobs, claim);
    let count = if all.needs_chain() { all.links().len() } else { jobs.len() };
    jobs.truncate(count);
    if jobs.len() < 2 {
        return Together::Alone;
    }
    let unit = Unit::new(executor, &jobs, claim);
    if unit.needs_chain() {
        unit.supervise(unit.try_chain()).await;
    } else {
        unit.supervise(unit.try_once()).await;
    }
    if unit.has_lacked_room() {
        window.writer_mut().flow.expect(weft_shards::upstream::LARGE_FRAME_BYTES);
    }
    if !jobs[0].is_answered() {
        return Together::Failed;
    }
    executor.services.counts.count(Counter::WayRepeatedTogether);
    Together::Answered
}
