//! Makes this process obey the newest [layout](super).
//!
//! A command is routed once, and relies on that until it ends. So keys get other shards only while no command runs: the workers hold new
//! ones back and report when they have drained. While a switch may come, the deciding shard tells a task of each change (CLIENT TRACKING).
//! The name of that task's connection tells the mover, a `weft reshard` or `weft migrate`, which epoch this process obeys.
//!
//! | during a switch | then |
//! |---|---|
//! | the mover dies or stalls | after `hold_ms`, any proxy ends the switch at the deciding shard, and the keys stay |
//! | the deciding shard cannot be reached | after twice that time, clients go on; the moving slots are unavailable until the outcome is known |

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use redis::aio::MultiplexedConnection;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weft_redis::slot::Slot;
use weft_routing::slot_map::{Hold, Moves, SlotMap};
use weft_settings::config::ClusterConfig;
use weft_settings::node_addr::NodeAddr;

use super::register::{Register, key};
use super::{CLUSTER, Cluster, Layout, Mark, Phase};
use crate::topology::cluster::{Control, Failures};
use crate::topology::inquiry::{AskError, connect_primary, renew_login, set_name, tracker};
use crate::topology::published::Published;
use crate::topology::standalone::primaries::Primary;

/// The control plane of shards that have a layout.
pub(in crate::topology) struct Follower {
    register: Arc<Register>,
    published: Arc<Published>,
    /// The searches for primaries that have no task yet, and the others, by the names of their shards.
    new: HashMap<String, Primary>,
    running: HashMap<String, AbortHandle>,
    /// During a migration, the tasks that read the layout where no such search does.
    scouts: HashMap<String, AbortHandle>,
    /// The connection of [`Self::stay_listed`], by the name of its shard.
    presence: HashMap<String, MultiplexedConnection>,
    /// The control plane of the cluster, while that has the keys, and what wakes it.
    cluster: Option<AbortHandle>,
    wake: Arc<Notify>,
    tasks: JoinSet<()>,
}

impl Follower {
    pub(in crate::topology) fn new(register: Arc<Register>, published: Arc<Published>, wake: Arc<Notify>) -> Self {
        let (new, running, scouts, tasks) = Default::default();
        Self { register, published, new, running, scouts, presence: HashMap::new(), cluster: None, wake, tasks }
    }

    /// Asks every shard, also those that only the others know of. Returns the failures that waiting would not change.
    pub(in crate::topology) async fn survey(&mut self) -> Vec<(NodeAddr, AskError)> {
        let mut vettings = 0;
        loop {
            let layout = self.register.layout();
            // One side of a migration may have restarted with a layout from before the switch.
            join_all(scouted(&layout).iter().map(async |keeper| self.register.look_at(keeper, &mut None).await)).await;
            if self.register.layout().switches != layout.switches {
                continue;
            }
            if let Some(cluster) = layout.cluster.as_ref().filter(|_| !self.places_as(&layout))
                && let Err(failures) = self.enter_cluster(&layout, cluster).await
            {
                return failures;
            }
            self.apply(&layout, layout.is_switching().then_some(Hold::All));
            let looks = join_all(self.new.values_mut().map(|primary| primary.look(true))).await;
            match self.register.await_inquests().await {
                Ok(false) => {}
                Ok(true) => continue,
                Err(copy) => return vec![copy],
            }
            if vettings < VETTINGS_MAX && self.register.await_vetting().await {
                vettings += 1;
                continue;
            }
            let now = self.register.layout();
            if self.places_as(&now) && now.origin == layout.origin && scouted(&now) == scouted(&layout) {
                let mut failed: Vec<_> = looks.into_iter().filter_map(Result::err).filter(|(_, error)| error.is_lasting()).collect();
                failed.sort_by_key(|(address, _)| self.published.map.borrow().find(address));
                self.apply(&now, now.is_switching().then_some(Hold::All));
                return failed;
            }
        }
    }

    /// Writes the layout to the servers that lack it, from now on.
    pub(in crate::topology) async fn spread(&mut self) {
        self.register.begin_spreading();
        self.register.stamp_former_members().await;
        if self.published.silent.borrow().is_empty() {
            join_all(self.new.values_mut().map(|primary| primary.look(false))).await;
        }
    }

    /// Goes on until the task is aborted.
    pub(in crate::topology) async fn run(mut self) {
        self.tasks.spawn(report(Arc::clone(&self.register), Arc::clone(&self.published)));
        let mut known = self.register.known.subscribe();
        loop {
            self.spawn_searches();
            let layout = Arc::clone(&known.borrow_and_update());
            let (end, is_same) = (Instant::now() + 2 * layout.hold_max(), self.places_as(&layout));
            if layout.is_switching() || !is_same {
                tokio::select! {
                    _ = known.changed() => continue,
                    () = self.drain() => {}
                }
            }
            if !is_same {
                tracing::info!(epoch = layout.epoch, shards = layout.members.len(), "the shards have a new layout");
                // Each report of a mover is a new epoch, and must not begin the search for the servers again.
                let mut later = known.clone();
                tokio::select! {
                    _ = later.wait_for(|now| now.switches != layout.switches) => continue,
                    () = self.arrive(&layout) => {}
                }
            }
            tokio::select! {
                biased;
                _ = known.changed() => {}
                () = self.obey(&layout, end) => {}
            }
        }
    }

    fn spawn_searches(&mut self) {
        while self.tasks.try_join_next().is_some() {}
        self.running.extend(self.new.drain().map(|(name, primary)| (name, self.tasks.spawn(primary.follow()))));
    }

    /// Obeys `layout`, for ever. A switch holds clients back until `end` at the latest.
    async fn obey(&mut self, layout: &Layout, end: Instant) {
        self.apply(layout, layout.is_switching().then_some(Hold::All));
        self.spawn_searches();
        if layout.is_switching() {
            sleep_until(end).await;
            tracing::warn!(shard = layout.decider(), "cannot learn whether slots have moved; they are unavailable until the shard answers");
            if layout.migration.is_some() { self.doubt_all() } else { self.apply(&layout.in_doubt(), None) }
        }
        std::future::pending().await
    }

    /// Whether the keys are where `layout` has them, and have not been elsewhere meanwhile.
    fn places_as(&self, layout: &Layout) -> bool {
        let map = self.published.map.borrow();
        let is_same =
            if layout.cluster.is_some() { self.cluster.is_some() } else { map.places_like(&layout.map(&self.register.file.affinity)) };
        is_same && map.moves().switches == layout.switches
    }

    /// Finds the servers of `layout` if all of them are new, so that the first commands know their replicas and abilities.
    async fn arrive(&mut self, layout: &Layout) {
        let limit = self.register.upstream.connect_timeout;
        if let Some(cluster) = &layout.cluster {
            while self.enter_cluster(layout, cluster).await.is_err() {
                self.doubt_all();
                sleep(limit).await;
                self.drain().await;
            }
        } else if layout.members.iter().all(|member| !self.running.contains_key(&member.name)) {
            let _ = timeout(limit, self.stay_listed(layout)).await;
            self.apply(layout, Some(Hold::All));
            let _ = timeout(limit, join_all(self.new.values_mut().map(|primary| primary.look(true)))).await;
        }
    }

    /// Keeps a named connection to the deciding shard while that serves. A mover waits only for the proxies that CLIENT LIST shows, and
    /// idle workers do not connect to a new or renamed shard.
    async fn stay_listed(&mut self, layout: &Layout) -> Result<(), AskError> {
        let mut server = self.register.connect(layout.decider()).await?;
        set_name(&mut server, self.register.name()).await?;
        self.presence.insert(layout.decider().to_owned(), server);
        Ok(())
    }

    /// Hands the map over to the control plane of `cluster`. The workers must have drained, and stay held.
    async fn enter_cluster(&mut self, layout: &Layout, cluster: &Cluster) -> Result<(), Failures> {
        let upstream = &self.register.upstream;
        let mut control = Control::new(&ClusterConfig::of(cluster.seeds.clone()), upstream, Mark::Layout);
        {
            let mut search = pin!(control.find_map());
            // All proxies ask the nodes at the same moment.
            match timeout(2 * upstream.connect_timeout.max(layout.hold_max()), &mut search).await {
                Ok(found) => found?,
                Err(_) => {
                    self.doubt_all();
                    search.await?;
                    self.drain().await;
                }
            }
        }
        self.cluster.take().inspect(|task| task.abort());
        control.take_over(&self.published);
        self.apply(layout, Some(Hold::All));
        control.round().await;
        self.cluster = Some(self.tasks.spawn(control.run(Arc::clone(&self.wake))));
        Ok(())
    }

    /// Lets commands fail, until a layout is applied.
    fn doubt_all(&self) {
        self.published.change_map(|map| map.clone().with_moves(Moves { hold: None, is_in_doubt: true, ..map.moves() }));
    }

    /// Returns when no command runs, and none can begin.
    async fn drain(&self) {
        let drained = async |hold| {
            self.published.change_map(|map| map.clone().with_moves(Moves { hold: Some(hold), ..map.moves() }));
            let epoch = self.published.map.borrow().epoch();
            let _ = self.published.drained.subscribe().wait_for(|workers| workers.values().all(|drained| *drained >= epoch)).await;
        };
        if self.published.map.borrow().moves().hold != Some(Hold::All) {
            let _ = timeout(COURTESY, drained(Hold::New)).await;
        }
        drained(Hold::All).await;
    }

    /// Publishes the map of `layout`. If that places keys otherwise, the workers must have drained.
    fn apply(&mut self, layout: &Layout, hold: Option<Hold>) {
        let before = Arc::clone(&self.published.map.borrow());
        self.new.retain(|name, _| layout.member(name).is_some());
        self.presence.retain(|name, _| layout.member(name).is_some());
        self.running.extract_if(|name, _| layout.member(name).is_none()).for_each(|(_, task)| task.abort());
        if layout.cluster.is_none() {
            self.cluster.take().inspect(|task| task.abort());
            let gone = before.shards().iter().filter(|shard| layout.member(&shard.name).is_none());
            gone.for_each(|shard| self.published.forget(&shard.address));
        }
        let keepers = scouted(layout);
        self.scouts.extract_if(|name, _| !keepers.contains(name)).for_each(|(_, task)| task.abort());
        for keeper in keepers {
            self.scouts.entry(keeper).or_insert_with_key(|keeper| self.tasks.spawn(Arc::clone(&self.register).scout(keeper.clone())));
        }
        for member in layout.members.iter().filter(|member| !self.running.contains_key(&member.name)) {
            let search = || Primary::new(&self.register.shard(member), &self.register.upstream, &self.published, &self.register);
            self.new.entry(member.name.clone()).or_insert_with(search);
        }
        self.register.obeyed.send_replace(layout.epoch);
        self.published.change_map(|before| {
            let found = before.ids().zip(before.shards()).filter_map(|(id, shard)| Some((shard, before.primary_term(id)?.clone())));
            let map = if layout.cluster.is_some() { before.clone() } else { layout.map(&self.register.file.affinity) };
            let map = found.fold(map, |map, (shard, primary_term)| map.with_primary(&shard.name, shard.address.clone(), primary_term));
            let map: SlotMap = self.new.values().fold(map, |map, primary| primary.enter(map));
            let moves = Moves {
                placement: before.moves().placement + u64::from(!map.places_like(before) || before.moves().switches != layout.switches),
                switches: layout.switches,
                has_copies: layout.reshard.is_some(),
                reshard: layout.reshard_digest(),
                hold,
                is_in_doubt: false,
                databases: layout.cluster.as_ref().map(|cluster| cluster.databases),
                ..map.moves()
            };
            map.with_moves(moves)
        });
    }
}

/// The keepers of `layout` that need a scout.
fn scouted(layout: &Layout) -> Vec<String> {
    layout.keepers().into_iter().filter(|name| layout.migration.is_some() && layout.member(name).is_none()).collect()
}

/// Keeps in touch with the deciding shard whenever a switch may come.
async fn report(register: Arc<Register>, published: Arc<Published>) {
    let mut known = register.known.subscribe();
    let mut pause = RETRY_PAUSE_MIN;
    while known.wait_for(|layout| layout.is_alert()).await.is_ok() {
        let start = Instant::now();
        let reported = report_to_decider(&register, &published).await;
        // Only attempts that the server turns away at once are a load for it.
        if matches!(reported, Ok(()) | Err(AskError::NoPrimary)) || start.elapsed() > RETRY_PAUSE_MIN {
            pause = RETRY_PAUSE_MIN;
        }
        if reported.is_err() {
            sleep(pause).await;
            pause = (2 * pause).min(RETRY_PAUSE_MAX);
        }
    }
}

/// Ends when another server decides.
async fn report_to_decider(register: &Register, published: &Published) -> Result<(), AskError> {
    let (map, decider) = (Arc::clone(&published.map.borrow()), register.layout().decider().to_owned());
    let primary_term = |map: &SlotMap| map.primary_term(map.shard_named(&decider)?).cloned();
    let mut renewal = register.renewal(&decider).await?;
    let mut server =
        if decider == CLUSTER { register.connect(CLUSTER).await? } else { connect_primary(&register.upstream, &map, &decider).await? };
    let (mut obeyed, mut reported, mut switching_since) = (register.obeyed.subscribe(), String::new(), None);
    let (shard, heard) = (if decider == CLUSTER { map.owner(Slot::FIRST) } else { map.shard_named(&decider) }, Arc::new(Notify::new()));
    let tracking = async { tracker(&register.upstream, &map.shard(shard?)?.address, &key(&decider), Arc::clone(&heard)).await.ok() };
    let (mut tracking, mut notices) = (pin!(tracking.fuse()), None);
    loop {
        renew_login(&mut server, &mut renewal).await?;
        // Only a sample needs the run ID, and none is taken during a reshard.
        register.compare(&decider, "", &mut server).await?;
        let (layout, epoch) = (register.layout(), *obeyed.borrow_and_update());
        if !layout.is_alert() || layout.decider() != decider || primary_term(&published.map.borrow()) != primary_term(&map) {
            return Ok(());
        }
        let name = format!("{}-{epoch}{}", register.name(), if register.reaches_standby() { "" } else { Register::UNREADY });
        if std::mem::replace(&mut reported, name) != reported {
            set_name(&mut server, &reported).await?;
        }
        switching_since = layout.is_switching().then(|| switching_since.unwrap_or_else(Instant::now));
        if switching_since.is_some_and(|since| since.elapsed() > layout.hold_max()) {
            register.store(&decider, layout.epoch, &layout.in_phase(Phase::Copying), &mut server).await?;
        }
        let pause = match notices {
            Some(_) => POLL_BESIDE_NOTICES,
            None if layout.is_switching() => POLL / 10,
            None => POLL,
        };
        tokio::select! {
            _ = timeout(pause, obeyed.changed()) => {}
            () = heard.notified() => {}
            tracker = &mut tracking => notices = tracker,
        }
    }
}

/// A server without the layout is judged by the file, and again by what the other shards have stored. A reshard must not keep that going.
const VETTINGS_MAX: usize = 3;

/// How often a deciding shard is asked that sends no notices. The first proxy that drains waits so long for the last.
const POLL: Duration = Duration::from_millis(10);

/// How often one is asked that does, because they may cease. Hundreds of proxies that asked every millisecond would fill its core.
const POLL_BESIDE_NOTICES: Duration = Duration::from_millis(250);

/// The pause before a deciding shard is connected to again. It doubles with each failure in a row.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(400);

/// How long [`Hold::New`] lasts at most.
const COURTESY: Duration = Duration::from_millis(200);
