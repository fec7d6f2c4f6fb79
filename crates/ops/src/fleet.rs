//! The shards as a command reaches them that changes their layout. It finds their primaries and finishes transactions as a proxy does.

pub(crate) mod proxies;
pub(crate) mod switch;

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::future::{join_all, try_join_all};
use redis::aio::MultiplexedConnection;
use weft_doctor::{Finding, writers_at};
use weft_metrics::Metrics;
use weft_routing::primary_term::PrimaryTerm;
use weft_settings::config::{Config, Renewal};
use weft_shards::topology::layout::{CLUSTER, Layout, Side};
use weft_shards::topology::{AskError, Register, ServerFacts, Topology, connect_primary, introduce, renew_login, set_name};
use weft_shards::upstream::{Handshake, Upstreams};
use weft_txn::{Engine, TxnIds, lock_set};

use crate::copier::{HEARTBEAT, Server, Servers};

pub(crate) struct Fleet {
    pub(crate) config: &'static Config,
    pub(crate) topology: Topology,
    pub(crate) register: Arc<Register>,
    pub(crate) engine: Rc<Engine>,
    upstreams: Rc<Upstreams>,
    /// One connection to each shard. A reshard makes none again within an attempt: another server may lack what that relies on.
    controls: Rc<Controls>,
    /// How they are authenticated. The caller that sends AUTH takes the entry out meanwhile.
    renewals: RefCell<HashMap<String, Renewal>>,
}

type Controls = RefCell<HashMap<String, (MultiplexedConnection, Option<PrimaryTerm>)>>;

impl Fleet {
    /// Its tasks end with the runtime.
    pub(crate) fn new(config: &'static Config, topology: Topology) -> Result<Self> {
        let register = Arc::clone(topology.register().context("the shards are not static")?);
        let (engine, upstreams) = engine(config, &topology);
        let controls = Rc::default();
        tokio::task::spawn_local(keep_alive(Rc::clone(&controls)));
        Ok(Self { config, topology, register, engine, upstreams, controls, renewals: RefCell::default() })
    }

    pub(crate) fn layout(&self) -> Arc<Layout> {
        self.register.layout()
    }

    /// Begins another attempt.
    pub(crate) fn reconnect(&self) {
        self.controls.take();
    }

    /// The connection for small requests to `shard`, which serves or is one of the layout's keepers.
    pub(crate) async fn control(&self, shard: &str) -> Result<MultiplexedConnection> {
        let map = self.topology.current();
        let primary_term = map.shard_named(shard).and_then(|id| map.primary_term(id)).cloned();
        let known = self.controls.borrow().get(shard).cloned();
        // Each switch of a migration ends the primary terms.
        if let Some((mut server, first)) = known.filter(|(_, first)| first == &primary_term || self.layout().migration.is_none()) {
            ensure!(first == primary_term, "the shard `{shard}` has another server");
            let renewal = self.renewals.borrow_mut().remove_entry(shard);
            if let Some((shard, mut renewal)) = renewal {
                renew_login(&mut server, &mut renewal).await?;
                self.renewals.borrow_mut().insert(shard, renewal);
            }
            return Ok(server);
        }
        let renewal = self.register.renewal(shard).await?;
        self.renewals.borrow_mut().insert(shard.to_owned(), renewal);
        let server = match map.shard_named(shard).and_then(|id| map.shard(id)) {
            // Just after a switch, the search for its primary is not over.
            _ if self.layout().migration.is_some() && primary_term.as_ref().is_some_and(|it| it.server().is_none()) => {
                self.register.connect(shard).await
            }
            Some(_) if primary_term.is_some() => connect_primary(&self.config.upstream, &map, shard).await,
            Some(node) => introduce(&self.config.upstream, &node.address).await.map(|(server, _)| server),
            None => self.register.connect(shard).await,
        };
        let mut server = server.map_err(|error| anyhow!("shard `{shard}`: {error}"))?;
        set_name(&mut server, self.register.name()).await?;
        self.controls.borrow_mut().insert(shard.to_owned(), (server.clone(), primary_term));
        Ok(server)
    }

    /// A connection for the keys and values of `shard`.
    pub(crate) async fn lease(&self, shard: &str) -> Result<Server> {
        self.upstreams.apply(self.topology.current());
        let (id, node) =
            self.upstreams.map().shard_named(shard).and_then(|id| Some((id, self.upstreams.primary(id)?))).context("a shard is gone")?;
        let server = Server::connect(id, shard.to_owned(), node, &self.config.upstream, self.topology.replication()).await?;
        server.with_context(|| format!("cannot connect to the shard `{shard}`"))
    }

    /// Connections under `name` for the keys and values of `side`. No fence stops them.
    pub(crate) async fn connect(&self, side: &Side, name: &str) -> Result<Servers> {
        let map = self.register.map_of(side).await.map_err(|error| anyhow!("{}: {error}", side.text()))?;
        let mut servers = Servers::connect(&self.config.upstream, self.topology.replication(), map, name).await?;
        servers.database_count = side.cluster.as_ref().map(|cluster| cluster.databases);
        Ok(servers)
    }

    /// How many keys clients have at the `serving` side, as DBSIZE counts them. If that fails, it includes weft's own.
    pub(crate) async fn count_keys(&self, serving: &Servers) -> u64 {
        let databases = BTreeSet::from_iter(serving.all.iter().flat_map(Server::sizes).map(|(db, _)| db));
        match try_join_all(databases.iter().map(|db| self.engine.keyspace.sizes(*db))).await {
            Ok(sizes) => sizes.into_iter().flatten().map(i64::unsigned_abs).fold(0, u64::saturating_add),
            Err(_) => serving.sum(Server::size),
        }
    }

    /// The layout that its decider has now.
    pub(crate) async fn ask(&self) -> Result<Arc<Layout>> {
        let decider = self.layout().decider().to_owned();
        self.at(&decider, async |server| self.register.compare(&decider, "", server).await).await?;
        if self.register.ensure_layout_source().is_err() {
            // The server may have been too slow for the first look, which would have told its run.
            let with_run = async |server: &mut MultiplexedConnection| {
                let info: String = redis::cmd("INFO").query_async(server).await?;
                self.register.compare(&decider, &ServerFacts::from_info(&info).ok_or(AskError::NotRedis)?.run_id, server).await
            };
            self.at(&decider, with_run).await?;
        }
        Ok(self.layout())
    }

    /// Stores `layout` at `keeper`, unless that has an epoch above `base`. Returns whether it has `layout` now.
    pub(crate) async fn store(&self, keeper: &str, base: u64, layout: &Layout) -> Result<bool> {
        self.at(keeper, async |server| self.register.store(keeper, base, layout, server).await).await
    }

    /// The result of `request` at `keeper`. A cluster is asked once more, because the slot of its layout may have moved.
    async fn at<T>(&self, keeper: &str, request: impl AsyncFn(&mut MultiplexedConnection) -> Result<T, AskError>) -> Result<T> {
        let mut result = request(&mut self.control(keeper).await?).await;
        if result.is_err() && keeper == CLUSTER {
            self.controls.borrow_mut().remove(keeper);
            result = request(&mut self.control(keeper).await?).await;
        }
        result.map_err(|error| anyhow!("shard `{keeper}`: {error}"))
    }

    /// Makes `next` the layout that follows `base`, unless another one is.
    pub(crate) async fn decide(&self, base: &Layout, next: &Layout) -> Result<()> {
        ensure!(self.store(base.decider(), base.epoch, next).await?, "the layout has changed meanwhile");
        self.register.obeys(next.epoch).await;
        Ok(())
    }

    /// Makes what `change` makes of the newest layout the next one, also while another run changes it.
    pub(crate) async fn amend(&self, change: impl Fn(&Layout) -> Result<Layout>) -> Result<Layout> {
        loop {
            let base = self.layout();
            let next = change(&base)?;
            let decided = self.decide(&base, &next).await;
            if decided.is_ok() || self.layout().epoch == base.epoch {
                return decided.map(|()| next);
            }
        }
    }

    /// Returns when every keeper has `layout`, which is decided, or a later one of the same mover.
    pub(crate) async fn spread(&self, layout: &Layout) -> Result<()> {
        let stored = try_join_all(layout.keepers().iter().map(|keeper| self.store(keeper, layout.epoch - 1, layout))).await?;
        ensure!(!stored.contains(&false) || self.layout().mover() == layout.mover(), "the layout has changed meanwhile");
        Ok(())
    }

    /// The newest layout, if it names `mover`.
    pub(crate) fn own(&self, mover: u64) -> Result<Layout> {
        Some(Layout::clone(&self.layout())).filter(|layout| layout.mover() == mover).context("the layout has changed meanwhile")
    }

    /// The shards that serve and get writes that bypass weft; see [`writers_at`].
    pub(crate) async fn writers(&self, samples: bool) -> Result<Vec<Finding>> {
        let (map, serving) = (self.topology.current(), self.shards());
        let asked = map.shards().iter().filter(|shard| serving.contains(&shard.name)).map(async |shard| {
            writers_at(&self.config.upstream, &shard.address, samples).await.map_err(|error| anyhow!("shard `{}`: {error}", shard.name))
        });
        Ok(try_join_all(asked).await?.into_iter().flatten().collect())
    }

    /// The names of the shards that serve. A cluster lists a failed primary for some time after its replica has taken over.
    pub(crate) fn shards(&self) -> Vec<String> {
        let (map, silent) = (self.topology.current(), self.topology.silent());
        let live = map.shards().iter().filter(|shard| map.is_serving(&shard.address) || !silent.contains(&shard.address));
        live.map(|shard| shard.name.clone()).collect()
    }
}

/// Keeps a server's `timeout` from closing one of `controls`.
async fn keep_alive(controls: Rc<Controls>) {
    loop {
        let servers = Vec::from_iter(controls.borrow().values().map(|(server, _)| server.clone()));
        let beats = servers.into_iter().map(async |mut server| redis::cmd("TIME").exec_async(&mut server).await);
        let _ = tokio::join!(tokio::time::timeout(HEARTBEAT, join_all(beats)), tokio::time::sleep(HEARTBEAT));
    }
}

/// An engine before the shards of `topology`, and its connections. Its task ends with the runtime.
pub(crate) fn engine(config: &'static Config, topology: &Topology) -> (Rc<Engine>, Rc<Upstreams>) {
    let counts = Metrics::default().worker();
    let handshake = Handshake {
        credentials: config.upstream.credentials.clone(),
        role_check: topology.register().map(|_| lock_set::role_check()),
        register: topology.register().cloned(),
        ..Handshake::default()
    };
    let upstreams = Upstreams::new(topology.current(), handshake, config.upstream.clone(), Arc::clone(&counts));
    // It begins no transaction of its own.
    let engine = Engine::new(Rc::clone(&upstreams), topology.clone(), config, TxnIds::new(0, 0), counts, Arc::default());
    let (followed, following) = (topology.clone(), Rc::clone(&upstreams));
    tokio::task::spawn_local(async move {
        loop {
            if tokio::time::timeout(TICK, followed.changed_since(following.map().epoch())).await.is_ok() {
                following.apply(followed.current());
            }
            following.check_timeouts(Instant::now());
        }
    });
    (engine, upstreams)
}

const TICK: Duration = Duration::from_millis(100);
