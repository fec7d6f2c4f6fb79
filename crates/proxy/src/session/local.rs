//! The local route: answers a command about the client or the proxy at once, and applies its effects to the session.

use std::rc::Rc;

use weft_redis::resp::ServerError;
use weft_routing::order::route::Obstacle;
use weft_routing::plan::Pending;
use weft_txn::ContentionHint;

use super::client::Client;
use super::transaction::Transaction;
use crate::clients::users::Permit;
use crate::commands::info::unix_time;
use crate::commands::local::{self, Call, LocalContext, LocalOutcome};
use crate::pubsub;

/// Answers `pending`, unless that needs a shard.
pub(super) fn try_answer(client: &mut Client, transaction: &mut Transaction, pending: &Pending) -> Result<(), Obstacle> {
    // While a script runs for long, PING has to get the server's BUSY.
    let may_be_busy = pending.spec.name == "ping" && client.context.services.scripts.cache.running.is_long();
    if may_be_busy || ends_subscriptions(client, pending) {
        return Err(Obstacle::NeedsSession);
    }
    match answer(client, transaction, pending, None) {
        LocalOutcome::Replied | LocalOutcome::Close | LocalOutcome::Reset => Ok(()),
        LocalOutcome::Info(_)
        | LocalOutcome::Config
        | LocalOutcome::Tracking(_)
        | LocalOutcome::Monitor
        | LocalOutcome::Inquiry(_)
        | LocalOutcome::Revocation
        | LocalOutcome::NotLocal => Err(Obstacle::NeedsSession),
    }
}

pub(super) fn ends_subscriptions(client: &Client, pending: &Pending) -> bool {
    client.state.profile.subscriptions.any() && pubsub::ends_all(pending.spec)
}

/// Passes `pending` to its handler. If that has not answered it, the outcome says what remains to be done.
pub(super) fn answer(client: &mut Client, transaction: &mut Transaction, pending: &Pending, permit: Option<Permit>) -> LocalOutcome {
    let context = Rc::clone(&client.context);
    // A listing shows its own client in its present state, including the command that it is running.
    client.state.profile.buffered_input = pending.request.bytes().len();
    if let Some(terms) = &mut client.state.profile.tracking {
        terms.is_broken = client.tracked.is_broken();
    }
    client.state.publish();
    let shards = context.commands.info.shards();
    let local = LocalContext {
        now: context.engine.now(),
        unix_time: unix_time(),
        settings: &context.commands.settings,
        redis_version: &shards.redis_version,
        clients: &context.clients.registry,
        waiting: context.blocking.waiting(),
        users: &context.clients.users,
        permit,
        slow_log: &context.clients.slow_log,
    };
    let reply_mode = client.state.reply_mode;
    let mut out = Vec::new();
    let call = Call { request: &pending.request, client: &mut client.state, context: &local, out: &mut out };
    let outcome = local::answer(pending.spec.name, call);
    client.state.profile.buffered_input = 0;
    // CLIENT REPLY and RESET decide about their own replies.
    if client.state.reply_mode != reply_mode {
        client.follow_reply_mode();
    }
    if ServerError::WrongPass.matches(&out)
        && let Some(times) = context.warnings.wrong_password.due(context.engine.now())
    {
        tracing::warn!(address = %client.state.peer().addr, times, "a client gave a wrong user or password");
    }
    match outcome {
        LocalOutcome::Close => {
            client.is_closing = true;
            client.subscriptions.clear();
        }
        LocalOutcome::Reset => {
            transaction.discard(client);
            transaction.contention_hint = ContentionHint::default();
            client.subscriptions.clear();
            client.monitoring = None;
            client.tracked.end();
        }
        LocalOutcome::Replied
        | LocalOutcome::Info(_)
        | LocalOutcome::Config
        | LocalOutcome::Tracking(_)
        | LocalOutcome::Monitor
        | LocalOutcome::Inquiry(_)
        | LocalOutcome::Revocation
        | LocalOutcome::NotLocal => {}
    }
    client.state.publish();
    client.subscriptions.set_proto(client.proto());
    if !out.is_empty() {
        client.window.reply(|buffer| buffer.extend_from_slice(&out));
    }
    outcome
}
