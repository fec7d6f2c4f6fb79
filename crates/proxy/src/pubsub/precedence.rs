//! When a session makes others wait for its SUBSCRIBE, and when it waits for theirs; see [`crate::pubsub::pending_subscribes`].

use std::sync::Arc;

use weft_redis::command::Handling;
use weft_shards::upstream::Topic;

use super::{is_confirmed, kind_of};
use crate::queue::Pending;
use crate::session::Session;

impl Session {
    /// Makes later commands of the client's host wait until `pending` is done, if it changes subscriptions. An UNSUBSCRIBE counts too,
    /// because the client may have sent a SUBSCRIBE behind it, which weft has not read yet.
    pub(super) fn go_ahead(&mut self, pending: &Pending) {
        if self.subscribing.is_some() || !is_confirmed(pending.spec) || pending.request.argc() > 1 + TOPICS_MAX {
            return;
        }
        let (kind, request) = (kind_of(pending.spec), &pending.request);
        let mut topics = (1..request.argc()).map(|index| Topic { kind, name: request.arg_bytes(index) });
        if topics.all(|topic| self.context.hub.is_answered(&topic)) {
            self.subscribing = Some(self.context.registry.subscribing(self.client.peer().addr.host()));
        }
    }

    /// Whether `pending`, which was just read, has to wait for SUBSCRIBEs of its host.
    pub(crate) fn is_behind_subscribes(&mut self, pending: &Pending) -> bool {
        if matches!(pending.spec.handling, Handling::Local | Handling::PubSub) {
            return false;
        }
        // The client's own are done, because a session does one thing after the other.
        self.subscribing = None;
        let precedence = self.context.registry.precedence();
        precedence.end(self.client.peer().addr.host(), u64::MAX).is_some()
    }

    /// Returns when the SUBSCRIBEs of the client's host have taken effect.
    pub(crate) fn subscribes_over(&self) -> impl Future<Output = ()> + use<> {
        let (registry, host) = (Arc::clone(&self.context.registry), self.client.peer().addr.host());
        async move { registry.precedence().over(host).await }
    }
}

/// No command waits for a SUBSCRIBE of more channels. A server reads such a request in parts, so later commands overtake it there too.
const TOPICS_MAX: usize = 4096;
