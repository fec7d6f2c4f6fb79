//! A test for each row of the table, and for what else a plan says.

#![expect(clippy::unwrap_used, reason = "tests")]

use weft_redis::acl::User;
use weft_redis::command;
use weft_routing::slot_map::{Mode, Shard, SlotMap};

use super::*;
use crate::sandbox::source::Source;

const PROVEN: &str = "return redis.call('INCR', KEYS[1])";
const PUBLISHING: &str = "redis.call('PUBLISH', 'news', redis.call('INCR', KEYS[1]))";
const COMPUTING: &str = "return redis.call('INCR', ARGV[1])";
const BRANCHING: &str = "if ARGV[2] then return redis.call('INCR', ARGV[1]) end";
const ROAMING: &str = "return redis.call('INCR', redis.call('GET', KEYS[1]))";

/// A call, which the tests vary.
struct Case {
    script: Option<Script>,
    request: Request,
    deployment: Deployment,
    user: Option<User>,
    occasion: Occasion,
    is_spread: bool,
    is_heard: bool,
}

impl Case {
    /// An EVALSHA of `text`. `words` begin with the number of keys.
    fn new(text: &str, words: &str) -> Self {
        Self {
            script: Some(Script::new(Source::script(text.to_owned().into()))),
            request: request(&format!("EVALSHA digest {words}")),
            deployment: Deployment::Shards,
            user: None,
            occasion: Occasion::Alone,
            is_spread: false,
            is_heard: false,
        }
    }

    fn on(self, occasion: Occasion) -> Self {
        Self { occasion, ..self }
    }

    fn at(self, deployment: Deployment) -> Self {
        Self { deployment, ..self }
    }

    fn by(self, rules: &str) -> Self {
        let mut user = User::new("user".into());
        rules.split(' ').for_each(|rule| user.apply(rule.as_bytes()).unwrap());
        Self { user: Some(user), ..self }
    }

    fn after_roaming(self) -> Self {
        self.script.as_ref().unwrap().note_run(true);
        self
    }

    fn with<T>(&self, read: impl FnOnce(&Call<'_>, &Circumstances<'_>) -> T) -> T {
        let shard = Shard { name: "a".into(), address: "127.0.0.1:1".parse().unwrap(), replicas: Vec::new() };
        let map = SlotMap::new(Mode::Static, vec![(shard, vec![0..=16383])]);
        let Self { request, deployment, user, occasion, is_spread, .. } = self;
        let keys = keys_of(request).unwrap_or_default();
        let call = Call { spec: command::lookup(request).unwrap(), request, db: 0, keys, hidden: 0, is_spread: *is_spread };
        read(
            &call,
            &Circumstances {
                map: &map,
                deployment: *deployment,
                user: user.as_ref(),
                undeclared_keys_max: 100,
                is_heard: self.is_heard,
                occasion: *occasion,
            },
        )
    }

    fn plan(&self) -> CallPlan {
        self.with(|call, circumstances| plan(self.script.as_ref(), call, circumstances))
    }

    fn way(&self) -> CallWay {
        self.plan().way
    }

    fn ungrouped(&self) -> Option<Ungrouped> {
        self.with(|call, circumstances| CopiesPlan::new(self.script.as_ref().unwrap(), call, circumstances).ungrouped)
    }
}

fn request(line: &str) -> Request {
    Request::new(&Vec::from_iter(line.split(' ')))
}

#[test]
fn a_call_with_keys_at_several_participants_runs_on_copies() {
    assert_eq!(Case { is_spread: true, ..Case::new(PROVEN, "2 a b") }.way(), CallWay::OnCopies);
    assert_eq!(Case { is_spread: true, script: None, ..Case::new(PROVEN, "2 a b") }.way(), CallWay::OnCopies);
}

#[test]
fn a_call_without_a_text_or_with_a_wrong_number_of_keys_is_left_to_the_server() {
    let plan = Case { script: None, ..Case::new(PROVEN, "1 a") }.plan();
    assert_eq!((plan.way, plan.proof), (CallWay::WithoutText, Err(Unproven::NoText)));
    assert_eq!(Case::new(PROVEN, "2 a").way(), CallWay::WithoutText);
}

#[test]
fn a_proven_call_needs_only_a_guard() {
    for (case, reach) in [
        (Case::new(PROVEN, "1 a"), Reach::Keys),
        (Case::new(COMPUTING, "1 {a}1 {a}2"), Reach::Groups),
        (Case::new(PROVEN, "1 a").by("~a +@all"), Reach::Keys),
        (Case::new(PROVEN, "1 a").on(Occasion::Transaction { needs_records: true }), Reach::Keys),
        (Case::new(PROVEN, "1 a").after_roaming(), Reach::Keys),
    ] {
        let plan = case.plan();
        assert_eq!((plan.way, plan.reach), (CallWay::Guarded, reach));
        assert!(plan.is_plain_write() && plan.is_confined && !plan.may_stray());
    }
    assert!(!Case::new("#!lua flags=no-writes\nreturn redis.call('GET', KEYS[1])", "1 a").plan().is_plain_write());
}

#[test]
fn at_one_server_a_call_needs_only_a_guard_unless_it_may_see_the_keys_of_weft_or_of_other_pools() {
    let plan = Case::new(ROAMING, "1 a").at(Deployment::OneServer).plan();
    assert_eq!((plan.way, plan.reach), (CallWay::Guarded, Reach::All));
    assert!(!plan.is_plain_write() && !plan.is_confined);
    let flush = "return redis.call('FLUSHDB')";
    assert_eq!(Case::new(flush, "0").at(Deployment::OneServer).way(), CallWay::Guarded);
    for case in [
        Case::new(flush, "0").at(Deployment::SharedServer),
        Case::new("return redis.call('KEYS', '*')", "0").at(Deployment::OneServer),
        Case::new(PROVEN, "1 __weft:record").at(Deployment::OneServer),
        Case::new(ROAMING, "1 a").at(Deployment::OneServer).by("~* &* +@all -debug"),
    ] {
        assert_eq!(case.after_roaming().on(Occasion::Transaction { needs_records: false }).way(), CallWay::Sandboxed);
    }
}

#[test]
fn a_call_that_may_stray_runs_on_copies_in_a_transaction_unless_it_can_start_again() {
    let transaction = Occasion::Transaction { needs_records: false };
    assert_eq!(Case::new(ROAMING, "1 a").on(transaction).way(), CallWay::OnCopies);
    assert_eq!(Case::new("redis.call('PUBLISH', 'news', 1)", "0").on(transaction).way(), CallWay::OnCopies);
    assert_eq!(Case::new(ROAMING, "1 {a}").on(Occasion::WholeTransaction).way(), CallWay::Sandboxed);
}

#[test]
fn a_transaction_with_records_has_no_sandbox_in_them() {
    for (needs_records, way) in [(true, CallWay::OnCopies), (false, CallWay::Sandboxed)] {
        assert_eq!(Case::new(PUBLISHING, "1 a").on(Occasion::Transaction { needs_records }).way(), way);
    }
}

#[test]
fn a_call_begins_on_copies_after_one_that_has_needed_them() {
    for (case, way) in [
        (Case::new(ROAMING, "1 a"), CallWay::OnCopies),
        (Case::new(ROAMING, "1 {a}"), CallWay::Sandboxed),
        (Case::new(ROAMING, "1 a").on(Occasion::Retry), CallWay::Sandboxed),
        (Case::new(COMPUTING, "0 a"), CallWay::OnCopies),
        (Case::new(BRANCHING, "0 a yes"), CallWay::Sandboxed),
        (Case::new(BRANCHING, "0 a yes").on(Occasion::Pipeline), CallWay::OnCopies),
    ] {
        assert_eq!(case.way(), CallWay::Sandboxed);
        let case = case.after_roaming();
        assert_eq!(case.way(), way);
        case.script.as_ref().unwrap().note_run(false);
        assert_eq!(case.way(), CallWay::Sandboxed);
    }
}

#[test]
fn any_other_call_runs_in_the_sandbox_with_an_undo_log_unless_it_has_a_proof() {
    for (case, may_stray, leaves_notes) in [
        (Case::new(ROAMING, "1 a"), true, false),
        (Case { request: request("FCALL name 1 a"), ..Case::new(PROVEN, "1 a") }, true, false),
        (Case::new(PUBLISHING, "1 a"), false, true),
        (Case::new(PROVEN, "1 a").by("~* +@all -incr"), false, true),
    ] {
        let plan = case.plan();
        assert_eq!((plan.way, plan.may_stray(), plan.leaves_notes()), (CallWay::Sandboxed, may_stray, leaves_notes));
    }
}

#[test]
fn the_word_publish_counts_only_where_the_analysis_cannot_tell() {
    for (text, words, publishes) in [
        ("-- establish and publish\nreturn redis.call('SET', KEYS[1], 'published')", "1 a publish", false),
        ("-- publish\nreturn redis.call('GET', redis.call('GET', KEYS[1]))", "1 a", false),
        ("return redis.call(ARGV[1], KEYS[1], 'publish')", "1 a SET", false),
        ("return redis.call(ARGV[1], 'news', 1)", "1 a Publish", true),
        ("-- establish\nreturn pcall(redis.call, 'GET', KEYS[1])", "1 a", false),
        ("return pcall(redis.call, 'PUBLISH', 'news', 1)", "1 a", true),
        ("return pcall(redis.call, unpack(ARGV))", "1 a spublish news 1", true),
    ] {
        assert_eq!(Case::new(text, words).plan().publishes, publishes, "{text}");
    }
}

#[test]
fn a_call_on_copies_joins_a_group_unless_it_could_notice_the_others() {
    for (case, obstacle) in [
        (Case::new(PROVEN, "2 a b"), None),
        (Case::new(BRANCHING, "0 a yes"), None),
        (Case::new(BRANCHING, "0 a yes").by("~b +@all"), Some(Ungrouped::UnknownKeys)),
        (Case::new(ROAMING, "2 a b"), Some(Ungrouped::UnknownKeys)),
        (Case::new(PROVEN, &format!("33{}", " a".repeat(33))), Some(Ungrouped::Large)),
        (Case::new("redis.call('SUNIONSTORE', KEYS[1], KEYS[2])", "2 a b"), Some(Ungrouped::CostlyCommand)),
        (Case::new("redis.call('SET', KEYS[1], redis.call('TIME')[1])", "2 a b"), Some(Ungrouped::ReadsClock)),
        (Case::new("return redis.call('GET', KEYS[1])", "2 a b"), Some(Ungrouped::OnlyReads)),
    ] {
        assert_eq!(case.ungrouped(), obstacle);
    }
}

#[test]
fn a_call_that_counts_receivers_publishes_only_on_copies() {
    const COUNTING: &str = "return redis.call('PUBLISH', 'news', redis.call('GET', KEYS[1]))";
    const ROAMING_AND_COUNTING: &str = "return redis.call('PUBLISH', 'news', redis.call('GET', redis.call('GET', KEYS[1])))";
    for (case, way) in [
        (Case::new(COUNTING, "1 a"), CallWay::OnCopies),
        (Case::new(COUNTING, "1 a").on(Occasion::Transaction { needs_records: false }), CallWay::OnCopies),
        (Case::new(ROAMING_AND_COUNTING, "1 a"), CallWay::Sandboxed),
        (Case::new(ROAMING_AND_COUNTING, "1 a").by("~a &* +@all"), CallWay::Sandboxed),
    ] {
        let plan = case.plan();
        assert_eq!(plan.way, way);
        assert!(plan.may_stray() && !plan.options.contains(Options::MAY_PUBLISH));
    }
    assert_eq!(Case::new(COUNTING, "1 a").at(Deployment::OneServer).way(), CallWay::Guarded);
}

#[test]
fn a_call_that_subscribers_may_hear_begins_in_place_whatever_earlier_calls_did() {
    for case in [Case::new(ROAMING, "1 a"), Case::new(ROAMING, "1 a").after_roaming()] {
        let plan = Case { is_heard: true, ..case }.plan();
        assert_eq!(plan.way, CallWay::Sandboxed);
        assert!(plan.options.contains(Options::IS_HEARD));
    }
}
