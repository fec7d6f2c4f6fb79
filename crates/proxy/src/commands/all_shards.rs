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
//!
//! All of these commands can be repeated. Between MULTI and EXEC, those that change data or wait are refused. The others are answered when
//! the queued commands have run.

mod acknowledge;
pub(crate) mod config;
mod cursor;
mod keyspace;
mod persistence;

use std::rc::Rc;

use bytes::Bytes;
use weft_redis::command::{Flags, Handling, Survey};
use weft_redis::resp::{Proto, ReplyWriter, Request, error_reply};
use weft_scripts::room;
use weft_shards::plan::Pending;
use weft_shards::route;
use weft_shards::upstream::needs_own_conn;
use weft_txn::ExecError;

use self::keyspace::KeyspaceCommands;
use super::local;
use crate::session::{Databases, Session};

pub(crate) use acknowledge::Writes;

impl Session {
    /// Runs a command for all shards.
    pub(crate) async fn everywhere(&mut self, Pending { spec, request }: Pending) {
        if let Handling::Keyspace(survey) = spec.handling {
            // KEYS and the first page of SCAN need a map with all nodes of a cluster. Counts see to that themselves.
            let lists = survey == Survey::Names || survey == Survey::Scan && request.arg(1) == b"0";
            let keyspace = KeyspaceCommands { engine: &self.context.engine, db: self.client.profile.db, proto: self.client.proto() };
            let ask = || keyspace.survey(survey, &request);
            let reply = if lists { self.context.engine.keyspace.between_handovers(ask).await } else { ask().await };
            return match reply {
                Ok(reply) => self.window.reply_with([reply]),
                Err(error) => self.deliver(Err(error)),
            };
        }
        let context = Rc::clone(&self.context);
        // The shared connection to each shard copies the request.
        if !needs_own_conn([&request])
            && let Err(error) = room::afford(request.bytes().len() * context.upstreams.map().shards().len()).await
        {
            return self.deliver(Err(error));
        }
        let proto = self.client.proto();
        if matches!(spec.name, "flushall" | "flushdb" | "swapdb") {
            context.blocking.wait_for_first_reads().await;
        }
        let replies = match spec.name {
            _ if spec.flags.contains(Flags::BLOCKING) => self.writes.wait(&context.engine.shards, &request, proto).await,
            "save" => persistence::save(&context.engine.shards).await,
            "swapdb" => return self.deliver(self.swapped(&request).await),
            "flushdb" => context.scripts.preserve_during(context.engine.keyspace.flush(&request, Some(self.client.profile.db))).await,
            "flushall" => {
                let databases = context.settings.databases.get().all();
                context.scripts.preserve_during(context.engine.keyspace.flush(&request, databases)).await
            }
            name if name.starts_with("script|") || name.starts_with("function|") => context.scripts.command(spec, &request, proto).await,
            _ => context.engine.shards.every_shard(&request, self.client.profile.db, proto).await,
        };
        match replies {
            Ok(replies) => {
                if spec.name == "config|resetstat" {
                    context.metrics.reset();
                }
                self.window.reply(|out| route::merge(persistence::response_policy(spec), &replies, out, proto));
            }
            Err(error @ (ExecError::Refused(_) | ExecError::Rejected(_) | ExecError::LockWait)) => self.deliver(Err(error)),
            Err(_) => self.reply(|reply| reply.error(&crate::errors::naming(error_reply::NOT_EVERYWHERE, &context.upstreams.failing()))),
        }
    }
}

impl Session {
    /// The reply to SWAPDB. If an argument is not a number, the server says so itself.
    async fn swapped(&self, request: &Request) -> Result<Bytes, ExecError> {
        let databases = self.context.settings.databases.get();
        let count = if let Databases::Count(count) = databases { count } else { 1 };
        if count > 1
            && request.args_from(1).any(|index| weft_shards::plan::database_index(index, databases.count()) == Err(error_reply::DB_INDEX))
        {
            return error(error_reply::DB_INDEX);
        }
        self.context.engine.keyspace.swap_databases(request, count, self.client.proto()).await
    }
}

/// A reply that consists of one error of weft's own.
fn error(text: &str) -> Result<Bytes, ExecError> {
    let mut out = Vec::new();
    ReplyWriter::new(&mut out, Proto::Resp2).error(text);
    Ok(out.into())
}
