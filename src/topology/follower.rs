//! Makes this process obey the newest [layout](super::layout).
//!
//! A command is routed once, and relies on that until it ends. So keys get other shards only while no command runs: the workers hold new
//! ones back and report when they have drained. While a reshard runs, a task asks the deciding shard often. The name of its connection tells
//! `weft reshard` which epoch this process obeys.
//!
//! | during a switch | then |
//! |---|---|
//! | `weft reshard` dies or stalls | after `hold_ms`, any proxy ends the switch at the deciding shard, and the keys stay |
//! | the deciding shard cannot be reached | after twice that time, clients go on; the moving slots are unavailable until the outcome is known |

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::facts::Unfit;
use super::inquiry::{AskError, connect_primary, renew_login};
use super::layout::{Layout, Phase};
use super::primaries::Primary;
use super::published::Published;
use super::register::Register;
use super::slot_map::{Hold, Moves, SlotMap};
use crate::config::{Renewal, UpstreamConfig};
use crate::node_addr::NodeAddr;

/// The control plane of static shards.
pub(super) struct Follower {
    register: Arc<Register>,
    published: Arc<Published>,
    upstream: UpstreamConfig,
    /// The searches for primaries that have no task yet, and the others, by the names of their shards.
    new: HashMap<String, Primary>,
    running: HashMap<String, AbortHandle>,
    tasks: JoinSet<()>,
}

impl Follower {
    pub(super) fn new(register: Arc<Register>, published: Arc<Published>, upstream: UpstreamConfig) -> Self {
        Self { register, published, upstream, new: HashMap::new(), running: HashMap::new(), tasks: JoinSet::new() }
    }

    /// Asks every shard, also those that only the others know of. Returns the failures that waiting would not change.
    pub(super) async fn survey(&mut self) -> Vec<(NodeAddr, AskError)> {
        loop {
            let (layout, was_confirmed) = (self.register.layout(), self.register.is_confirmed());
            self.apply(&layout, layout.is_switching().then_some(Hold::All));
            let looks = join_all(self.new.values_mut().map(|primary| primary.look(true))).await;
            // A server that has only lost the layout may have been sampled by the file, and refused, before another one told the layout.
            let is_refused = |look: &Result<(), (NodeAddr, AskError)>| matches!(look, Err((_, AskError::Unfit(Unfit::Layout(_)))));
            if !was_confirmed && self.register.is_confirmed() && looks.iter().any(is_refused) {
                continue;
            }
            if self.register.layout().map(&[]).places_like(&layout.map(&[])) && self.register.layout().origin == layout.origin {
                let mut failed: Vec<_> = looks.into_iter().filter_map(Result::err).filter(|(_, error)| error.is_lasting()).collect();
                failed.sort_by_key(|(address, _)| self.published.map.borrow().find(address));
                let layout = self.register.layout();
                self.apply(&layout, layout.is_switching().then_some(Hold::All));
                return failed;
            }
        }
    }

    /// Writes the layout to the servers that lack it, from now on.
    pub(super) async fn spread(&mut self) {
        self.register.spreads.store(true, Ordering::Relaxed);
        if self.published.silent.borrow().is_empty() {
            join_all(self.new.values_mut().map(|primary| primary.look(false))).await;
        }
    }

    /// Goes on until the task is aborted.
    pub(super) async fn run(mut self) {
        self.tasks.spawn(report(Arc::clone(&self.register), Arc::clone(&self.published), self.upstream.clone()));
        let mut known = self.register.known.subscribe();
        loop {
            self.spawn_searches();
            let layout = Arc::clone(&known.borrow_and_update());
            tokio::select! {
                _ = known.changed() => {}
                () = self.obey(&layout) => {}
            }
        }
    }

    fn spawn_searches(&mut self) {
        while self.tasks.try_join_next().is_some() {}
        self.running.extend(self.new.drain().map(|(name, primary)| (name, self.tasks.spawn(primary.follow()))));
    }

    /// Obeys `layout`, for ever.
    async fn obey(&mut self, layout: &Layout) {
        let end = Instant::now() + 2 * hold_max(layout);
        let is_same = self.published.map.borrow().places_like(&layout.map(&self.register.file.affinity));
        if layout.is_switching() || !is_same {
            self.drain().await;
        }
        if !is_same {
            tracing::info!(epoch = layout.epoch, shards = layout.members.len(), "the shards have a new layout");
        }
        self.apply(layout, layout.is_switching().then_some(Hold::All));
        self.spawn_searches();
        if layout.is_switching() {
            sleep_until(end).await;
            tracing::warn!(shard = layout.decider(), "cannot learn whether slots have moved; they are unavailable until the shard answers");
            self.apply(&layout.in_doubt(), None);
        }
        std::future::pending().await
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
        self.running.extract_if(|name, _| layout.member(name).is_none()).for_each(|(_, task)| task.abort());
        let gone = before.shards().iter().filter(|shard| layout.member(&shard.name).is_none());
        gone.for_each(|shard| self.published.forget(&shard.address));
        for member in layout.members.iter().filter(|member| !self.running.contains_key(&member.name)) {
            let search = || Primary::new(&self.register.shard(member), &self.upstream, &self.published, &self.register);
            self.new.entry(member.name.clone()).or_insert_with(search);
        }
        self.register.obeyed.send_replace(layout.epoch);
        self.published.change_map(|before| {
            let found = before.ids().zip(before.shards()).filter_map(|(id, shard)| Some((shard, before.tenure(id)?.clone())));
            let map = layout.map(&self.register.file.affinity);
            let map = found.fold(map, |map, (shard, tenure)| map.with_primary(&shard.name, shard.address.clone(), tenure));
            let map: SlotMap = self.new.values().fold(map, |map, primary| primary.enter(map));
            let placement = before.moves().placement + u64::from(!map.places_like(before));
            map.with_moves(Moves { placement, switches: layout.switches, has_copies: layout.reshard.is_some(), hold })
        });
    }
}

/// Keeps in touch with the deciding shard whenever a reshard runs.
async fn report(register: Arc<Register>, published: Arc<Published>, upstream: UpstreamConfig) {
    let mut known = register.known.subscribe();
    while known.wait_for(|layout| layout.mover() != 0).await.is_ok() {
        if report_to_decider(&register, &published, &upstream).await.is_err() {
            sleep(5 * POLL).await;
        }
    }
}

/// Ends when another server decides.
async fn report_to_decider(register: &Register, published: &Published, upstream: &UpstreamConfig) -> Result<(), AskError> {
    let (map, decider) = (Arc::clone(&published.map.borrow()), register.layout().decider().to_owned());
    let tenure = |map: &SlotMap| map.tenure(map.shard_named(&decider)?).cloned();
    let mut renewal = Renewal::new(&upstream.credentials);
    let mut server = connect_primary(upstream, &map, &decider).await?;
    let (mut obeyed, mut reported, mut switching_since) = (register.obeyed.subscribe(), 0, None);
    loop {
        renew_login(&mut server, &mut renewal).await?;
        // Only a sample needs the run ID, and none is taken during a reshard.
        register.compare(&decider, "", &mut server).await?;
        let (layout, epoch) = (register.layout(), *obeyed.borrow_and_update());
        if layout.mover() == 0 || layout.decider() != decider || tenure(&published.map.borrow()) != tenure(&map) {
            return Ok(());
        }
        if std::mem::replace(&mut reported, epoch) != epoch {
            redis::cmd("CLIENT").arg("SETNAME").arg(format!("{}-{epoch}", register.name())).exec_async(&mut server).await?;
        }
        switching_since = layout.is_switching().then(|| switching_since.unwrap_or_else(Instant::now));
        if switching_since.is_some_and(|since| since.elapsed() > hold_max(&layout)) {
            register.store(&decider, layout.epoch, &layout.in_phase(Phase::Copying), &mut server).await?;
        }
        let _ = timeout(if layout.is_switching() { POLL / 10 } else { POLL }, obeyed.changed()).await;
    }
}

fn hold_max(layout: &Layout) -> Duration {
    Duration::from_millis(layout.reshard.as_ref().map_or(0, |reshard| reshard.hold_ms))
}

/// How often the deciding shard is asked. The first proxy that drains waits so long for the last.
const POLL: Duration = Duration::from_millis(10);

/// How long [`Hold::New`] lasts at most.
const COURTESY: Duration = Duration::from_millis(200);
