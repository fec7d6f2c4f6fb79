//! Runs one command with keys, or the commands of one EXEC, in the way that the places of their keys need.

use std::pin::pin;

use bytes::Bytes;
use weft_redis::command::{self, Handling, KeyError, Sort, SplitKind};
use weft_redis::resp::error_reply;
use weft_scripts::Search;
use weft_shards::config::MultiKey;
use weft_shards::metrics::WorkerMetrics;
use weft_shards::route::{self, Located, Place, Route, RouteError, Routed};
use weft_shards::upstream::give_way_after;
use weft_txn::watch::Watch;
use weft_txn::{Condition, ExecError, Executed, internal_keys};

use super::Executor;
use crate::blocking::wake::PlacedRequest;
use crate::paused::{self, or_detour};
use crate::queue::{Element, Pending, Queue};
use crate::session::Context;
use crate::tracking::sets_expiry;
use crate::{errors, split};

/// The reply to a command.
pub(crate) enum Reply {
    Whole(Bytes),
    /// Merged from the replies of several shards, which are not copied for that.
    Pieces(Vec<Bytes>),
}

impl Executor {
    /// Runs a command with keys. What only some commands need is boxed, so that the others do not reserve room for it.
    ///
    /// If its keys are at several participants, it is noted in `counts`. A job has none: it may run twice, so it counts when it is answered.
    pub(crate) async fn command(&self, Pending { spec, request }: Pending, counts: Option<&WorkerMetrics>) -> Result<Reply, ExecError> {
        let (context, db, proto) = (&self.context, self.db, self.proto);
        if spec.handling == Handling::Script
            && context.scripts.cache.lacks_text(spec, &request)
            && Box::pin(context.scripts.cannot_find(request.arg(1))).await
        {
            return Err(ExecError::Rejected(error_reply::NOSCRIPT.to_owned()));
        }
        let map = context.upstreams.map();
        let route = match route::route(&map, db, spec, &request) {
            Err(RouteError::Keys(error)) if errors::is_the_shards_to_tell(error) => {
                (Ok(Route::One(route::anywhere(&map, spec, request.clone()).ok_or(ExecError::Unreachable)?)), Handling::Keyed)
            }
            route => (route, spec.handling),
        };
        if let Some(counts) = counts
            && matches!(route.0, Ok(Route::Several(_)))
        {
            counts.count_cross_shard(spec.name);
        }
        let reply = match route {
            (Ok(Route::One(routed)), Handling::Script) => Box::pin(self.script(routed)).await,
            (Ok(Route::One(mut routed)), _) if self.noloop_client.is_some() && sets_expiry(spec.name) => {
                Box::pin(context.blocking.writing(&mut routed, async |routed| self.single_without_echo(routed).await)).await
            }
            (Ok(Route::One(mut routed)), _) => {
                context
                    .blocking
                    .writing(&mut routed, async |routed| context.detours.single_command(routed, proto, context.is_strict()).await)
                    .await
            }
            (Ok(Route::Several(keys)), _) if let Some(kind) = spec.split() => {
                return self.split(kind, PlacedRequest { spec, request: &request, keys: &keys }).await;
            }
            (Ok(Route::Several(keys)), Handling::Move) => {
                let mut moving = context.spread(spec, &request, db, &keys).map_err(ExecError::Rejected)?;
                Box::pin(context.blocking.writing(&mut moving, async |_| context.transfer(&request, &keys, proto).await)).await
            }
            (Ok(Route::Several(keys)), _) if matches!(spec.name, "xread" | "xreadgroup") => {
                Box::pin(context.read_streams(spec, &request, &keys, proto)).await
            }
            (Ok(Route::Several(keys)), _) => Box::pin(self.compute(context.spread(spec, &request, db, &keys))).await,
            (Err(RouteError::Keys(KeyError::OtherDatabase)), _) => {
                let command = context.spread_over_databases(spec, &request, db);
                if let Some(counts) = counts
                    && command.as_ref().is_ok_and(|command| route::are_several(command.places()))
                {
                    counts.count_cross_shard(spec.name);
                }
                Box::pin(self.compute(command)).await
            }
            (Err(RouteError::Keys(KeyError::Pattern | KeyError::Get)), _) => Box::pin(self.sort(spec, &request)).await,
            (Err(error), _) => Err(ExecError::Rejected(errors::route(&error, spec))),
        };
        reply.map(Reply::Whole)
    }

    /// Runs a command that is split over several participants.
    async fn split(&self, kind: SplitKind, mut whole: PlacedRequest<'_>) -> Result<Reply, ExecError> {
        let PlacedRequest { spec, request, keys } = whole;
        give_way_after(keys.len()).await;
        let mut plan = split::divide(kind, spec, request, keys).ok_or_else(|| ExecError::Rejected(error_reply::wrong_arity(spec.name)))?;
        let parts = std::mem::take(&mut plan.commands);
        Ok(match self.context.blocking.writing(&mut whole, async |whole| self.run_parts(parts, kind, whole).await).await? {
            Some(replies) => Reply::Pieces(split::merge(&plan, &replies, self.proto)),
            None => Reply::Whole(Bytes::from_static(b":0\r\n")),
        })
    }

    /// The replies to the parts of `whole`. `None`: MSETNX has found one of its keys.
    async fn run_parts(&self, commands: Vec<Routed>, kind: SplitKind, whole: &PlacedRequest<'_>) -> Result<Option<Vec<Bytes>>, ExecError> {
        let (engine, proto) = (&self.context.engine, self.proto);
        let PlacedRequest { spec, request, keys } = *whole;
        let detour = async || {
            // Dividing copies the request.
            (!spec.is_write() && keys.len() <= paused::KEYS_MAX).then_some(())?;
            self.context.detours.read(&split::divide(kind, spec, request, keys)?.commands, proto).await.map(Ok)
        };
        give_way_after(commands.len()).await;
        match self.context.multi_key(spec) {
            MultiKey::Reject => Err(ExecError::Rejected(error_reply::CROSSSLOT.to_owned())),
            MultiKey::Split if kind != SplitKind::PairsIfAbsent => or_detour(pin!(engine.scatter(commands, proto)), detour).await.map(Some),
            MultiKey::Split | MultiKey::Atomic if !spec.is_write() => {
                or_detour(pin!(engine.snapshots.read_with_others(commands, proto)), detour).await.map(Some)
            }
            MultiKey::Split | MultiKey::Atomic if kind == SplitKind::PairsIfAbsent => {
                let keys = commands.iter().flat_map(Routed::written).map(|(place, key)| (*place, Bytes::copy_from_slice(key))).collect();
                Box::pin(engine.exec_if_absent(commands, keys, proto)).await
            }
            MultiKey::Split | MultiKey::Atomic => match engine.exec(commands, proto).await? {
                Executed::Replies(replies) => Ok(Some(replies)),
                // Nothing is watched.
                Executed::WatchBroken => Err(ExecError::Unreachable),
            },
        }
    }

    /// Runs the commands of `queue` that need shards.
    pub(crate) async fn exec_queued(
        &self,
        queue: &Queue,
        conditions: Vec<Condition>,
        mut watch: Option<Watch>,
    ) -> Result<Executed, ExecError> {
        let context = &self.context;
        if queue.is_computed() {
            let commands = queue.elements.iter().flat_map(Element::spread).collect();
            return Box::pin(context.compute_from(Search::on(conditions), commands, &mut watch, self.proto, self.caller.clone())).await;
        }
        let commands: Vec<Routed> = queue.elements.iter().flat_map(Element::commands).cloned().collect();
        // Scripts are rare in transactions: boxed, so that not every EXEC reserves room for what they need.
        if commands.iter().any(Routed::is_script) {
            return Box::pin(self.exec_with_scripts(queue, conditions, watch)).await;
        }
        let (engine, proto) = (&context.engine, self.proto);
        let exec = async |_: &mut _| match watch {
            Some(watch) => engine.exec_watching(commands, conditions, watch, proto).await,
            None if !conditions.is_empty() => Box::pin(engine.exec_if(commands, conditions, proto)).await,
            None if !commands.iter().any(Routed::writes) => Box::pin(context.detours.exec_reads(commands, proto)).await,
            None => {
                if let Some(echo) = self.echo(&commands).filter(|_| !commands.iter().all(Routed::writes))
                    && let Some(replies) = Box::pin(self.without_echo(echo, &commands, true)).await?
                {
                    return Ok(Executed::Replies(replies));
                }
                engine.exec(commands, proto).await
            }
        };
        context.blocking.writing(&mut &*queue, exec).await
    }
}

impl Context {
    /// The conditions of `queue`. Their keys are in database `db`, whatever SELECT is queued. The error says why EXEC is refused.
    pub(crate) fn conditions(&self, queue: &Queue, db: u32) -> Result<Vec<Condition>, String> {
        let Some(exec) = &queue.conditional else { return Ok(Vec::new()) };
        let (tests, limits) = (command::conditions(exec).ok_or(error_reply::CONDITION_SYNTAX)?, &self.config.transactions);
        if let Some(flush) = queue.flush {
            return Err(error_reply::flush_beside_others(flush));
        }
        if tests.len() > limits.watch_keys_max {
            return Err(error_reply::watch_limit("watch_keys_max", limits.watch_keys_max));
        }
        if queue.bytes + exec.bytes().len() > limits.queue_bytes_max {
            return Err(error_reply::queue_limit("queue_bytes_max", limits.queue_bytes_max));
        }
        let map = self.upstreams.map();
        let placed = |((key, test), number)| {
            let key = Some(exec.arg_bytes(key)).filter(|key| !route::is_internal(key)).ok_or(error_reply::INTERNAL_KEY)?;
            Ok(Condition { place: Place::of(&map, db, &key).ok_or(error_reply::CLUSTERDOWN_SLOT)?, key, test, number, revival: None })
        };
        let mut conditions = tests.into_iter().zip(0..).map(placed).collect::<Result<Vec<_>, String>>()?;
        if let Some(first) = conditions.first().filter(|_| map.is_one_server()) {
            // This one always holds. Its lock keeps scripts from writing the others' keys undeclared.
            conditions.push(Condition::absent(first.place, Bytes::from_static(internal_keys::WILDCARD)));
        }
        Ok(conditions)
    }

    /// The element for `pending`, which has keys in database `db`.
    #[inline(always)]
    pub(crate) fn routed_element(&self, pending: Pending, db: u32) -> Result<Element, String> {
        let Pending { spec, request } = &pending;
        let map = self.upstreams.map();
        match route::locate(&map, db, spec, request) {
            Ok(Located::One(place, keys)) => Ok(Element::Single(Routed::new(spec, pending.request, place, keys))),
            Ok(Located::Several(keys)) if let Some(kind) = spec.split().filter(|kind| *kind != SplitKind::PairsIfAbsent) => {
                let plan = split::divide(kind, spec, request, &keys);
                Ok(plan.map_or_else(|| Element::Wrong(error_reply::wrong_arity(spec.name)), Element::Split))
            }
            Ok(Located::Several(keys)) => self.spread(spec, request, db, &keys).map(Element::spread_over),
            Err(RouteError::Keys(KeyError::OtherDatabase)) => match self.spread_over_databases(spec, request, db) {
                Ok(spread) => Ok(Element::spread_over(spread)),
                // A server reports wrong arguments when it runs the command.
                Err(text) => Ok(Element::Wrong(text)),
            },
            Err(RouteError::Keys(KeyError::Pattern | KeyError::Get)) => match Sort::parse(spec, request) {
                Ok(_) => self.spread_sort(spec, request, db).map(Element::spread_over),
                Err(text) => Ok(Element::Wrong(text.to_owned())),
            },
            Err(RouteError::Keys(error)) if errors::is_the_shards_to_tell(error) => {
                let routed = route::anywhere(&map, spec, request.clone());
                routed.map(Element::Single).ok_or_else(|| error_reply::CLUSTERDOWN_SLOT.to_owned())
            }
            Err(error) => Err(errors::route(&error, spec)),
        }
    }
}
