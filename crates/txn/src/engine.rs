//! The engine of one worker. It owns the parts of this crate, and sends each transaction to the part that carries it out.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use tokio::task::yield_now;
use weft_metrics::WorkerMetrics;
use weft_redis::resp::{Limits, Proto};
use weft_routing::route::{self, Place, Routed};
use weft_settings::config::{Config, TransactionConfig};
use weft_shards::topology::Topology;
use weft_shards::upstream::Upstreams;

use crate::coordinator::{Attempts, COMMANDS_AT_ONCE};
use crate::group::{Admitted, Groups};
use crate::hold::databases;
use crate::hold::shared::SharedHolds;
use crate::keyspace::Keyspace;
use crate::outcome::{ExecError, Executed, require};
use crate::protocol::part::{Parts, divide, divide_if};
use crate::protocol::{Condition, TxnIds, condition, denial, eviction};
use crate::recovery::Recovery;
use crate::shards::Shards;
use crate::single;
use crate::snapshot::Snapshots;
use crate::wait::Waits;
use crate::wait::latch::Latches;
use crate::watch::{Watch, Watches, exec};

/// Commands that run atomically, and what must hold for them to run.
pub struct Transaction {
    /// In the client's order. Each has all of its keys at one participant.
    pub commands: Vec<Routed>,
    /// If one is unmet, the transaction fails with [`ExecError::Unmet`].
    pub conditions: Vec<Condition>,
    /// If one of its keys has changed, the result is [`Executed::WatchBroken`].
    pub watch: Option<Watch>,
}

impl Transaction {
    /// A transaction without conditions and without a watch.
    pub fn of(commands: Vec<Routed>) -> Self {
        Self { commands, conditions: Vec::new(), watch: None }
    }
}

/// Runs transactions.
pub struct Engine {
    /// Sends requests that no lock concerns.
    pub shards: Rc<Shards>,
    /// Finishes and shows the transactions of any proxy.
    pub recovery: Rc<Recovery>,
    /// WATCH.
    pub watches: Rc<Watches>,
    /// Reads over several participants.
    pub snapshots: Rc<Snapshots>,
    /// Locks that keep the order of pipelines.
    pub shared_holds: Rc<SharedHolds>,
    /// Commands about all keys.
    pub keyspace: Keyspace,
    /// What clients may send.
    pub limits: Limits,
    /// Waits for locks. Plain commands ([`single`]), [chains](crate::chain) and [holds](crate::hold) need it too.
    pub waits: Rc<Waits>,
    groups: Rc<Groups>,
    /// How many databases a static shard has.
    databases: u16,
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
            shared_holds: Rc::new(SharedHolds::new(Rc::clone(&waits))),
            keyspace: Keyspace::new(Rc::clone(&waits)),
            limits: Limits {
                bulk_bytes_max: u32::try_from(config.limits.bulk_bytes_max).unwrap_or(u32::MAX),
                inline_bytes_max: u32::try_from(config.limits.inline_bytes_max).unwrap_or(u32::MAX),
                ..Limits::default()
            },
            groups: Rc::new(Groups::new(Rc::clone(&waits))),
            waits,
            databases: config.topology.databases(),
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

    /// Runs `transaction` at all of its participants or at none. The replies are for a client of `proto`.
    pub async fn execute(&self, transaction: Transaction, proto: Proto) -> Result<Executed, ExecError> {
        let Transaction { commands, conditions, watch } = transaction;
        match watch {
            Some(watch) => self.watches.exec(commands, conditions, watch, proto).await,
            None if conditions.is_empty() => self.without_conditions(commands, proto).await,
            // Rare ways are boxed, so that the future of a usual transaction reserves no room for them.
            None => Box::pin(self.with_conditions(commands, conditions, proto)).await,
        }
    }

    /// Like [`execute`](Self::execute), for commands that may [leave their database](Routed::may_leave_database).
    pub async fn execute_with_scripts(&self, transaction: Transaction, proto: Proto) -> Result<Executed, ExecError> {
        // At a server that takes no locks, none can stand in for a watch.
        let takes_locks = || self.shards.refuse_unfit([&transaction.commands[0].place].into_iter(), || false).is_ok();
        if !transaction.commands.iter().any(Routed::may_leave_database) || !takes_locks() {
            return self.execute(transaction, proto).await;
        }
        let Transaction { commands, conditions, watch } = transaction;
        let exec = databases::exec(&self.waits, &commands, &conditions, watch.unwrap_or_default(), self.databases, proto);
        single::counted(&self.waits, Box::pin(exec).await)
    }

    /// Like [`single::batch`], for such `commands` outside a transaction.
    pub async fn batch_with_scripts(&self, commands: &[Routed], proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        if !commands.iter().any(Routed::may_leave_database) {
            return single::batch(&self.waits, commands, proto).await;
        }
        Box::pin(databases::run(&self.waits, commands, self.databases, proto)).await
    }

    /// Lets a static shard run `command`, a MOVE to `destination`, when neither of its two keys is locked.
    pub async fn move_key(&self, command: Routed, destination: Place, proto: Proto) -> Result<Bytes, ExecError> {
        databases::move_key(&self.waits, command, destination, proto).await
    }

    async fn without_conditions(&self, commands: Vec<Routed>, proto: Proto) -> Result<Executed, ExecError> {
        if !route::are_several(commands.iter().map(|command| &command.place)) {
            return single::counted(&self.waits, Box::pin(single::exec(&self.waits, &commands, proto)).await);
        }
        if commands.len() > COMMANDS_AT_ONCE {
            yield_now().await;
        }
        if commands.iter().any(Routed::writes) {
            return self.two_phase(&divide(commands).into(), proto).await;
        }
        let tests: Vec<_> = commands.iter().map(denial::test_for).collect();
        let replies = Box::pin(self.snapshots.read(commands, proto)).await?;
        match replies.iter().zip(tests).find(|(reply, is_denial)| is_denial(reply)) {
            Some((denial, _)) => Err(ExecError::Refused(denial.clone())),
            None => Ok(Executed::Replies(replies)),
        }
    }

    /// The two-phase commit. A transaction that has to wait for its admission may commit in a group with others that wait.
    async fn two_phase(&self, parts: &Rc<Parts>, proto: Proto) -> Result<Executed, ExecError> {
        self.shards.refuse_unfit(parts.keys(), || !eviction::is_harmless(parts))?;
        match self.groups.admit(parts, proto).await? {
            Admitted::Alone(admission, deadline) => Attempts::new(&self.waits, parts, proto, admission, deadline).run().await,
            Admitted::InGroup(executed) => Ok(executed),
        }
    }

    /// Tries the cheapest way that suits the commands, and the next one if that cannot check all `conditions` at one moment.
    async fn with_conditions(&self, commands: Vec<Routed>, conditions: Vec<Condition>, proto: Proto) -> Result<Executed, ExecError> {
        let begun = tokio::time::Instant::now();
        if !commands.iter().any(|command| command.writes() || command.is_script()) {
            // Reads may run whatever the conditions say, and in the same snapshot.
            let reads = condition::probes(&conditions).chain(commands.iter().cloned()).collect();
            let mut probed = match Box::pin(self.without_conditions(reads, proto)).await? {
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
        match self.two_phase(&parts, proto).await {
            Err(ExecError::Late) => {}
            executed => return executed,
        }
        let deadline = begun + self.shards.config.lock_wait_timeout;
        Box::pin(exec::lock_first(&self.waits, Rc::unwrap_or_clone(parts), Watch::default(), proto, deadline)).await
    }
}
