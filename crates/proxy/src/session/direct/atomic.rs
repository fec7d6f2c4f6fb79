//! Hot path: sends a proven script, or an EXEC whose commands all go to one participant, like a plain write.

use std::iter::once;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use weft_metrics::Counter;
use weft_redis::command;
use weft_routing::order::lane::Destination;
use weft_routing::order::route::Obstacle;
use weft_routing::plan::{Pending, Plan};
use weft_routing::route::{Place, Routed};
use weft_routing::slot_map::SlotMap;
use weft_scripts::plan::{Call, Occasion};
use weft_settings::ways::Optimization;
use weft_shards::topology::OutputLimit;
use weft_shards::upstream::{ShardSet, WriteBatcher, overflow};
use weft_txn::chain::SingleCall;
use weft_txn::path::{Batcher, Duty, InFlight, Path};

use super::script::ScriptInFlight;
use super::{Declined, Sender};
use crate::execute::script::planning::CallPlanner;
use crate::queue::Queue;
use crate::session::schedule::REQUEST_BYTES_MAX;
use crate::window::{RequestClass, Sent, Shape};

impl Sender<'_> {
    /// Sends a script whose keys are at one participant, if its text proves that it is no more than a write with keys.
    pub(super) fn send_script(&mut self, mut script: Routed, map: &SlotMap) -> Result<(), Declined> {
        match self.send_call(&mut script, map) {
            Ok(in_flight) => {
                let place = in_flight.place;
                let window = &self.client.window;
                window.push_direct(Shape::Script(in_flight), place, RequestClass::Script, Sent::Command(script.into()));
                window.note_costly();
                Ok(())
            }
            Err(obstacle) => Err(Declined { plan: Plan::OneShard(script), obstacle }),
        }
    }

    /// Sends `call`, which may declare further, computed keys. After an error, `call` is unchanged.
    fn send_call(&mut self, call: &mut Routed, map: &SlotMap) -> Result<Box<ScriptInFlight>, Obstacle> {
        if !Optimization::DirectCalls.is_allowed() {
            return Err(Obstacle::NeedsSteps);
        }
        let client = &*self.client;
        let mut restricted = None;
        if !client.state.is_unrestricted {
            restricted = Some(&*client.state.account().ok_or(Obstacle::NeedsSteps)?.user);
        }
        let services = &client.context.services;
        let known = services.scripts.cache.known_script(call.spec, &call.request);
        let script = known.filter(|script| script.has_run_guarded()).ok_or(Obstacle::NeedsSteps)?;
        let planner = CallPlanner::new(services, map, restricted, Occasion::Pipeline);
        let mut plan = planner.plan(Some(&script), &Call::from(&*call));
        let mut with_computed_keys;
        let mut routed = call;
        if !plan.is_plain_write() {
            (with_computed_keys, plan) = planner.declare_by(&script, &plan, routed).ok_or(Obstacle::NeedsSteps)?;
            routed = &mut with_computed_keys;
        }
        if !plan.is_plain_write() || routed.keys.is_empty() || !self.may_share_conn(routed) {
            return Err(Obstacle::NeedsSteps);
        }
        let node = client.context.upstreams.primary(routed.place.shard).ok_or(Obstacle::NeedsSteps)?;
        let pipeline = self.pipeline();
        let mut permit = None;
        if !pipeline.is_alone() {
            permit = Some(client.pace().admit(routed.request.arg(1)).ok_or(Obstacle::SlowStart)?);
        }
        self.direct.enter(client, pipeline, Destination::Own, once(&*routed))?;

        routed.reach = plan.reach;
        let call = SingleCall::new(Arc::clone(script.guarded()), plan.reads_clock);
        let in_flight = Box::new(ScriptInFlight::new(&client.context.services, routed, (script, &plan), call.clone(), permit));
        let conn = call.send(&node, client.proto(), self.sink(), client.window.next_ticket(), map.affinity(), routed);
        self.direct.note_sent(client, &conn);
        self.note_write(routed.place);
        Ok(in_flight)
    }

    /// Whether the call `routed` can go on a shared connection now.
    fn may_share_conn(&self, routed: &Routed) -> bool {
        let context = &self.client.context;
        let cache = &context.services.scripts.cache;
        let shard = routed.place.shard;
        // Behind another client's long script on the shared connection, the call could not get the server's `BUSY`.
        let is_behind_own = self.client.window.has_scripts() && self.client.pace().has_permits();
        routed.request.bytes().len() <= REQUEST_BYTES_MAX
            && overflow::limit() != OutputLimit::Tight
            && context.engine.shards.is_well(shard)
            && (is_behind_own || !cache.running.is_long_at(shard, Instant::now()))
            // The call may go in a MULTI, and only the other routes ask whether its shard allows that.
            && !context.engine.shards.abilities().lacks_essential_right
            && context.blocking.lets_pass(routed)
    }

    /// Sends the client's queue as one write.
    pub(super) fn send_exec(&mut self, exec: &Pending) -> Result<(), Obstacle> {
        let pipeline = self.pipeline();
        let is_pipelined = !pipeline.is_alone();
        let client = &*self.client;
        let queue = self.transaction.queue().ok_or(Obstacle::NeedsSession)?;
        let place = queue.only_place().ok_or(Obstacle::NeedsSteps)?;
        let is_conditional = exec.request.argc() > 1 || self.transaction.is_watching();
        let may_overflow = overflow::writes_alone(queue.singles().map(|one| (one.spec, &one.request)));
        let is_large = may_overflow || is_pipelined && queue.bytes > REQUEST_BYTES_MAX;
        let have_keys_moved = queue.placement != client.context.barrier.placement();
        if is_conditional || is_large || have_keys_moved || client.state.reply_mode.mutes() || !client.context.is_undisturbed() {
            return Err(Obstacle::NeedsSteps);
        }
        self.direct.enter(client, pipeline, Destination::Own, queue.singles())?;
        let needs_credit = is_pipelined && queue.singles().any(|one| command::returns_data(one.spec, &one.request));
        if needs_credit && !client.window.take_credit() {
            return Err(Obstacle::SlowStart);
        }

        let mut in_flight = client.window.in_flight(place);
        if in_flight != InFlight::default() {
            in_flight = client.window.in_flight_exactly(place).unwrap_or(in_flight);
        }
        let mut batcher = None;
        let is_batcher_ready = || {
            batcher = self.direct.write_batcher(client, place);
            batcher.is_some()
        };
        let batcher = match Path::choose(queue.singles(), Duty::Atomic, client.proto(), in_flight, &mut Batcher(is_batcher_ready)) {
            Some(Path::Batched) => batcher,
            // A script can meet locks. In relaxed isolation on static shards, the requests after it would not wait for that.
            Some(Path::Scripted) if client.context.is_strict() || place.slot.is_some() => None,
            _ => return Err(Obstacle::NeedsSteps),
        };
        client.context.counts.add(Counter::WayDirectCall, u64::from(is_pipelined));
        let queue = self.transaction.take_queue(self.client).ok_or(Obstacle::NeedsSession)?;
        self.send_queue(queue, place, batcher);
        self.note_write(place);
        Ok(())
    }

    /// Gives the commands of `queue` to the `batcher`, or else sends them as a run.
    fn send_queue(&mut self, queue: Box<Queue>, place: Place, batcher: Option<Rc<WriteBatcher>>) {
        let ticket = self.client.window.next_ticket();
        let count = queue.plans.len() as u32;
        let is_quick = self.client.context.clients.slow_log.is_quick(queue.singles());
        let Some(batcher) = batcher else {
            let commands = Vec::from_iter(queue.singles().cloned());
            self.add_entry(Shape::Exec(count), place, RequestClass::Write, Sent::Transaction(queue), is_quick);
            return self.direct.send_run(self.client, place, &[ticket], &commands);
        };
        if queue.singles().all(|command| command::is_plain_set(command.spec, &command.request)) {
            batcher.send_sets(self.sink(), ticket, count, |out| {
                for set in queue.singles() {
                    out.extend_from_slice(set.request.behind_name());
                }
            });
        } else {
            batcher.send(self.sink(), ticket, count, |out| {
                for command in queue.singles() {
                    out.extend_from_slice(command.request.bytes());
                }
            });
        }
        self.add_entry(Shape::Exec(count), place, RequestClass::Batched, Sent::Transaction(queue), is_quick);
        self.direct.note_sent(self.client, batcher.conn());
    }

    /// Records a write at `place`, for WAIT and for the client's later reads at replicas.
    fn note_write(&mut self, place: Place) {
        self.client.writes.note(ShardSet::of(place.shard), &self.client.context.upstreams);
        self.client.leave_replicas();
    }
}
