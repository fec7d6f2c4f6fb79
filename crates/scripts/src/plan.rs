//! Hot path: chooses how one call of a script runs. The direct route, the scheduler, the executor, WEFT EXPLAIN and WEFT SCRIPTS all read
//! this plan.
//!
//! `choose_way` is the table in `docs/internals/scripts.md`, row by row. What depends on the moment stays with the routes: the health of
//! shards, blocked clients, sizes and the slow start.
//!
//! A proof holds for one call, one user and one set of affinity rules. So nothing keeps a plan beyond its request, and each further run of
//! a call has a new one.

mod call;
mod computed;
mod on_copies;
mod proof;
#[cfg(test)]
mod tests;
mod ungrouped;

use bytes::Bytes;
use memchr::memmem;
use weft_redis::command::script::{Analysis, KeyName, Unproven};
use weft_redis::resp::Request;
use weft_routing::route::{self, Located, Reach, Routed};
use weft_settings::ways::Optimization;
use weft_txn::protocol::internal_keys;
use weft_txn::protocol::lua_text::{ARGUMENTS, keys_of};

pub use self::call::{Call, Circumstances, Deployment, Occasion};
pub use self::on_copies::CopiesPlan;
pub use self::proof::proven_reach;
pub use self::ungrouped::Ungrouped;
use crate::sandbox::{Options, with_hidden};
use crate::script::{Script, has_database_word};

/// Where and in what a call begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallWay {
    /// The server gets it like any other command.
    WithoutText,
    /// Where its keys are, inside a check of their locks.
    Guarded,
    /// The same inside the sandbox.
    Sandboxed,
    /// On copies of its keys. If one participant has these and the copies are refused, it runs there in the sandbox.
    OnCopies,
}

/// How one call runs, and what it may do.
#[derive(Debug)]
pub struct CallPlan {
    /// Its way.
    pub way: CallWay,
    /// How far it reaches at most, or why it may use other keys than those of its groups.
    pub proof: Result<Reach, Unproven>,
    /// The locks that it has to respect where its keys are.
    pub reach: Reach,
    /// If it may use keys outside its groups, those whose names follow from its arguments.
    pub computed_keys: Vec<KeyName>,
    /// Its script builds the names of keys, or of commands.
    pub builds_names: bool,
    /// Neither its command nor its flags forbid writes.
    pub writes: bool,
    /// It may publish a message. The sandbox refuses a PUBLISH of any other call, which then runs on copies.
    pub publishes: bool,
    /// It may use the reply to a PUBLISH, which only a run on copies gets from all shards and wefts.
    pub counts_receivers: bool,
    /// It may read the server's clock.
    pub reads_clock: bool,
    /// It keeps to its keys and their groups, and leaves its messages to weft. So locks can hide all that it does.
    pub is_confined: bool,
    /// What its sandbox gets where its keys are.
    pub options: Options,
}

/// Plans `call` of `script`, which is `None` if weft lacks the text or needs none.
pub fn plan(script: Option<&Script>, call: &Call<'_>, circumstances: &Circumstances<'_>) -> CallPlan {
    let proof = match script {
        _ if call.is_function() => Err(Unproven::Function),
        None => Err(Unproven::NoText),
        // An earlier run has needed these keys.
        Some(_) if call.hidden > 0 => Err(Unproven::ForeignKey),
        Some(script) => proven_reach(&script.analysis, call.request, circumstances.map.affinity()),
    };
    let mut plan = CallPlan {
        way: CallWay::WithoutText,
        proof,
        reach: Reach::Groups,
        computed_keys: Vec::new(),
        builds_names: true,
        writes: call.may_write(),
        publishes: true,
        counts_receivers: false,
        reads_clock: true,
        is_confined: false,
        options: Options::empty(),
    };
    // A server refuses a call whose keys are declared wrongly.
    let script = script.filter(|_| keys_of(call.request) == Some(call.keys));
    if let Some(script) = script {
        if proof == Err(Unproven::ForeignKey) {
            plan.computed_keys = computed::names(&script.analysis, call, circumstances.undeclared_keys_max);
        }
        plan.builds_names = !script.analysis.uses_only_keys();
        plan.writes &= !script.is_read_only();
        plan.publishes = publishes(script, call.request, proof.is_ok());
        // The sandbox of a restricted user could publish for a call that does not spell the command out.
        let may_publish = plan.publishes || circumstances.user.is_some();
        let counts = may_publish && script.analysis.may_count_receivers(call.request) || proof.is_err() && script.spells_pubsub;
        plan.counts_receivers = counts && !circumstances.is_one_server();
        plan.reads_clock = script.analysis.may_read_clock(call.request);
    }
    plan.way = choose_way(script, call, circumstances, &plan);
    if let Some(script) = script.filter(|_| plan.way != CallWay::Guarded) {
        plan.options = options(script, call, circumstances, &plan);
    }
    let is_one_server = circumstances.is_one_server();
    plan.reach = match proof {
        Ok(reach) if plan.way == CallWay::Guarded && !is_one_server => reach,
        // There, no sandbox keeps a script from other keys.
        Err(_) if plan.writes && is_one_server => match script {
            Some(script) if !leaves_database(script, call.request) => Reach::All,
            _ => Reach::Databases,
        },
        _ => Reach::Groups,
    };
    // Without notes, a single server publishes at once.
    plan.is_confined = proof.is_ok() && (!plan.publishes || plan.leaves_notes() || !is_one_server);
    plan
}

impl CallPlan {
    /// Whether it is no more than a write with keys, so that it can be sent like a SET.
    #[inline]
    pub fn is_plain_write(&self) -> bool {
        self.way == CallWay::Guarded && self.proof.is_ok() && self.writes && !self.publishes
    }

    /// Whether the sandbox may stop it where its keys are, because it needs others. It then keeps an undo log.
    pub fn may_stray(&self) -> bool {
        self.way != CallWay::Guarded && !self.options.contains(Options::IS_PROVEN)
    }

    /// Whether weft has to read the sandbox's notes after a run where its keys are.
    pub fn leaves_notes(&self) -> bool {
        self.options.intersects(Options::MAY_PUBLISH | Options::NOTES_DENIALS)
    }

    /// Whether its script builds the names of keys, and all of these are among its KEYS.
    pub fn declares_computed_keys(&self) -> bool {
        self.proof == Ok(Reach::Keys) && self.builds_names
    }

    /// Returns `call` with the computed keys among its KEYS, and the plan for that. `None` unless one participant has all of these keys, the
    /// caller may declare them, and that gives the call a proof. The script must not be able to see the difference.
    pub fn with_computed_keys(&self, script: &Script, call: &Routed, circumstances: &Circumstances<'_>) -> Option<(Routed, Self)> {
        let count = call.keys.len();
        if self.computed_keys.is_empty() || circumstances.is_one_server() || !script.analysis.ignores_keys_behind(count) {
            return None;
        }
        let more = Vec::from_iter(self.computed_keys.iter().map(|name| Bytes::copy_from_slice(&name.text)));
        let request = with_hidden(&call.request, count, &more);
        let Ok(Located::One(place, keys)) = route::locate(circumstances.map, call.place.db, call.spec, &request) else { return None };
        if circumstances.user.is_some_and(|user| user.check(call.spec, &request, place.db).is_err()) {
            return None;
        }
        let declared = Routed::new(call.spec, request, place, keys);
        let plan = plan(Some(script), &Call::from(&declared), circumstances);
        plan.proof.is_ok().then_some((declared, plan))
    }

    /// Whether its `call` could as well run on copies, in a group of its pipeline. `redis.set_repl` would have no effect there.
    pub fn may_join_group(&self, script: &Script, call: &Routed) -> bool {
        self.is_confined
            && self.reach == Reach::Keys
            && self.writes
            && !self.reads_clock
            && script.analysis.commands().is_some_and(|commands| commands.iter().any(|spec| spec.is_write()))
            && !script.guarded().may_set_replication()
            && Ungrouped::of_request(&call.request, call.keys.len()).is_none()
    }
}

/// The first row that matches decides.
fn choose_way(script: Option<&Script>, call: &Call<'_>, circumstances: &Circumstances<'_>, plan: &CallPlan) -> CallWay {
    let is_in_transaction = matches!(circumstances.occasion, Occasion::Transaction { .. });
    match script {
        _ if call.is_spread => CallWay::OnCopies,
        None => CallWay::WithoutText,
        Some(script) if !needs_sandbox(&script.analysis, call, circumstances, plan) => CallWay::Guarded,
        Some(_) if circumstances.is_one_server() => CallWay::Sandboxed,
        // It cannot start again once the other commands have run. Earlier calls prove nothing about this one.
        Some(_) if is_in_transaction && !is_certain(call, plan) => CallWay::OnCopies,
        // A sandbox in a record would hide from prepare and commit which rights its script needs.
        Some(_) if circumstances.occasion == (Occasion::Transaction { needs_records: true }) => CallWay::OnCopies,
        // Without a proof it may never publish, so it leaves for copies only when it does.
        Some(_) if plan.counts_receivers && plan.proof.is_ok() => CallWay::OnCopies,
        // A few writes have other keyspace notifications on copies, and earlier calls must not decide that.
        Some(_) if circumstances.is_heard => CallWay::Sandboxed,
        Some(script) if script.has_just_roamed() && is_likely_to_roam(call, circumstances, plan) => CallWay::OnCopies,
        Some(_) => CallWay::Sandboxed,
    }
}

fn needs_sandbox(analysis: &Analysis, call: &Call<'_>, circumstances: &Circumstances<'_>, plan: &CallPlan) -> bool {
    // The script that weft makes of a function uses names that only the sandbox defines.
    if call.is_function() || call.hidden > 0 {
        return true;
    }
    if let Some(user) = circumstances.user {
        let has_rights = !analysis.may_call() || Optimization::Proofs.is_allowed() && user.may_run_script(analysis, call.request, call.db);
        if !has_rights {
            return true;
        }
    }
    if !circumstances.is_one_server() {
        // The sandbox notices the cursor of another server. In a record that would take copies, and so a whole value for each page.
        let is_staged = circumstances.occasion == Occasion::Transaction { needs_records: true };
        let checks_cursors = !is_staged && analysis.may_scan_elements(call.request);
        // It also collects the messages, so that weft can publish them where the subscribers are.
        return plan.proof.is_err() || plan.publishes || checks_cursors;
    }
    // A single server has all keys. Only weft's own and those of other pools are out of bounds.
    analysis.may_look_around(Some(call.request))
        || memmem::find(call.request.bytes(), internal_keys::PREFIX).is_some()
        || circumstances.deployment == Deployment::SharedServer && analysis.may_cover_all_keys(call.request)
        // A restricted user who could write weft's records could have any command committed.
        || circumstances.user.is_some() && plan.proof.is_err() && may_name_internal_key(analysis, call)
}

/// Whether the sandbox will refuse the call nothing. Without keys it has no place for notes, and refuses to publish.
fn is_certain(call: &Call<'_>, plan: &CallPlan) -> bool {
    plan.proof.is_ok() && call.keys > 0 && !plan.counts_receivers
}

/// Whether `call` should begin on copies, after a call that has needed them.
fn is_likely_to_roam(call: &Call<'_>, circumstances: &Circumstances<'_>, plan: &CallPlan) -> bool {
    let first_computed = plan.computed_keys.first();
    match circumstances.occasion {
        // Keys with a group may give it all that it needs, whatever other calls did.
        Occasion::Alone | Occasion::Pipeline if call.keys > 0 => !has_group(call, circumstances),
        // A run in place is the cheapest way to find a first key.
        Occasion::Alone => first_computed.is_some_and(|key| key.is_certain),
        // With computed keys it can join a group.
        Occasion::Pipeline => first_computed.is_some(),
        Occasion::Retry | Occasion::WholeTransaction | Occasion::Transaction { .. } => false,
    }
}

fn has_group(call: &Call<'_>, circumstances: &Circumstances<'_>) -> bool {
    call.key_names().any(|key| circumstances.map.affinity().group(key).is_some())
}

fn options(script: &Script, call: &Call<'_>, circumstances: &Circumstances<'_>, plan: &CallPlan) -> Options {
    let is_checked = circumstances.user.is_some();
    let follows_history = matches!(circumstances.occasion, Occasion::Alone | Occasion::Pipeline);
    let mut options = Options::MAY_WRITE;
    // The notes of a restricted user's call are read in any case.
    options.set(Options::MAY_PUBLISH, call.keys > 0 && (plan.publishes || is_checked) && !plan.counts_receivers);
    options.set(Options::NOTES_DENIALS, is_checked);
    options.set(Options::MAY_START_AGAIN, follows_history || circumstances.occasion == Occasion::Retry);
    options.set(Options::EXPECTS_COPIES, follows_history && script.has_roamed());
    options.set(Options::IS_PROVEN, is_certain(call, plan));
    options.set(Options::IS_HEARD, circumstances.is_heard);
    options
}

/// With a proof, the analysis knows each command of the call. Without one it may allow any command, and then the word must occur too.
fn publishes(script: &Script, call: &Request, is_proven: bool) -> bool {
    let is_name = |word: &[u8]| word.eq_ignore_ascii_case(b"publish") || word.eq_ignore_ascii_case(b"spublish");
    script.analysis.may_publish(Some(call)) && (is_proven || script.spells_publish || call.args_from(ARGUMENTS).any(is_name))
}

/// As with PUBLISH, the word must occur if the analysis allows any command.
fn leaves_database(script: &Script, call: &Request) -> bool {
    (script.spells_database_word || has_database_word(call)) && script.analysis.may_leave_database(call)
}

/// Whether `call` may build the name of one of weft's internal keys.
fn may_name_internal_key(analysis: &Analysis, call: &Call<'_>) -> bool {
    let Ok(names) = computed::all_names(analysis, call) else { return true };
    let prefix = internal_keys::PREFIX;
    names.iter().any(|name| name.text.starts_with(prefix) || name.is_prefix && prefix.starts_with(&name.text))
}
