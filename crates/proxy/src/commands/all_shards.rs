//! Commands for all shards at once: scripts and functions, FLUSHALL, SAVE, CONFIG, and everything about the whole keyspace.
//!
//! **Guarantee:** each shard runs the command, or the reply is an error. The response policy in the command table says how the replies
//! become one ([`route::merge`]), or [`persistence`] does. Commands about keys never show one of weft's own keys: see [`keyspace`].
//!
//! A command about keys sees every transaction that any weft acknowledged before ([`Keyspace::settle`](weft_txn::Keyspace::settle)). FLUSHALL
//! and FLUSHDB run between transactions ([`Keyspace::flush`](weft_txn::Keyspace::flush)).
//!
//! **No guarantee:** the shards do not act at the same instant, and the command takes no locks. A client that meanwhile reads from two
//! shards may see FLUSHALL done on one and not yet on the other. KEYS and DBSIZE may count one shard's part of a transaction that commits
//! meanwhile, without the other's. Making these commands atomic would stop every client of every shard for as long as the slowest shard
//! takes.
//!
//! | what goes wrong | what the client is told |
//! |---|---|
//! | a shard answers an error | that error; others may have run the command |
//! | a shard cannot be reached | `UNAVAILABLE … other shards may have carried the command out`; SCRIPT LOAD and EXISTS leave it out |
//! | an earlier transaction does not finish | `LOCKWAIT` |
//! | a flush or a listing cannot cover each key: a node has failed, or slots keep moving | `UNAVAILABLE` |
//! | other twemproxy pools share the servers | flushes and listings are refused |
//!
//! All of these commands can be repeated. Between MULTI and EXEC, those that change data or wait are refused. The others are answered before
//! or after the queued commands (`crates/proxy/src/session/exclusive/listings.rs`).

mod acknowledge;
pub(crate) mod config;
mod keyspace;
mod persistence;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_copies::room;
use weft_metrics::Metrics;
use weft_redis::command::{Flags, Handling};
use weft_redis::resp::{Proto, Request, error_reply};
use weft_routing::plan::Pending;
use weft_routing::route;
use weft_shards::upstream::needs_own_conn;
use weft_txn::{Engine, ExecError};

use self::keyspace::KeyspaceCommands;
use super::local::{Databases, LocalSettings};
use crate::blocking::Blocking;
use crate::clients::ClientState;
use crate::errors;
use crate::scripts::Scripts;
use crate::window::written;
pub(crate) use acknowledge::Writes;

/// Runs the commands that go to all shards.
pub(crate) struct AllShardsCommands {
    pub(crate) engine: Rc<Engine>,
    pub(crate) settings: Rc<LocalSettings>,
    pub(crate) scripts: Rc<Scripts>,
    pub(crate) blocking: Rc<Blocking>,
    /// CONFIG RESETSTAT resets them.
    pub(crate) metrics: Arc<Metrics>,
}

impl AllShardsCommands {
    /// Runs a command for `client`, and returns the reply. WAIT waits for the client's `writes`.
    pub(crate) async fn run(&self, pending: &Pending, client: &ClientState, writes: &mut Writes) -> Result<Bytes, ExecError> {
        let Engine { shards, keyspace, .. } = &*self.engine;
        let Pending { spec, request } = pending;
        let db = client.profile.db;
        let proto = client.proto();
        if matches!(spec.handling, Handling::Keyspace(_)) {
            return self.look(pending, db, proto).await;
        }
        // The shared connection to each shard copies the request.
        if !needs_own_conn([request]) {
            room::afford(request.bytes().len() * shards.upstreams.map().shards().len()).await?;
        }
        if matches!(spec.name, "flushall" | "flushdb" | "swapdb") {
            keyspace.refuse_shared(spec.name)?;
            self.blocking.wait_for_first_reads().await;
        }
        let replies = match spec.name {
            _ if spec.flags.contains(Flags::BLOCKING) => writes.wait(shards, request, proto).await,
            "save" => persistence::save(shards).await,
            "swapdb" => return self.swap_databases(request, proto).await,
            "flushdb" => self.scripts.preserve_during(keyspace.flush(request, Some(db))).await,
            "flushall" => self.scripts.preserve_during(keyspace.flush(request, self.settings.databases.get().all())).await,
            name if name.starts_with("script|") || name.starts_with("function|") => self.scripts.command(spec, request, proto).await,
            _ => shards.every_shard(request, db, proto).await,
        };
        match replies {
            Ok(replies) => {
                if spec.name == "config|resetstat" {
                    self.metrics.reset();
                }
                let mut out = Vec::new();
                route::merge(persistence::response_policy(spec), &replies, &mut out, proto);
                Ok(out.into())
            }
            Err(error @ (ExecError::Refused(_) | ExecError::Rejected(_) | ExecError::LockWait)) => Err(error),
            Err(_) => error(&errors::naming(error_reply::NOT_EVERYWHERE, &shards.upstreams.failing())),
        }
    }

    /// Runs a listing of database `db`, or SCRIPT EXISTS. These depend on nothing else of their client.
    pub(crate) async fn look(&self, Pending { spec, request }: &Pending, db: u32, proto: Proto) -> Result<Bytes, ExecError> {
        if let Handling::Keyspace(survey) = spec.handling {
            self.engine.keyspace.refuse_shared(spec.name)?;
            return KeyspaceCommands { engine: &self.engine, db, proto }.survey(survey, request).await;
        }
        let replies = self.scripts.command(spec, request, proto).await?;
        let mut out = Vec::new();
        route::merge(persistence::response_policy(spec), &replies, &mut out, proto);
        Ok(out.into())
    }

    /// The reply to SWAPDB. If an argument is not a number, the server says so itself.
    async fn swap_databases(&self, request: &Request, proto: Proto) -> Result<Bytes, ExecError> {
        let databases = self.settings.databases.get();
        let count = if let Databases::Count(count) = databases { count } else { 1 };
        if count > 1
            && request.args_from(1).any(|index| weft_routing::plan::database_index(index, databases.count()) == Err(error_reply::DB_INDEX))
        {
            return error(error_reply::DB_INDEX);
        }
        self.engine.keyspace.swap_databases(request, count, proto).await
    }
}

/// A reply that consists of one error of weft's own.
fn error(text: &str) -> Result<Bytes, ExecError> {
    Ok(written(Proto::Resp2, |reply| reply.error(text)))
}
