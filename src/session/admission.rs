//! Hot path: decides whether a request runs, and answers those that do not: unknown commands, wrong arguments, lacking rights.

pub(super) mod learnt;

use std::time::Instant;

use tracing::level_filters::LevelFilter;

use super::{Mode, Session, connection, pubsub, rescue};
use crate::command::{self, CommandSpec, Handling, LookupError};
use crate::metrics::Counter;
use crate::resp::{Proto, ProtocolError, ReplyWriter, Request, error_reply};

impl Session {
    /// Looks up the command of `request`. A request that cannot run is answered here. If the table lacks the command, the session first
    /// asks the shards about it, with nothing else in flight. The same holds for commands that an ACL command is about.
    pub(super) fn admit(&mut self, request: &Request) -> Option<&'static CommandSpec> {
        match command::lookup(request) {
            Err(error) if self.client.authenticated && command::question(request, error).is_some() => Some(&command::UNKNOWN),
            Ok(spec) if matches!(spec.handling, Handling::Local) && self.needs_catalogue(spec, request) => Some(&command::UNKNOWN),
            found => self.admit_as(found, request),
        }
    }

    /// Does the same with the result `found` of a lookup.
    #[inline(always)]
    pub(super) fn admit_as(&mut self, found: Result<&'static CommandSpec, LookupError>, request: &Request) -> Option<&'static CommandSpec> {
        match found {
            Ok(spec) if self.client.is_free || !self.is_refused(spec, request) => {
                if self.is_listening() && !pubsub::is_for_listeners(spec) {
                    self.refuse_in_transaction(spec, &error_reply::listening(spec.name));
                    return None;
                }
                self.client.begin(spec.name, self.context.engine.now());
                self.context.counts.count(Counter::Commands);
                if connection::is_counted(spec) {
                    self.context.counts.count_call(spec.name);
                }
                if self.context.monitors.is_any() {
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
                self.refuse_outright(|reply| rescue::lookup(reply, &error, request));
            }
        }
        None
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

    /// Refuses a request before it runs or is queued. The client gets the error unless CLIENT REPLY has turned replies off.
    pub(super) fn refuse_outright(&mut self, write: impl FnOnce(&mut ReplyWriter<'_>)) {
        let muted = self.client.reply_mode.mutes();
        self.client.reply_mode = self.client.reply_mode.next();
        if !muted {
            self.reply(write);
        }
    }

    /// Notes that a command was not queued, so that EXEC fails.
    pub(super) fn flag_aborted(&mut self) {
        if let Mode::Multi(queue) = &mut self.mode {
            queue.flag_aborted();
        }
    }

    pub(super) fn protocol_error(&mut self, error: &ProtocolError) {
        if *error == ProtocolError::Tls
            && let Some(times) = self.context.misdirected.due(Instant::now())
        {
            tracing::warn!(client = %self.client.peer().addr, times, "a client speaks TLS on a port without it");
        }
        self.reply(|reply| rescue::protocol(reply, error));
        self.closing = true;
    }
}
