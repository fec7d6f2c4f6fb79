//! Commands that weft does not know but its shards do: those of modules, and of servers newer than weft.
//!
//! When a client first sends such a command, weft asks the shards about it ([`command::learn`]). They may be of different versions, so the
//! first one that knows it counts. An ACL command that may be about such commands makes weft learn all of them.
//!
//! - A command that names keys goes to the shard that has them, and respects locks like any other. All its keys must be on one shard,
//!   because weft cannot know what the command does to copies of them.
//! - A command that names no keys is about the shard that runs it. With several shards it runs only if it is read-only. The client gets the
//!   answer only if all shards give the same one, because a part would pass for the whole.
//! - A command on a search index goes to one node of a cluster, if that node is known to ask the others.

use std::rc::Rc;

use futures::future::join;
use weft_redis::command::{self, CommandSpec, Flags, Handling, Scope};
use weft_redis::resp::{Proto, Request, error_reply};
use weft_redis::{acl, slot};
use weft_shards::topology::Mode;
use weft_shards::upstream::learn_catalogue;
use weft_txn::ExecError;

use crate::catalogue;
use crate::queue::Pending;
use crate::session::{Context, Session};

impl Session {
    /// Whether weft must know all commands of the shards to answer `request`, whose command is `spec`.
    pub(super) fn needs_catalogue(&self, spec: &'static CommandSpec, request: &Request) -> bool {
        let is_about_others = match spec.name {
            "acl|cat" | "acl|load" => true,
            "acl|setuser" => acl::names_unknown(request.args_from(3)),
            "acl|dryrun" => command::lookup(&Request::new(&Vec::from_iter(request.args_from(3)))).is_err(),
            _ => false,
        };
        is_about_others
            && self.client.authenticated
            && self.client.account().is_none_or(|account| account.check(spec, request, self.client.profile.db).is_ok())
    }

    /// Asks the shards about the command of `request`, and looks it up again. If no shard knows the command, the client gets the error here.
    pub(crate) async fn learn(&mut self, request: Request) -> Option<Pending> {
        let context = Rc::clone(&self.context);
        match command::lookup(&request) {
            Err(error) => catalogue::learn_all(&context.engine.shards, command::question(&request, error)).await,
            Ok(spec) if self.needs_catalogue(spec, &request) => _ = learn_catalogue(&context.upstreams.primaries()).await,
            // Another session has just learnt the command.
            Ok(_) => {}
        }
        self.admit_as(command::lookup(&request), &request).map(|spec| Pending { spec, request })
    }

    /// Runs a command that names no keys.
    pub(crate) async fn learnt_alone(&mut self, pending: Pending) {
        let Pending { spec, request } = &pending;
        let (context, proto, db) = (Rc::clone(&self.context), self.client.proto(), self.client.profile.db);
        let map = context.upstreams.map();
        let mut shards = map.ids();
        let result = match (shards.next(), shards.next()) {
            (Some(only), None) => {
                let writes = !spec.flags.contains(Flags::READONLY);
                let reply = context.engine.shards.one_shard(only, request, db, proto).await;
                reply.map_err(|error| if writes { ExecError::OutcomeUnknown } else { error })
            }
            _ if spec.handling == Handling::Learnt(Scope::Index) => {
                // The hash tag in an index's name says that its documents are in that slot.
                let is_of_one_slot = !spec.keys.is_empty() && request.args_from(1).next().and_then(slot::tagged).is_some();
                if map.mode() == Mode::Cluster && (is_of_one_slot || context.nodes_search_together().await) {
                    return self.keyed_alone(pending).await;
                }
                Err(ExecError::Rejected(error_reply::index_of_one_shard(spec.name)))
            }
            _ if !spec.flags.contains(Flags::READONLY) => Err(ExecError::Rejected(error_reply::learnt_without_keys(spec.name))),
            _ => context.engine.shards.every_shard(request, db, proto).await.and_then(|mut replies| {
                let first = replies.pop().ok_or(ExecError::Unreachable)?;
                let same = replies.iter().all(|reply| *reply == first);
                if same { Ok(first) } else { Err(ExecError::Rejected(error_reply::learnt_answers_differ(spec.name))) }
            }),
        };
        self.deliver(result);
    }
}

impl Context {
    /// Whether the search module of a cluster's nodes has a coordinator. That of Redis brings a command, and that of Valkey a port.
    async fn nodes_search_together(&self) -> bool {
        let (shards, version) = (&self.engine.shards, Some(self.upstreams.version()));
        if self.searches_together.get() != version
            && let Some(&shard) = shards.by_health().first()
        {
            let (question, info) = (Request::new(&["COMMAND", "INFO", "search.clusterinfo"]), Request::new(&["INFO", "modules"]));
            let (command, info) =
                join(catalogue::description(shards, shard, &question), shards.one_shard(shard, &info, 0, Proto::Resp2)).await;
            let has_port = info.is_ok_and(|info| memchr::memmem::find(&info, b"coordinator_server_listening_port:").is_some());
            self.searches_together.set(version.filter(|_| command.is_ok() || has_port));
        }
        self.searches_together.get() == version
    }
}
