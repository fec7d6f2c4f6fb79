//! Hot path: chooses the path of a command by its row.

use weft_redis::command::{Handling, Scope, blocks_connection};
use weft_redis::resp::{Request, error_reply};

use super::{Mode, Session};
use crate::clients::state::ReplyMode;
use crate::clients::tracking_options::TrackingOptions;
use crate::commands::local::{self, cluster};
use crate::queue::Pending;
use crate::queue::acts_at_once;

/// What became of a request.
pub(crate) enum Step {
    /// It was answered, sent or scheduled.
    Sent,
    /// It may be sent only after something in flight has been answered.
    Stalled(Pending),
    /// It has to run with nothing else in flight.
    Alone(Pending),
}

impl Session {
    /// Runs, sends or queues `pending`.
    pub(crate) fn dispatch(&mut self, pending: Pending) -> Step {
        // A command without a name is unknown, so a shard is asked about it.
        if pending.spec.name.is_empty() {
            return Step::Alone(pending);
        }
        let step = match self.client.profile.tracking {
            None => self.dispatch_by_row(pending),
            Some(terms) => self.dispatch_tracked(pending, terms),
        };
        if matches!(step, Step::Sent) {
            self.advance_reply_mode();
        }
        step
    }

    /// Notes that a request has its reply, or its entry in the window. CLIENT REPLY SKIP means the request after it.
    #[inline(always)]
    pub(crate) fn advance_reply_mode(&mut self) {
        if self.client.reply_mode != ReplyMode::On {
            self.client.reply_mode = self.client.reply_mode.next();
            self.follow_reply_mode();
        }
    }

    /// Makes the window mute as CLIENT REPLY says now.
    #[inline(never)]
    pub(crate) fn follow_reply_mode(&self) {
        self.window.set_muted(self.client.reply_mode.mutes());
    }

    /// Dispatches a request of a client that uses CLIENT TRACKING.
    #[inline(never)]
    fn dispatch_tracked(&mut self, pending: Pending, terms: TrackingOptions) -> Step {
        // The keys of queued commands are noted at EXEC.
        if matches!(self.mode, Mode::Multi(_)) && !acts_at_once(pending.spec.name) {
            return self.dispatch_by_row(pending);
        }
        let touched = self.tracking().touched(&pending);
        if terms.noloop && self.tracking().has_echo(&touched, terms) {
            return Step::Alone(pending);
        }
        if terms.noloop && self.tracking().reads_own_write(&touched, terms) {
            return Step::Stalled(pending);
        }
        let spec = pending.spec;
        let step = self.dispatch_by_row(pending);
        if matches!(step, Step::Sent) {
            self.tracking().note_sent(&touched, terms);
            self.tracking().forget_caching(spec);
        }
        step
    }

    fn dispatch_by_row(&mut self, pending: Pending) -> Step {
        if matches!(self.mode, Mode::Multi(_)) && !acts_at_once(pending.spec.name) {
            return if self.context.scripts.cache.running.is_long() { Step::Alone(pending) } else { self.enqueue(pending) };
        }
        match pending.spec.handling {
            Handling::Learnt(Scope::Keys) if self.would_block(&pending) => Step::Alone(pending),
            Handling::Keyed | Handling::Move | Handling::Split(_) | Handling::Learnt(Scope::Keys) => self.forward(pending),
            Handling::Script => self.submit(pending),
            Handling::Blocking | Handling::AnyShard | Handling::Everywhere | Handling::Keyspace(_) => Step::Alone(pending),
            Handling::Learnt(Scope::Index | Scope::Shard) => Step::Alone(pending),
            Handling::Transaction => self.transaction(pending),
            Handling::PubSub => self.pubsub(pending),
            Handling::Local if pending.spec.name == "ping" && self.context.scripts.cache.running.is_long() => Step::Alone(pending),
            Handling::Local if self.is_independent(&pending) => self.local(pending),
            // It may change what jobs run with, or tell of what they have done.
            Handling::Local if self.schedule.is_some() => Step::Stalled(pending),
            // Requests in flight may have to be sent again, in the same database and with the same protocol version.
            Handling::Local if changes_the_connection(pending.spec.name) && !self.window.is_settled() => Step::Stalled(pending),
            Handling::Local => self.local(pending),
            Handling::Later(_) => self.refuse(&error_reply::not_supported(pending.spec.name)),
            Handling::Disabled(_) if cluster::answers(&self.client, pending.spec.name) => self.local(pending),
            Handling::Disabled(text) => self.set_read_mode(pending.spec.name).unwrap_or_else(|| self.refuse(text)),
            Handling::Refused(reason) => self.refuse(&error_reply::refused(pending.spec.name, reason)),
        }
    }

    /// Whether `pending` would block a shared connection. In strict isolation a write runs inside MULTI, where nothing blocks.
    fn would_block(&self, pending: &Pending) -> bool {
        blocks_connection(pending.spec, &pending.request) && !(pending.spec.is_write() && self.context.is_strict())
    }

    /// Whether the local command `pending` neither affects earlier requests nor depends on them.
    fn is_independent(&self, pending: &Pending) -> bool {
        match pending.spec.name {
            "ping" | "echo" | "client|caching" | "client|reply" | "client|id" | "client|getname" => true,
            "select" => self.keeps_database(&pending.request),
            _ => false,
        }
    }

    /// Whether `select` names the database in use. StackExchange.Redis sends such a SELECT after each EXEC.
    pub(crate) fn keeps_database(&self, select: &Request) -> bool {
        local::selected(select, self.context.settings.databases.get()) == Some(self.client.profile.db)
    }

    /// Answers with an error.
    pub(crate) fn refuse(&mut self, text: &str) -> Step {
        self.reply(|reply| reply.error(text));
        Step::Sent
    }
}

/// Whether the command changes the database or protocol version with which earlier requests were sent.
fn changes_the_connection(name: &str) -> bool {
    matches!(name, "select" | "hello" | "reset")
}
