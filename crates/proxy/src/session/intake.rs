//! Hot path: decides whether a request runs, and answers those that do not: unknown commands, wrong arguments, lacking rights.

pub(super) mod departed;
mod sample;

use std::task::{Context, Poll, ready};
use std::time::Instant;

use tracing::level_filters::LevelFilter;
use weft_metrics::Limit;
use weft_redis::command::{self, CommandSpec, Handling, LookupError};
use weft_redis::resp::{Proto, ProtocolError, ReplyWriter, Request, error_reply};
use weft_routing::plan::Pending;

use super::Session;
use super::state::Mode;
use crate::commands::{info, learnt, local};
use crate::queue::acts_at_once;
use crate::{errors, pubsub};

impl Session {
    /// Looks up the command of `request`. A request that cannot run is answered here. If the table lacks the command, the session first
    /// asks the shards about it, with nothing else in flight. The same holds for commands that an ACL command is about.
    pub(super) fn admit(&mut self, request: &Request) -> Option<&'static CommandSpec> {
        match command::lookup(request) {
            Err(error) if self.client.authenticated && command::question(request, error).is_some() => Some(&command::UNKNOWN),
            Ok(spec) if matches!(spec.handling, Handling::Local) && learnt::needs_catalogue(&self.client, spec, request) => {
                Some(&command::UNKNOWN)
            }
            found => self.admit_as(found, request),
        }
    }

    /// Does the same with the result `found` of a lookup.
    #[inline(always)]
    pub(super) fn admit_as(&mut self, found: Result<&'static CommandSpec, LookupError>, request: &Request) -> Option<&'static CommandSpec> {
        match found {
            Ok(spec) if self.client.is_unrestricted || !self.is_refused(spec, request) => {
                if self.is_listening() && !pubsub::is_for_listeners(spec) {
                    self.refuse_in_transaction(spec, &error_reply::listening(spec.name));
                    return None;
                }
                self.client.begin(spec.name, self.context.engine.now());
                if self.context.counts.count_command() {
                    sample::count(spec, request, &self.context.engine);
                }
                if info::is_counted(spec) {
                    self.context.counts.count_call(spec.name);
                }
                if self.context.monitor.is_any() {
                    self.show(spec, request);
                }
                if LevelFilter::current() == LevelFilter::TRACE {
                    self.trace(spec, request);
                }
                return Some(spec);
            }
            Ok(_) => {}
            Err(_) if !self.client.authenticated => self.refuse_outright(|reply| reply.error(error_reply::NOAUTH)),
            Err(LookupError::WrongArity(spec)) => self.refuse_in_transaction(spec, &error_reply::wrong_arity(spec.name)),
            Err(error) => {
                self.flag_aborted();
                self.refuse_outright(|reply| errors::lookup(reply, &error, request));
            }
        }
        None
    }

    /// Asks the shards about the command of `request`, and admits it then. If no shard knows the command, the client gets the error here.
    pub(super) async fn learn(&mut self, request: Request) -> Option<Pending> {
        self.context.commands.learnt.learn(&request, &self.client).await;
        let spec = self.admit_as(command::lookup(&request), &request)?;
        Some(Pending { spec, request })
    }

    /// Whether `pending` has to claim its weight. All other requests fit into what a client may hold without being counted.
    #[inline(always)]
    pub(super) fn is_heavy(&self, pending: &Pending) -> bool {
        pending.request.argc() > LIGHT_ARGS || matches!(&self.mode, Mode::Multi(queue) if queue.is_heavy())
    }

    /// Ready with true when the client has room for `pending`, which was weighed last, and for `input` bytes behind it. False means that
    /// the client has got an error instead.
    #[cold]
    pub(super) fn poll_afford(&mut self, pending: &Pending, input: usize, cx: &Context<'_>) -> Poll<bool> {
        let more = match &self.mode {
            Mode::Plain => self.intake.weight.total(),
            // The queue has claimed what EXEC needs, except for conditions.
            Mode::Multi(_) if acts_at_once(pending.spec.name) && (pending.spec.name != "exec" || pending.request.argc() == 1) => {
                return Poll::Ready(true);
            }
            Mode::Multi(queue) => queue.weight.and(self.intake.weight).total() - queue.weight.total(),
        };
        let wanted = input + self.buffered() + pending.request.bytes().len() + more;
        // What is in flight makes room by itself. A client that has no room left to read its next request into would be disconnected.
        if !self.claim.may_ever_hold(wanted - self.window.buffered() - self.window.sent() + NEXT_REQUEST_BYTES) {
            if let Mode::Multi(queue) = &mut self.mode {
                queue.forget();
            }
            self.claim.stop_waiting();
            self.log_limit(Limit::RequestMemory);
            self.refuse_in_transaction(pending.spec, error_reply::REQUEST_TOO_LARGE);
            return Poll::Ready(false);
        }
        ready!(self.claim.poll_grow(wanted, cx));
        if let Mode::Multi(queue) = &mut self.mode {
            queue.weight = queue.weight.and(std::mem::take(&mut self.intake.weight));
        }
        Poll::Ready(true)
    }

    /// Shows an admitted command to the clients that monitor.
    #[cold]
    fn show(&mut self, spec: &CommandSpec, request: &Request) {
        let db = match spec.name {
            "select" => local::selected(request, self.context.commands.settings.databases.get()).unwrap_or(self.next_db()),
            "reset" => 0,
            _ => self.next_db(),
        };
        self.context.monitor.show_command(spec, request, db, &self.client, self.mode.queue_mut());
    }

    #[cold]
    fn trace(&self, spec: &CommandSpec, request: &Request) {
        tracing::trace!(client = self.client.id(), command = spec.name, bytes = request.bytes().len(), "a command has come");
    }

    /// Whether the client has subscriptions in RESP2, which leaves it few commands.
    fn is_listening(&self) -> bool {
        self.client.proto() == Proto::Resp2 && self.client.profile.subscriptions.any()
    }

    /// Refuses a command with `text`, so that it is not queued. As in Redis, an EXEC that fails for any reason ends the transaction.
    pub(super) fn refuse_in_transaction(&mut self, spec: &CommandSpec, text: &str) {
        if spec.name == "exec" {
            self.leave_multi();
            self.unwatch();
            return self.refuse_outright(|reply| reply.error(&error_reply::exec_abort(text)));
        }
        self.flag_aborted();
        self.refuse_outright(|reply| reply.error(text));
    }

    /// Refuses a request before it runs or is queued.
    pub(super) fn refuse_outright(&mut self, write: impl FnOnce(&mut ReplyWriter<'_>)) {
        self.reply(write);
        self.advance_reply_mode();
    }

    /// Notes that a command was not queued, so that EXEC fails.
    pub(super) fn flag_aborted(&mut self) {
        if let Mode::Multi(queue) = &mut self.mode {
            queue.flag_aborted();
        }
    }

    pub(super) fn protocol_error(&mut self, error: &ProtocolError) {
        if *error == ProtocolError::Tls
            && let Some(times) = self.context.warnings.unexpected_tls.due(Instant::now())
        {
            tracing::warn!(client = %self.client.peer().addr, times, "a client speaks TLS on a port without it");
        }
        if let Some(limit) = limit_behind(error) {
            self.log_limit(limit);
        }
        self.reply(|reply| errors::protocol(reply, error));
        self.intake.closing = true;
    }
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

/// A request with so many arguments or fewer is not weighed, the command's name included.
const LIGHT_ARGS: usize = 16;

/// The room that a heavy request leaves for reading the next one.
const NEXT_REQUEST_BYTES: usize = 256 * 1024;
