//! The shards as `weft reshard` reaches them. It finds their primaries and finishes transactions as a proxy does.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use redis::aio::MultiplexedConnection;

use crate::config::{Config, Renewal, StaticConfig};
use crate::metrics::Metrics;
use crate::resp::Proto;
use crate::topology::layout::Layout;
use crate::topology::{Register, Tenure, Topology, connect_primary, renew_login};
use crate::txn::{Engine, TxnIds, gate};
use crate::upstream::{Handshake, Leased, Upstreams};

pub(super) struct Fleet {
    pub(super) config: &'static Config,
    pub(super) file: &'static StaticConfig,
    pub(super) topology: Topology,
    pub(super) register: Arc<Register>,
    pub(super) engine: Rc<Engine>,
    upstreams: Rc<Upstreams>,
    /// One connection to each shard. It is not made again within an attempt: another server may lack what the attempt relies on.
    controls: RefCell<HashMap<String, (MultiplexedConnection, Option<Tenure>)>>,
    /// How they are authenticated. The caller that sends AUTH takes the entry out meanwhile.
    renewals: RefCell<HashMap<String, Renewal>>,
}

impl Fleet {
    /// Its task ends with the runtime.
    pub(super) fn new(config: &'static Config, file: &'static StaticConfig, topology: Topology) -> Result<Self> {
        let register = Arc::clone(topology.register().context("the shards are not static")?);
        let (engine, upstreams) = engine(config, &topology);
        Ok(Self { config, file, topology, register, engine, upstreams, controls: RefCell::default(), renewals: RefCell::default() })
    }

    pub(super) fn layout(&self) -> Arc<Layout> {
        self.register.layout()
    }

    /// Begins another attempt.
    pub(super) fn reconnect(&self) {
        self.controls.take();
    }

    /// The connection for small requests to `shard`.
    pub(super) async fn control(&self, shard: &str) -> Result<MultiplexedConnection> {
        let map = self.topology.current();
        let tenure = map.shard_named(shard).and_then(|id| map.tenure(id)).cloned();
        let known = self.controls.borrow().get(shard).cloned();
        if let Some((mut server, first)) = known {
            ensure!(first == tenure, "the shard `{shard}` has another server");
            let renewal = self.renewals.borrow_mut().remove_entry(shard);
            if let Some((shard, mut renewal)) = renewal {
                renew_login(&mut server, &mut renewal).await?;
                self.renewals.borrow_mut().insert(shard, renewal);
            }
            return Ok(server);
        }
        self.renewals.borrow_mut().insert(shard.to_owned(), Renewal::new(&self.config.upstream.credentials));
        let mut server = connect_primary(&self.config.upstream, &map, shard).await.with_context(|| format!("shard `{shard}`"))?;
        redis::cmd("CLIENT").arg("SETNAME").arg(self.register.name()).exec_async(&mut server).await?;
        self.controls.borrow_mut().insert(shard.to_owned(), (server.clone(), tenure));
        Ok(server)
    }

    /// A connection for keys and values.
    pub(super) async fn lease(&self, shard: &str) -> Result<Leased> {
        self.upstreams.apply(self.topology.current());
        let node = self.upstreams.map().shard_named(shard).and_then(|id| self.upstreams.primary(id)).context("a shard is gone")?;
        let leased = node.lease_to_watch(0, Proto::Resp3, self.config.upstream.connect_timeout).await;
        let mut leased = leased.with_context(|| format!("shard `{shard}`"))?;
        leased.poison();
        Ok(leased)
    }

    /// Makes `next` the layout that follows `base`, unless another one is.
    pub(super) async fn decide(&self, base: &Layout, next: &Layout) -> Result<()> {
        let is_stored = self.register.store(base.decider(), base.epoch, next, &mut self.control(base.decider()).await?).await?;
        ensure!(is_stored, "the layout has changed meanwhile");
        self.register.obeys(next.epoch).await;
        Ok(())
    }

    /// Makes what `change` makes of the newest layout the next one, also while another run changes it.
    pub(super) async fn amend(&self, change: impl Fn(&Layout) -> Result<Layout>) -> Result<()> {
        loop {
            let base = self.layout();
            let decided = self.decide(&base, &change(&base)?).await;
            if decided.is_ok() || self.layout().epoch == base.epoch {
                return decided;
            }
        }
    }

    /// Returns when every shard has `layout`, which is decided.
    pub(super) async fn spread(&self, layout: &Layout) -> Result<()> {
        let stored = layout.members.iter().map(async |member| {
            let is_stored = self.register.store(&member.name, layout.epoch - 1, layout, &mut self.control(&member.name).await?).await;
            ensure!(is_stored.with_context(|| format!("shard `{}`", member.name))?, "the layout has changed meanwhile");
            Ok(())
        });
        try_join_all(stored).await.map(drop)
    }
}

/// An engine before the shards of `topology`, and its connections. Its task ends with the runtime.
pub(super) fn engine(config: &'static Config, topology: &Topology) -> (Rc<Engine>, Rc<Upstreams>) {
    let counts = Metrics::default().worker();
    let handshake = Handshake {
        credentials: config.upstream.credentials.clone(),
        role_check: topology.register().map(|_| gate::look().clone()),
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
