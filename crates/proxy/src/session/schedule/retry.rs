//! Tries direct commands again together, after one before them has met a lock or a redirect.
//!
//! Such a unit waits for no lock, because its keys may never be free at the same moment. The commands that it leaves unanswered keep their
//! entries in the window, from which the next step makes new jobs. So they are always planned for the present place of their keys.
//!
//! For example, a client sends `GET a`, `GET b`, `GET c` and a script. The three keys are at one participant, and `a` is locked.
//!
//! 1. The GETs go directly. Under the default `pipeline_order` the script has to follow them, so it becomes a job.
//! 2. The lock check of `a` fails, and the window marks its entry `Retry`. It marks `b` and `c` too, because they ran too early. The
//!    session starts no further request.
//! 3. When no direct request is in flight, `Schedule::poll` (`crates/proxy/src/session/schedule/rounds.rs`) asks `RetrySteps` what comes
//!    next. The first step is `Retry::Exclusive`: the session gets `Event::Retry`, and awaits `GET a` in `Exclusive::retry`. There
//!    `single::command` waits for the lock.
//! 4. The next step is `Retry::Together`: `b` and `c` go as one unit of temporary jobs. If that meets a lock, step 3 repeats for `b`.
//! 5. With no retry left, `RoundPolicy` chooses the next **round** of units, which has the script. A job that fails with nothing applied
//!    has the same two ways to go again: in a smaller unit, or exclusively.

use std::rc::Rc;

use weft_metrics::Counter;
use weft_routing::order::profile::UnitKind;
use weft_settings::ways::Optimization;
use weft_shards::upstream::LARGE_FRAME_BYTES;

use super::job::Job;
use super::unit::Unit;
use crate::execute::Executor;
use crate::session::client::Client;

/// The jobs for the head of the window and the next retries of its participant, at most `count_max`. `None` if the head has to go alone.
pub(super) fn jobs(client: &Client, executor: &Executor, count_max: usize) -> Option<Vec<Rc<Job>>> {
    // A large reply needs all the memory of its client.
    if !Optimization::RepeatsTogether.is_allowed() || client.window.writer().flow.expected() > 0 {
        return None;
    }
    let map = client.context.upstreams.map();
    let mut jobs: Vec<Rc<Job>> = Vec::new();
    for (ticket, pending) in client.window.retries_of_first_participant(count_max) {
        let Ok(plan) = client.planner(&map).by_keys(pending) else { break };
        let Some(job) = Job::new(client, executor, ticket, [plan].into(), None) else { break };
        let unit_kind = job.profile.unit_kind;
        let has_moved = jobs.first().is_some_and(|first| first.profile.unit_kind != unit_kind);
        if has_moved || !matches!(unit_kind, UnitKind::Chained(_)) {
            break;
        }
        jobs.push(job);
    }
    let unit = Unit::new(executor, &jobs, &client.claim);
    if unit.needs_chain() {
        let chain_len = unit.links().len();
        jobs.truncate(chain_len);
    }
    (jobs.len() > 1).then_some(jobs)
}

/// Gives a unit of these jobs one try.
pub(super) async fn run(unit: &Unit<'_>) {
    if unit.needs_chain() {
        unit.supervise(unit.try_chain()).await;
    } else {
        unit.supervise(unit.try_once()).await;
    }
    let first = &unit.jobs[0];
    if unit.has_lacked_room() {
        first.window.writer_mut().flow.expect(LARGE_FRAME_BYTES);
    }
    if first.is_answered() {
        unit.executor.services.counts.count(Counter::WayRepeatedTogether);
    }
}
