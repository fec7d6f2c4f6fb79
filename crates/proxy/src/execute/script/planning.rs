//! Gives [`weft_scripts::plan`] what it needs to know of this worker and of a client.

use std::sync::Arc;

use weft_redis::acl::User;
use weft_redis::command::Handling;
use weft_routing::plan::Plan;
use weft_routing::route::Routed;
use weft_routing::slot_map::SlotMap;
use weft_scripts::Script;
use weft_scripts::plan::{self, Call, CallPlan, Circumstances, Occasion};

use crate::execute::Services;

/// Plans the calls of one client.
pub(crate) struct CallPlanner<'a> {
    services: &'a Services,
    pub(crate) circumstances: Circumstances<'a>,
}

impl<'a> CallPlanner<'a> {
    /// For the calls of `user` on this `occasion`. It has no user if its client may do everything.
    pub(crate) fn new(services: &'a Services, map: &'a SlotMap, user: Option<&'a User>, occasion: Occasion) -> Self {
        let deployment = services.scripts.cache.deployment();
        let undeclared_keys_max = services.undeclared_keys_max();
        // An endpoint mixes the messages of several servers, so a script's notices would enclose those of others.
        let is_heard = services.may_notify() && !services.engine.shards.abilities().keep_to_one_slot();
        Self { services, circumstances: Circumstances { map, deployment, user, undeclared_keys_max, is_heard, occasion } }
    }

    pub(crate) fn plan(&self, script: Option<&Script>, call: &Call<'_>) -> CallPlan {
        plan::plan(script, call, &self.circumstances)
    }

    /// The plan of `call`, as far as this process has its text, and its script.
    pub(crate) fn look_up(&self, call: &Call<'_>) -> (Option<Arc<Script>>, CallPlan) {
        let script = self.services.scripts.cache.script(call.spec, call.request);
        let plan = self.plan(script.as_deref(), call);
        (script, plan)
    }

    /// `call` with the keys that weft computes among its KEYS, if it can run in place that way.
    pub(crate) fn declare(&self, call: &Routed) -> Option<Routed> {
        let (script, plan) = self.look_up(&call.into());
        self.declare_by(&*script?, &plan, call).map(|(declared, _)| declared)
    }

    /// The same for a `call` of `script` that has this `plan`. Also returns the new plan.
    pub(crate) fn declare_by(&self, script: &Script, plan: &CallPlan, call: &Routed) -> Option<(Routed, CallPlan)> {
        let (declared, plan) = plan.with_computed_keys(script, call, &self.circumstances)?;
        // The call may not take the branch with these keys, and can then do without their shard.
        let may_wait = call.keys.is_empty() && !self.services.engine.shards.is_well(declared.place.shard);
        (!may_wait).then_some((declared, plan))
    }
}

/// The call in the `plan` of a request, if that is a script or a function.
pub(crate) fn call_of(plan: &Plan) -> Option<Call<'_>> {
    let call = match plan {
        Plan::OneShard(routed) => Call::from(routed),
        Plan::Copies(placed) => Call::from(placed),
        _ => return None,
    };
    (call.spec.handling == Handling::Script).then_some(call)
}
