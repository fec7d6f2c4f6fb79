//! Hot path: a proven script in flight, and what weft records when it has run.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use weft_metrics::Counter;
use weft_routing::route::{Place, Routed};
use weft_scripts::Script;
use weft_scripts::plan::CallPlan;
use weft_txn::chain::SingleCall;
use weft_txn::path::Verdict;

use crate::execute::Services;
use crate::scripts::is_by_text;
use crate::scripts::running::Guard;
use crate::session::pace::Permit;
use crate::window::ScriptReader;

pub(super) struct ScriptInFlight {
    services: Rc<Services>,
    call: SingleCall,
    script: Arc<Script>,
    is_by_text: bool,
    has_undeclared_keys: bool,
    pub(super) place: Place,
    sent: Instant,
    /// Only a script in a pipeline needs one.
    permit: Option<Permit>,
    _running: Guard,
}

impl ScriptInFlight {
    pub(super) fn new(
        services: &Rc<Services>,
        routed: &Routed,
        (script, plan): (Arc<Script>, &CallPlan),
        call: SingleCall,
        permit: Option<Permit>,
    ) -> Self {
        let cache = &services.scripts.cache;
        let is_by_text = is_by_text(routed.spec);
        if is_by_text {
            cache.table.note_resent(script.digest());
        }
        Self {
            services: Rc::clone(services),
            call,
            script,
            is_by_text,
            has_undeclared_keys: plan.builds_names,
            place: routed.place,
            sent: Instant::now(),
            permit,
            _running: cache.running.begin(routed.place.shard, true, None),
        }
    }
}

impl ScriptReader for ScriptInFlight {
    fn read(&self, frame: &[u8]) -> Verdict {
        let cache = &self.services.scripts.cache;
        let now = Instant::now();
        cache.running.note_progress(self.place.shard, now);
        let verdict = self.call.read(frame);
        if matches!(verdict, Verdict::Locked | Verdict::Redirected) {
            return verdict;
        }
        let elapsed = now - self.sent;
        cache.usages.note_named(self.script.digest(), 1, 1, elapsed);
        // An error may be a refusal, which does not show that the shard has the script.
        if self.is_by_text && matches!(verdict, Verdict::Done(_)) {
            cache.table.confirm(self.script.digest(), self.sent);
        }
        if let Some(permit) = &self.permit {
            permit.note(frame.len(), elapsed, self.services.config.upstream.reply_timeout);
        }
        self.services.counts.count(Counter::WayDirectCall);
        self.services.counts.add(Counter::WayProvenCall, u64::from(self.has_undeclared_keys));
        verdict
    }
}
