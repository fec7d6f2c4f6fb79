//! Commands that weft does not know but its shards do: those of modules, and of servers newer than weft.
//!
//! When a client first sends such a command, weft asks the shards about it ([`command::learn`]). They may be of different versions, so the
//! first one that knows it counts. An ACL command that may be about such commands makes weft learn all of them.
//!
//! - A command that names keys goes to the shard that has them, and respects locks like any other. With keys of several shards it runs on
//!   copies, unless it blocks or changes the rules of time series.
//! - A command that names no keys is about the shard that runs it. With several shards it runs only if it is read-only. The client gets the
//!   answer only if all shards give the same one, because a part would pass for the whole.
//! - A command on a search index goes to one node of a cluster, if that node is known to ask the others.
//!
//! JSON.MGET and TS.MADD are split among the shards, which is atomic too. A command that blocks its connection, by its flag or as a known
//! search, gets a connection of its own. With `isolation: strict`, such a write runs inside MULTI instead, and does not block.
//!
//! Scripts can call such commands with keys anywhere. The exception is a command whose keys depend on its options. For that the script must
//! name the command and its key literally: `redis.call('JSON.GET', KEYS[1])`. A user with limited permissions cannot call it
//! from a script in front of several shards.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::join;
use weft_redis::command::{self, CommandSpec, Flags, Handling, Scope};
use weft_redis::resp::{Info, Proto, Request, error_reply};
use weft_redis::{acl, slot};
use weft_routing::plan::Pending;
use weft_routing::slot_map::Mode;
use weft_shards::upstream::learn_catalogue;
use weft_txn::{ExecError, Shards};

use crate::catalogue;
use crate::clients::ClientState;

/// Learns commands from the shards, and runs those that name no keys.
pub(crate) struct LearntCommands {
    shards: Rc<Shards>,
    /// The version of the topology at which the nodes were found to search together.
    searches_together: Cell<Option<u64>>,
}

impl LearntCommands {
    pub(crate) fn new(shards: Rc<Shards>) -> Self {
        Self { shards, searches_together: Cell::new(None) }
    }

    /// Asks the shards about the command of `request`, or about all their commands if `request` [needs that](needs_catalogue).
    pub(crate) async fn learn(&self, request: &Request, client: &ClientState) {
        match command::lookup(request) {
            Err(error) => catalogue::learn_all(&self.shards, command::question(request, error)).await,
            Ok(spec) if needs_catalogue(client, spec, request) => _ = learn_catalogue(&self.shards.upstreams.primaries()).await,
            // Another session has just learnt the command.
            Ok(_) => {}
        }
    }

    /// Runs a command that names no keys. `None` if it is about a search index, and the caller has to route it like a command with keys.
    pub(crate) async fn run(&self, Pending { spec, request }: &Pending, db: u32, proto: Proto) -> Option<Result<Bytes, ExecError>> {
        let map = self.shards.upstreams.map();
        let mut shards = map.ids();
        let result = match (shards.next(), shards.next()) {
            (Some(only), None) => {
                let writes = !spec.flags.contains(Flags::READONLY);
                let reply = self.shards.one_shard(only, request, db, proto).await;
                reply.map_err(|error| if writes { ExecError::OutcomeUnknown } else { error })
            }
            _ if spec.handling == Handling::Learnt(Scope::Index) => {
                // The hash tag in an index's name says that its documents are in that slot.
                let is_of_one_slot = !spec.keys.is_empty() && request.args_from(1).next().and_then(slot::tagged).is_some();
                if map.mode() == Mode::Cluster && (is_of_one_slot || self.nodes_search_together().await) {
                    return None;
                }
                Err(ExecError::Rejected(error_reply::index_of_one_shard(spec.name)))
            }
            _ if !spec.flags.contains(Flags::READONLY) => Err(ExecError::Rejected(error_reply::learnt_without_keys(spec.name))),
            _ => self.shards.every_shard(request, db, proto).await.and_then(|mut replies| {
                let first = replies.pop().ok_or(ExecError::Unreachable)?;
                let same = replies.iter().all(|reply| *reply == first);
                if same { Ok(first) } else { Err(ExecError::Rejected(error_reply::learnt_answers_differ(spec.name))) }
            }),
        };
        Some(result)
    }

    /// Whether the search module of a cluster's nodes has a coordinator. That of Redis brings a command, and that of Valkey a port.
    async fn nodes_search_together(&self) -> bool {
        let (shards, version) = (&self.shards, Some(self.shards.upstreams.version()));
        if self.searches_together.get() != version
            && let Some(&shard) = shards.by_health().first()
        {
            let (question, info) = (Request::new(&["COMMAND", "INFO", "search.clusterinfo"]), Request::new(&["INFO", "modules"]));
            let (command, info) =
                join(catalogue::description(shards, shard, &question), shards.one_shard(shard, &info, 0, Proto::Resp2)).await;
            let has_port =
                info.is_ok_and(|info| Info::new(&info).fields().any(|(name, _)| name.ends_with("coordinator_server_listening_port")));
            self.searches_together.set(version.filter(|_| command.is_ok() || has_port));
        }
        self.searches_together.get() == version
    }
}

/// Whether weft must know all commands of the shards to answer `request`, whose command is `spec`.
pub(crate) fn needs_catalogue(client: &ClientState, spec: &'static CommandSpec, request: &Request) -> bool {
    let is_about_others = match spec.name {
        "acl|cat" | "acl|load" => true,
        "acl|setuser" => acl::names_unknown(request.args_from(3)),
        "acl|dryrun" => command::lookup(&Request::new(&Vec::from_iter(request.args_from(3)))).is_err(),
        _ => false,
    };
    is_about_others
        && client.authenticated
        && client.account().is_none_or(|account| account.check(spec, request, client.profile.db).is_ok())
}
