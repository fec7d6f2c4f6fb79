//! Gives the commands of a MULTI that look at all keys, such as KEYS and DBSIZE, the state at their place among its writes.
//!
//! No shard can run them inside the transaction. So those before its first write run before it, and those after its last write run after it.
//! A transaction with one between two writes is refused.

use std::ops::Range;

use bytes::Bytes;
use weft_redis::command::{Flags, Handling, Scope};
use weft_redis::resp::error_reply;
use weft_routing::plan::{Pending, Plan, Planner};
use weft_txn::{ExecError, Executed};

use crate::commands::local::info::Sections;
use crate::execute::Work;
use crate::session::client::Client;

/// Fails with weft's error if a command among `plans` cannot see the state at its place.
pub(super) fn check(plans: &[Plan]) -> Result<(), String> {
    if let Some(listing) = plans[writes(plans)].iter().find_map(listing) {
        return Err(error_reply::listing_between_writes(listing.spec.name));
    }
    // It runs after the scripts, which would still find their texts.
    let after_flush = plans.iter().skip_while(|plan| !is_named(plan, &["script|flush"]));
    if after_flush.filter_map(Plan::request).any(|(spec, _)| spec.handling == Handling::Script) {
        return Err(error_reply::everywhere_in_multi("script|flush"));
    }
    Ok(())
}

/// Runs the listings that come before the writes among `plans`, and replaces each by its reply.
pub(super) async fn run_early(client: &Client, plans: &mut [Plan]) -> Result<(), ExecError> {
    let first_write = writes(plans).start;
    // SCRIPT EXISTS must not see the text of a later EVAL, and must see an earlier SCRIPT LOAD.
    let first_script = plans.iter().position(changes_scripts).unwrap_or(0);
    let mut db = client.db();
    for (index, plan) in plans.iter_mut().enumerate() {
        if let Some((_, select)) = plan.request().filter(|(spec, _)| spec.name == "select") {
            db = client.selected_by(select).unwrap_or(db);
        }
        let early = match &*plan {
            Plan::AllShards(pending) if pending.spec.name == "script|exists" => (index < first_script).then_some(pending),
            plan => listing(plan).filter(|_| index < first_write),
        };
        if let Some(pending) = early {
            let reply = reply_to(client, pending, db).await?;
            *plan = Plan::Reply(reply);
        }
    }
    Ok(())
}

async fn reply_to(client: &Client, pending: &Pending, db: u32) -> Result<Bytes, ExecError> {
    let commands = &client.context.commands;
    match pending.spec.handling {
        Handling::Local => Ok(commands.info.run(Sections::named(pending.request.args_from(1)), &client.state).await),
        Handling::Learnt(_) => match commands.learnt.run(pending, db, client.proto()).await {
            Some(reply) => reply,
            None => search_at_keys(client, pending, db).await,
        },
        _ => commands.all_shards.look(pending, db, client.proto()).await,
    }
}

/// Runs a search that one node of a cluster answers.
async fn search_at_keys(client: &Client, pending: &Pending, db: u32) -> Result<Bytes, ExecError> {
    let map = client.context.upstreams.map();
    let plan = Planner { db, ..client.planner(&map) }.by_keys(pending.clone()).map_err(|refusal| ExecError::Rejected(refusal.text))?;
    match client.executor().run(Work { way: plan.way(), plans: &[&plan], is_scheduled: false }).await? {
        Executed::Replies(mut replies) => replies.pop().ok_or(ExecError::Unreachable),
        Executed::WatchBroken => Err(ExecError::Unreachable),
    }
}

/// The `plans` from the first write to the last. A HELLO before a write counts too, because it changes the replies after it.
fn writes(plans: &[Plan]) -> Range<usize> {
    let Some(last) = plans.iter().rposition(Plan::writes) else { return 0..0 };
    let first = plans.iter().position(|plan| plan.writes() || matches!(plan, Plan::Hello(_)));
    first.unwrap_or(last)..last
}

/// The command of `plan`, if its reply depends on keys that it does not name.
fn listing(plan: &Plan) -> Option<&Pending> {
    let (Plan::AllShards(pending) | Plan::Proxy(pending)) = plan else { return None };
    let Pending { spec, request } = pending;
    let lists = match spec.handling {
        Handling::Keyspace(_) | Handling::Learnt(Scope::Index) => true,
        Handling::Learnt(_) => spec.flags.contains(Flags::READONLY),
        _ => spec.name == "info" && Sections::named(request.args_from(1)).contains(Sections::KEYSPACE),
    };
    lists.then_some(pending)
}

/// Whether `plan` changes which scripts are known, or the protocol version.
fn changes_scripts(plan: &Plan) -> bool {
    matches!(plan, Plan::Hello(_)) || is_named(plan, &["eval", "eval_ro", "script|load", "script|flush"])
}

fn is_named(plan: &Plan, names: &[&str]) -> bool {
    plan.request().is_some_and(|(spec, _)| names.contains(&spec.name))
}
