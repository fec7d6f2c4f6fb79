//! Decides whether clients may do without a password while weft has none of its own.
//!
//! weft must not open the shards to a client that they would refuse. So if it has a password for them, clients need that one too. The
//! exceptions are `allow_anonymous`, and shards whose default user is open to anyone. An operator may close those at any time, so weft
//! keeps asking them. Once a shard has refused, weft asks no more.

use std::time::Duration;

use weft_settings::config::Running;
use weft_shards::topology::{Topology, are_open_to_anyone};

use crate::clients::Users;

/// What is known about the shards' treatment of anonymous clients.
#[derive(Default)]
pub(super) struct AnonymousAccess {
    has_shard_refused: bool,
}

impl AnonymousAccess {
    /// Tells `users` whether to admit anonymous clients. If no shard answers, that stays as it was.
    pub(super) async fn decide(&mut self, running: &Running, users: &Users, topology: &Topology) {
        let config = running.current();
        if config.listen.allows_anonymous || !config.upstream.has_password() {
            self.has_shard_refused = false;
            return users.allow_anonymous(true);
        }
        if self.has_shard_refused || !users.lacks_own_password() {
            return users.allow_anonymous(false);
        }
        let Some(are_open) = are_open_to_anyone(&config.upstream, &topology.current()).await else { return };
        users.allow_anonymous(are_open);
        if !are_open {
            self.has_shard_refused = true;
            let settings = match running.file() {
                Some(_) => "`password`, or `allow_anonymous: true`",
                None => "`WEFT_PASSWORD`, or `WEFT_ALLOW_ANONYMOUS=true`",
            };
            tracing::info!("clients must log in with the shards' password; to change that, set {settings}");
        }
    }

    /// Follows changes of the configuration and of the shards. Never returns.
    pub(super) async fn follow(mut self, running: &Running, users: &Users, topology: &Topology) {
        loop {
            tokio::time::sleep(PAUSE).await;
            self.decide(running, users, topology).await;
        }
    }
}

const PAUSE: Duration = Duration::from_secs(1);
