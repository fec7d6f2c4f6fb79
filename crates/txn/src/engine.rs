//! The engine of one worker. It owns the parts of this crate, and sends each transaction to the part that carries it out.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::OptionFuture;
use tokio::task::yield_now;
use weft_metrics::WorkerMetrics;
use weft_redis::resp::{Limits, Proto};
use weft_routing::plan::Way;
use weft_routing::route::{Place, Routed};
use weft_settings::config::{Config, TransactionConfig};
use weft_shards::topology::Topology;
use weft_shards::upstream::{Upstreams, call_written};

use crate::chain::{self, ChainTerms, Link, LinkResult};
use crate::coordinator::COMMANDS_AT_ONCE;
use crate::group::Groups;
use crate::hold::Hold;
use crate::keyspace::Keyspace;
use crate::outcome::{ExecError, Executed, require};
use crate::protocol::part::{Parts, divide, divide_if};
use crate::protocol::{Condition, LockKeys, TxnIds, condition, denial};
use crate::recovery::Recovery;
use crate::shards::Shards;
use crate::single;
use crate::snapshot::Snapshots;
use crate::wait::Waits;
use crate::wait::latch::Latches;
use crate::watch::exec;
use crate::watch::expiry::{if_alive, is_guarded_by_watch, life_check, life_condition, without_revivals};
use crate::watch::{Watch, Watches};

/// Carries out transactions, and the commands that must respect them.
pub struct Engine {
    /// Sends requests that no lock concerns.
    pub shards: Rc<Shards>,
    /// Finishes and shows the transactions of any proxy.
    pub recovery: Rc<Recovery>,
    /// WATCH.
    pub watches: Rc<Watches>,
    /// Reads over several participants.
    pub snapshots: Rc<Snapshots>,
    /// Commands about all keys.
    pub keyspace: Keyspace,
    /// What clients may send.
    pub limits: Limits,
    waits: Rc<Waits>,
    groups: Rc<Groups>,
    now: Cell<Instant>,
}

impl Engine {
    /// The engine of a worker. `ids` name its transactions, `counts` are its counters, `upstreams` has its connections. All workers share
    /// `latches`.
    pub fn new(
        upstreams: Rc<Upstreams>,
        topology: Topology,
        config: &'static Config,
        ids: TxnIds,
        counts: Arc<WorkerMetrics>,
        latches: Arc<Latches>,
    ) -> Rc<Self> {
        let shards = Rc::new(Shards::new(upstreams, topology, &config.transactions, ids, counts));
        let recovery = Rc::new(Recovery::new(Rc::clone(&shards), &config.sweep));
        let waits = Rc::new(Waits { shards: Rc::clone(&shards), recovery: Rc::clone(&recovery), latches });
        let snapshots = Rc::new(Snapshots::new(Rc::clone(&waits), config.upstream.leased_connections_max));
        Rc::new(Self {
            shards,
            recovery,
            watches: Rc::new(Watches::new(Rc::clone(&waits))),
            snapshots,
            keyspace: Keyspace::new(Rc::clone(&waits)),
            limits: Limits {
                bulk_bytes_max: u32::try_from(config.limits.bulk_bytes_max).unwrap_or(u32::MAX),
                inline_bytes_max: u32::try_from(config.limits.inline_bytes_max).unwrap_or(u32::MAX),
                ..Limits::default()
            },
            groups: Rc::new(Groups::new(Rc::clone(&waits))),
            waits,
            now: Cell::new(Instant::now()),
        })
    }

    /// Goes on with changed settings.
    pub fn configure(&self, config: &'static TransactionConfig) {
        self.shards.config.set(config);
    }

    /// The time of the last tick.
    #[inline]
    pub fn now(&self) -> Instant {
        self.now.get()
    }

    /// Sets the time. To be called a few times a second.
    pub fn tick(&self, now: Instant) {
        self.now.set(now);
        self.watches.park_due(now);
        self.groups.tick();
        self.shards.tick();
    }

    /// Carries out one command at its participant, respecting locks if `strict`.
    pub fn single(&self, command: Routed, proto: Proto, strict: bool) -> impl Future<Output = Result<Bytes, ExecError>> {
        single::command(&self.waits, command, proto, strict)
    }

    /// Runs one command if its static shard has no lock at all. Returns `None` if the caller has to run it in another way.
    pub fn single_if_unlocked(&self, command: Routed, proto: Proto) -> impl Future<Output = Result<Option<Bytes>, ExecError>> {
        single::if_unlocked(&self.waits, command, proto)
    }

    /// Carries out `commands`, all at one participant, in one atomic step.
    pub fn batch(&self, commands: &[Routed], proto: Proto) -> impl Future<Output = Result<Vec<Bytes>, ExecError>> {
        single::batch(&self.waits, commands, proto)
    }

    /// Like [`batch`](Self::batch), but a lock or a redirect ends it at once, with [`ExecError::LockWait`].
    pub fn try_batch(&self, commands: &[Routed], proto: Proto) -> impl Future<Output = Result<Vec<Bytes>, ExecError>> {
        single::try_batch(&self.waits, commands, proto)
    }

    /// Sends each command to its participant, without atomicity between them.
    pub fn scatter(&self, commands: Vec<Routed>, proto: Proto) -> impl Future<Output = Result<Vec<Bytes>, ExecError>> {
        single::scatter(&self.waits, commands, proto)
    }

    /// Like [`scatter`](Self::scatter), but returns the result of each command.
    pub fn scatter_each(&self, commands: Vec<Routed>, proto: Proto) -> impl Future<Output = Vec<Result<Bytes, ExecError>>> {
        single::scatter_each(&self.waits, commands, proto)
    }

    /// Holds each key at its place, exclusively if its flag is true. After an error, nothing is held.
    pub fn hold_keys(&self, keys: impl IntoIterator<Item = (Place, Bytes, bool)>) -> impl Future<Output = Result<Hold, ExecError>> {
        Hold::of_keys(&self.waits, keys)
    }

    /// Like [`hold_keys`](Self::hold_keys), for a transaction that has held some of the keys `earlier`. The caller must read those again.
    pub fn hold_more_keys(
        &self,
        earlier: Option<Hold>,
        keys: impl IntoIterator<Item = (Place, Bytes, bool)>,
    ) -> impl Future<Output = Result<Hold, ExecError>> {
        Hold::of_more_keys(&self.waits, earlier, keys)
    }

    /// One hold for each of the `sets`, which have no key in common. `None` unless all can be had soon.
    pub async fn hold_each(&self, sets: &[Parts]) -> Option<Vec<Hold>> {
        let mut locks = Vec::with_capacity(sets.len());
        for parts in sets {
            let mut keys = Vec::with_capacity(parts.len());
            for (place, part) in parts {
                keys.push((*place, self.shards.batch_of_part(*place, part, Proto::Resp2).ok()?.keys));
            }
            locks.push(keys);
        }
        Hold::of_each(&self.waits, &locks).await
    }

    /// Asks at once whether a lock is in the way of `command`.
    pub fn is_locked(&self, command: &Routed) -> impl Future<Output = bool> + use<> {
        let (place, batch) = (command.place, self.shards.batch_of(command.place, [command].into_iter(), &[], Proto::Resp2));
        let asked = self.shards.upstreams.primary(place.shard).zip(batch.ok()).map(|(node, batch)| {
            call_written(&node.shared(place.db, Proto::Resp2), 1, |out| out.extend_from_slice(LockKeys::against(&batch).exists().bytes()))
        });
        async move { OptionFuture::from(asked).await.flatten().is_some_and(|found| found.iter().any(|count| count != ":0\r\n")) }
    }

    /// Sends the `links` of a chain until the first has run. Returns the replies of those that have, or none if the server lacks the first
    /// one's script.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn run_chain(&self, links: &[&Link], terms: ChainTerms) -> Result<Vec<LinkResult>, ExecError> {
        chain::advance(&self.waits, links, terms).await
    }

    /// Like [`run_chain`](Self::run_chain) for plain commands, but a lock or a redirect ends it at once, with [`ExecError::LockWait`].
    pub fn try_chain(&self, links: &[&Link], proto: Proto) -> impl Future<Output = Result<Vec<LinkResult>, ExecError>> {
        chain::try_once(&self.waits, links, proto)
    }

    /// Carries out EXEC: `commands` on all their participants or on none, in the [atomic](Way::atomic) `way` of their plan.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn exec(&self, way: Way, commands: Vec<Routed>, proto: Proto) -> Result<Executed, ExecError> {
        if way != Way::OneShard && commands.len() > COMMANDS_AT_ONCE {
            yield_now().await;
        }
        // Boxed, so that a transaction over shards reserves no room for the other kinds.
        match way {
            Way::OneShard => {
                assert!(commands.windows(2).all(|pair| pair[0].place == pair[1].place), "one participant has all keys");
                single::counted(&self.waits, Box::pin(single::exec(&self.waits, &commands, proto)).await)
            }
            Way::Snapshot => {
                assert!(!commands.iter().any(Routed::writes), "a snapshot only reads");
                let tests: Vec<_> = commands.iter().map(denial::test_for).collect();
                let replies = Box::pin(self.snapshots.read(commands, proto)).await?;
                match replies.iter().zip(tests).find(|(reply, is_denial)| is_denial(reply)) {
                    Some((denial, _)) => Err(ExecError::Refused(denial.clone())),
                    None => Ok(Executed::Replies(replies)),
                }
            }
            Way::TwoPhase => self.groups.exec(divide(commands).into(), proto).await,
            _ => unreachable!("no other way commits commands as they are"),
        }
    }

    /// Like [`exec_if`](Self::exec_if), if no key of `watch` has changed.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn exec_watching(
        &self,
        mut commands: Vec<Routed>,
        mut conditions: Vec<Condition>,
        watch: Watch,
        proto: Proto,
    ) -> Result<Executed, ExecError> {
        let (mut revived, mut checked) = (0, 0);
        // A revival is a write, for which a cache would refuse a transaction that only reads.
        let may_revive = || {
            commands.iter().any(Routed::writes)
                || self.shards.may_lock(commands.iter().map(|one| &one.place).chain(watch.places().map(|(place, _)| place)))
        };
        // Rare: boxed, so that not every EXEC reserves room for it.
        if self.watches.expires_soon(&watch) {
            let Some(mut revivals) = Box::pin(self.watches.revivals(&commands, &watch)).await? else {
                return single::counted(&self.waits, Ok(self.shards.watch_lost()));
            };
            if may_revive() {
                for stale in revivals.extract_if(.., |revival| !is_guarded_by_watch(revival)) {
                    conditions.push(life_condition(&stale, conditions.len() as u32));
                }
                revived = revivals.len();
                commands.splice(..0, revivals);
            } else {
                checked = revivals.len();
                commands.extend(revivals.iter().map(life_check));
            }
        }
        let executed = exec::if_unchanged(&self.waits, commands, conditions, watch, proto).await?;
        Ok(if revived > 0 { Box::pin(without_revivals(executed, revived)).await } else { if_alive(executed, checked) })
    }

    /// Like [`exec`](Self::exec), if the `conditions` hold.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn exec_if(&self, way: Way, commands: Vec<Routed>, conditions: Vec<Condition>, proto: Proto) -> Result<Executed, ExecError> {
        if conditions.is_empty() {
            return self.exec(way, commands, proto).await;
        }
        let begun = tokio::time::Instant::now();
        if !commands.iter().any(|command| command.writes() || command.is_script()) {
            // Reads may run whatever the conditions say, and in the same snapshot.
            let reads = condition::probes(&conditions).chain(commands.iter().cloned()).collect();
            let mut probed = match Box::pin(self.exec(way, reads, proto)).await? {
                Executed::Replies(replies) => replies,
                executed => return Ok(executed),
            };
            let replies = probed.split_off(probed.len() - commands.len());
            require(&conditions, &probed)?;
            if !condition::may_be_apart(&conditions, &probed, begun.elapsed(), self.shards.abilities().expire_fields) {
                return Ok(Executed::Replies(replies));
            }
        }
        let parts = Rc::new(divide_if(commands, conditions));
        if let (1, Some((place, part))) = (parts.len(), parts.first_key_value())
            && let Some(executed) = Box::pin(single::exec_if(&self.waits, *place, part, proto)).await.transpose()
        {
            return single::counted(&self.waits, executed);
        }
        match self.groups.exec(Rc::clone(&parts), proto).await {
            Err(ExecError::Late) => {}
            executed => return executed,
        }
        let deadline = begun + self.shards.config.lock_wait_timeout;
        Box::pin(exec::exec_holding(&self.waits, Rc::unwrap_or_clone(parts), Watch::default(), proto, deadline)).await
    }
}
