//! Hot path: decides whether a request runs, and answers those that do not: unknown commands, wrong arguments, lacking rights.

use std::time::Instant;

use tracing::level_filters::LevelFilter;
use weft_metrics::Limit;
use weft_redis::command::{self, CommandSpec, Handling, LookupError};
use weft_redis::resp::{Proto, ProtocolError, Request, error_reply};
use weft_routing::plan::Pending;

use super::sample;
use crate::commands::{info, learnt, local};
use crate::session::client::Client;
use crate::session::transaction::Transaction;
use crate::{errors, pubsub};

/// Looks up the command of `request`. A request that cannot run is answered here. If the table lacks the command, the session first
/// asks the shards about it, with nothing else in flight. The same holds for commands that an ACL command is about.
pub(super) fn admit(client: &mut Client, transaction: &mut Transaction, request: &Request) -> Option<&'static CommandSpec> {
    match command::lookup(request) {
        Err(error) if client.state.authenticated && command::question(request, error).is_some() => Some(&command::UNKNOWN),
        Ok(spec) if matches!(spec.handling, Handling::Local) && learnt::needs_catalogue(&client.state, spec, request) => {
            Some(&command::UNKNOWN)
        }
        found => admit_as(client, transaction, found, request),
    }
}

/// Does the same with the result `found` of a lookup.
#[inline(always)]
fn admit_as(
    client: &mut Client,
    transaction: &mut Transaction,
    found: Result<&'static CommandSpec, LookupError>,
    request: &Request,
) -> Option<&'static CommandSpec> {
    match found {
        Ok(spec) if client.state.is_unrestricted || !is_refused(client, transaction, spec, request) => {
            if is_listening(client) && !pubsub::is_for_listeners(spec) {
                transaction.refuse(client, spec, &error_reply::listening(spec.name));
                return None;
            }
            client.state.begin(spec.name, client.context.engine.now());
            if client.context.counts.count_command() {
                sample::count(spec, request, &client.context.engine);
            }
            if info::is_counted(spec) {
                client.context.counts.count_call(spec.name);
            }
            if client.context.monitor.is_any() {
                show(client, transaction, spec, request);
            }
            if LevelFilter::current() == LevelFilter::TRACE {
                trace(client, spec, request);
            }
            return Some(spec);
        }
        Ok(_) => {}
        Err(_) if !client.state.authenticated => client.refuse_outright(|reply| reply.error(error_reply::NOAUTH)),
        Err(LookupError::WrongArity(spec)) => transaction.refuse(client, spec, &error_reply::wrong_arity(spec.name)),
        Err(error) => {
            transaction.flag_aborted();
            client.refuse_outright(|reply| errors::lookup(reply, &error, request));
        }
    }
    None
}

/// Asks the shards about the command of `request`, and admits it then. If no shard knows the command, the client gets the error here.
pub(in crate::session) async fn learn(client: &mut Client, transaction: &mut Transaction, request: Request) -> Option<Pending> {
    client.context.commands.learnt.learn(&request, &client.state).await;
    let spec = admit_as(client, transaction, command::lookup(&request), &request)?;
    Some(Pending { spec, request })
}

/// Whether the client may not send `request`. Then it has got the error.
#[cold]
fn is_refused(client: &mut Client, transaction: &mut Transaction, spec: &'static CommandSpec, request: &Request) -> bool {
    if local::needs_auth(&client.state, spec) {
        transaction.refuse(client, spec, error_reply::NOAUTH);
        return true;
    }
    let db = transaction.next_db(client);
    if let Some(text) = client.denied(spec, request, db) {
        transaction.refuse(client, spec, &text);
        return true;
    }
    if !transaction.is_open()
        && let Some(text) = client.denied_patterns(spec, request, db)
    {
        client.refuse_outright(|reply| reply.error(text));
        return true;
    }
    false
}

/// Shows an admitted command to the clients that monitor.
#[cold]
fn show(client: &Client, transaction: &mut Transaction, spec: &CommandSpec, request: &Request) {
    let db = match spec.name {
        "select" => client.selected_by(request).unwrap_or(transaction.next_db(client)),
        "reset" => 0,
        _ => transaction.next_db(client),
    };
    client.context.monitor.show_command(spec, request, db, &client.state, transaction.queue_mut());
}

#[cold]
fn trace(client: &Client, spec: &CommandSpec, request: &Request) {
    tracing::trace!(client = client.state.id(), command = spec.name, bytes = request.bytes().len(), "a command has come");
}

/// Whether the client has subscriptions in RESP2, which leaves it few commands.
fn is_listening(client: &Client) -> bool {
    client.proto() == Proto::Resp2 && client.state.profile.subscriptions.any()
}

/// Answers input that is no request. The session then closes the connection.
pub(super) fn protocol_error(client: &mut Client, error: &ProtocolError) {
    if *error == ProtocolError::Tls
        && let Some(times) = client.context.warnings.unexpected_tls.due(Instant::now())
    {
        tracing::warn!(client = %client.state.peer().addr, times, "a client speaks TLS on a port without it");
    }
    if let Some(limit) = limit_behind(error) {
        client.log_limit(limit);
    }
    client.reply(|reply| errors::protocol(reply, error));
    client.is_closing = true;
}

/// The limit that a request with this `error` has exceeded. `None` if the request is only malformed.
fn limit_behind(error: &ProtocolError) -> Option<Limit> {
    match error {
        ProtocolError::BulkLength => Some(Limit::BulkBytes),
        ProtocolError::InlineLine | ProtocolError::MultibulkLine | ProtocolError::BulkLine => Some(Limit::InlineBytes),
        ProtocolError::UnauthenticatedBulkLength | ProtocolError::UnauthenticatedMultibulkLength => Some(Limit::Unauthenticated),
        ProtocolError::MultibulkLength | ProtocolError::RequestTooLong => Some(Limit::Protocol),
        ProtocolError::ExpectedBulk(_)
        | ProtocolError::Crlf
        | ProtocolError::UnbalancedQuotes
        | ProtocolError::InlineZero
        | ProtocolError::Tls
        | ProtocolError::CrossProtocol => None,
    }
}
