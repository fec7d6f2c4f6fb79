//! Asks Redis Sentinel which server is the primary of a static shard.
//!
//! The sentinels are asked at the start, after each event of a failover that one of them tells, after other hints, and now and then. All
//! are asked at once, with `SENTINEL GET-MASTER-ADDR-BY-NAME`. Only that names the new primary from its promotion on. A server that they
//! name is asked for its role before it replaces the known one.
//!
//! | the answers | the primary |
//! |---|---|
//! | more than half of all sentinels name one address | that address, also if it does not answer; not if it is a replica |
//! | fewer agree | the address that most of them name, if it answers as a primary |
//! | several addresses are named equally often | the one that answers as a primary; then the higher epoch, as among sentinels; then the known one |
//! | none answers, or none of this gives a primary | the known one |
//!
//! No epoch is remembered, because sentinels that lose their files begin with 0 again.
//!
//! A sentinel that the majority has outvoted is *stale* until it names another address. It does not win because the others are away. Its
//! answer counts only if no other answers and the known server is no primary any more.
//!
//! The sentinels name a replica about a second after they have promoted it. In a planned failover the old primary takes writes meanwhile,
//! and these are lost. So weft leaves it earlier, when the leader tells that it has chosen the replica ([`Sentinels::is_replacing`]).

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, warn};
use weft_settings::config::{SentinelConfig, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use crate::topology::inquiry::{AskError, ask_primary, connect, subscriber};
use crate::topology::replication::Roll;
use crate::transport::dns;

/// The sentinels of one shard.
pub(in crate::topology) struct Sentinels {
    config: SentinelConfig,
    /// How to connect to them, and to the servers that they name.
    upstream: UpstreamConfig,
    servers: UpstreamConfig,
    /// The primary in use.
    known: Option<NodeAddr>,
    /// Until then, only a hint makes them be asked again.
    due: Instant,
    /// What the stale sentinels name, by their places in the configuration.
    stale: HashMap<usize, NodeAddr>,
    is_silent: bool,
    /// What they have last told of the replicas.
    roll: Option<Roll>,
    /// When they have last named another primary, and since when no majority answers.
    elected: Option<Instant>,
    lost: Option<Instant>,
    /// The listeners note here which primary a sentinel is about to replace. Every other event marks it as changed.
    replaced: watch::Receiver<Replaced>,
    /// A task for each sentinel, which hears of failovers.
    _listeners: JoinSet<()>,
}

/// A primary for which a sentinel has chosen a successor, and when it told so.
type Replaced = Option<(NodeAddr, Instant)>;

/// The answer of one sentinel.
struct Vote {
    /// Its place in the configuration.
    sentinel: usize,
    address: NodeAddr,
    epoch: u64,
    /// `None` if weft's user may not ask for it.
    roll: Option<Roll>,
}

/// A server or another sentinel, as a sentinel describes it.
pub(in crate::topology) type Instance = HashMap<String, String>;

pub(in crate::topology) fn address_of(instance: &Instance) -> Option<NodeAddr> {
    NodeAddr::new(instance.get("ip")?, instance.get("port")?.parse().ok()?)
}

/// The replicas that a sentinel knows. It also remembers each reader of the stream for ever, but could promote none: they have no port.
pub(in crate::topology) struct KnownReplicas {
    pub(in crate::topology) listed: Vec<Instance>,
    /// How many it counts and does not list, because they have `replica-announced no`.
    pub(in crate::topology) hidden: usize,
}

impl KnownReplicas {
    /// From the replies to SENTINEL MASTER and SENTINEL REPLICAS.
    pub(in crate::topology) fn new(master: &Instance, mut listed: Vec<Instance>) -> Self {
        let hidden = count_of_replicas(master).unwrap_or(0).saturating_sub(listed.len());
        listed.retain(|replica| replica.get("port").is_none_or(|port| port != "0"));
        Self { listed, hidden }
    }

    fn roll(&self) -> Roll {
        let reached = self.listed.iter().filter(|replica| replica.get("runid").is_none_or(|run| !run.is_empty()));
        Roll {
            replicas: self.hidden.saturating_add(self.listed.len()),
            unreached: self.listed.len() - reached.clone().count(),
            addresses: reached.filter_map(address_of).collect(),
            ..Roll::default()
        }
    }
}

fn count_of_replicas(master: &Instance) -> Option<usize> {
    master.get("num-slaves")?.parse().ok()
}

impl Sentinels {
    /// The sentinels that `config` names. `wake` is notified when they report a failover.
    pub(in crate::topology) fn new(config: &SentinelConfig, servers: &UpstreamConfig, wake: &Arc<Notify>) -> Self {
        let upstream = config.upstream(servers);
        let (mut listeners, (note, replaced)) = (JoinSet::new(), watch::channel(None));
        for sentinel in &config.sentinels {
            listeners.spawn(listen(sentinel.clone(), config.master.clone(), upstream.clone(), Arc::clone(wake), note.clone()));
        }
        Self {
            config: config.clone(),
            upstream,
            servers: servers.clone(),
            known: None,
            due: Instant::now(),
            stale: HashMap::new(),
            is_silent: false,
            roll: None,
            elected: None,
            lost: None,
            replaced,
            _listeners: listeners,
        }
    }

    /// The address of the primary. Without a hint, the last answer counts for [`ANSWER_AGE_MAX`].
    ///
    /// # Errors
    /// No sentinel has ever named it.
    pub(in crate::topology) async fn primary(&mut self, is_hinted: bool) -> Result<NodeAddr, AskError> {
        if let Some(known) = self.known.clone().filter(|_| !is_hinted && Instant::now() < self.due) {
            return Ok(known);
        }
        if self.known.is_none() {
            dns::prefetch(&self.config.sentinels).await;
        }
        let (votes, failure) = self.ask().await;
        self.due = Instant::now() + ANSWER_AGE_MAX;
        self.lost = (2 * votes.len() <= self.config.sentinels.len()).then(|| self.lost.unwrap_or_else(Instant::now));
        let (master, was_silent) = (&self.config.master, std::mem::replace(&mut self.is_silent, votes.is_empty()));
        let Some(first) = votes.first() else {
            let error = AskError::Sentinels(master.clone(), Box::new(failure));
            let Some(known) = self.known.clone() else { return Err(error) };
            if !was_silent {
                warn!(master, %error, primary = %known, "the known primary stays in use");
            }
            return Ok(known);
        };
        if was_silent {
            info!(master, "a sentinel answers again");
        }
        let address = self.choose(&votes).await.unwrap_or_else(|| {
            // No event tells when a server that they name becomes a primary.
            self.due = Instant::now();
            self.known.as_ref().unwrap_or(&first.address).clone()
        });
        if self.known.as_ref().is_some_and(|known| *known != address) {
            self.elected = Some(Instant::now());
        }
        let rolls = votes.into_iter().filter(|vote| vote.address == address).filter_map(|vote| vote.roll);
        self.roll = rolls.max_by_key(|roll| (roll.replicas, Reverse(roll.unreached))).or(self.roll.take());
        Ok(self.known.insert(address).clone())
    }

    /// These sentinels as the voters of their shard.
    pub(in crate::topology) fn roll(&self) -> Option<Roll> {
        let is_elected = self.elected.is_some_and(|at| at.elapsed() < PROMOTION_MAX);
        Some(Roll { sentinels: Some(self.config.clone()), is_elected, lost: self.lost.map(Instant::into_std), ..self.roll.clone()? })
    }

    /// Whether a failover of the primary at `address` has just begun. That ends after [`PROMOTION_MAX`], because the failover may fail.
    pub(in crate::topology) fn is_replacing(&self, address: &NodeAddr) -> bool {
        self.replaced.borrow().as_ref().is_some_and(|(replaced, since)| replaced == address && since.elapsed() < PROMOTION_MAX)
    }

    /// Ends at the first event that a sentinel tells after this call.
    pub(in crate::topology) fn news(&self) -> impl Future<Output = ()> + use<> {
        let mut events = self.replaced.clone();
        events.mark_unchanged();
        async move { drop(events.changed().await) }
    }

    /// The primary according to `votes`; `None` if they name no server that may replace the known one.
    async fn choose(&mut self, votes: &[Vote]) -> Option<NodeAddr> {
        self.stale.retain(|sentinel, address| votes.iter().all(|vote| vote.sentinel != *sentinel || vote.address == *address));
        if let Some(address) = self.majority(votes) {
            let is_new = self.known.as_ref().is_some_and(|known| known != address);
            if is_new && ask_primary(&self.servers, address).await.is_err_and(|error| error.is_replica()) {
                return None;
            }
            self.stale.retain(|_, named| named != address);
            for vote in votes.iter().filter(|vote| vote.address != *address) {
                if self.stale.insert(vote.sentinel, vote.address.clone()).is_none() && !is_new {
                    let sentinel = self.config.sentinels.get(vote.sentinel).map(ToString::to_string);
                    info!(master = self.config.master, sentinel, names = %vote.address, "a sentinel disagrees with the majority");
                }
            }
            return Some(address.clone());
        }
        let mut counted: Vec<&Vote> = votes.iter().filter(|vote| !self.stale.contains_key(&vote.sentinel)).collect();
        if counted.is_empty() {
            match &self.known {
                Some(known) if ask_primary(&self.servers, known).await.is_ok() => return Some(known.clone()),
                _ => counted = votes.iter().collect(),
            }
        }
        if counted.iter().all(|vote| Some(&vote.address) == self.known.as_ref()) {
            return self.known.clone();
        }
        self.plurality(&counted).await
    }

    /// The address that more than half of all sentinels name.
    fn majority<'a>(&self, votes: &'a [Vote]) -> Option<&'a NodeAddr> {
        let count = |address: &NodeAddr| votes.iter().filter(|vote| vote.address == *address).count();
        votes.iter().map(|vote| &vote.address).find(|address| 2 * count(address) > self.config.sentinels.len())
    }

    /// The primary among the servers with the most `votes`. Sentinels may spell one server in several ways, so its run tells it.
    async fn plurality(&self, votes: &[&Vote]) -> Option<NodeAddr> {
        let addresses: BTreeSet<&NodeAddr> = votes.iter().map(|vote| &vote.address).collect();
        let ask = async |address| Some((address, ask_primary(&self.servers, address).await.ok()?.run_id));
        let runs: HashMap<&NodeAddr, String> = join_all(addresses.into_iter().map(ask)).await.into_iter().flatten().collect();
        let run = |vote: &Vote| runs.get(&vote.address).filter(|run| !run.is_empty());
        let count =
            |one: &Vote| votes.iter().filter(|other| other.address == one.address || run(one).is_some() && run(one) == run(other)).count();
        let most = votes.iter().map(|vote| count(vote)).max()?;
        let leading = votes.iter().filter(|vote| count(vote) == most && runs.contains_key(&vote.address));
        let best = leading.max_by_key(|vote| (vote.epoch, Some(&vote.address) == self.known.as_ref(), Reverse(vote.sentinel)));
        best.map(|vote| vote.address.clone())
    }

    /// Asks all sentinels at once. Returns their answers, and a reason why some gave none.
    ///
    /// A slow sentinel is waited for as long as it could change the result. Otherwise the fastest one would decide.
    async fn ask(&self) -> (Vec<Vote>, AskError) {
        let limit = self.upstream.connect_timeout;
        let mut pending: FuturesUnordered<_> =
            self.config.sentinels.iter().enumerate().map(|(at, address)| self.ask_one(at, address)).collect();
        let (mut deadline, mut votes, mut failure) = (Instant::now() + limit, Vec::new(), AskError::TimedOut(limit));
        while let Ok(Some(answer)) = timeout_at(deadline, pending.next()).await {
            match answer {
                Ok(vote) => votes.push(vote),
                Err(error) => failure = error,
            }
            match self.majority(&votes) {
                // Each moment at the old primary may lose writes.
                Some(address) if self.known.as_ref().is_some_and(|known| known != address) => break,
                Some(_) => deadline = deadline.min(Instant::now() + GRACE),
                None => {}
            }
        }
        (votes, failure)
    }

    async fn ask_one(&self, sentinel: usize, at: &NodeAddr) -> Result<Vote, AskError> {
        let mut connection = connect(&self.upstream, at).await?;
        let question = |name: &str| redis::cmd("SENTINEL").arg(name).arg(&self.config.master).clone();
        let named = question("GET-MASTER-ADDR-BY-NAME").query_async::<Option<(String, String)>>(&mut connection).await;
        // Its epoch breaks ties. Its address lags during a failover, and serves only a user who may ask nothing else.
        let state: HashMap<String, String> = question("MASTER").query_async(&mut connection).await.unwrap_or_default();
        let named = named.or_else(|error| state.get("ip").cloned().zip(state.get("port").cloned()).map(Some).ok_or(error))?;
        let address = named.and_then(|(host, port)| NodeAddr::new(&host, port.parse().ok()?));
        let address = address.ok_or_else(|| AskError::NoMaster(self.config.master.clone()))?;
        let roll = match count_of_replicas(&state) {
            None => None,
            Some(0) => Some(Roll::default()),
            Some(_) => match question("REPLICAS").query_async(&mut connection).await {
                // Without the list, each remembered reader would count as a new replica that is absent. So the last roll stands.
                Err(error) if error.code().is_none() && self.roll.is_some() => None,
                listed => Some(KnownReplicas::new(&state, listed.unwrap_or_default()).roll()),
            },
        };
        Ok(Vote { sentinel, address, roll, epoch: state.get("config-epoch").and_then(|epoch| epoch.parse().ok()).unwrap_or(0) })
    }
}

/// Every server that one of the sentinels of `config` knows for their shard: its primary, and its replicas.
pub async fn monitored(config: &SentinelConfig, servers: &UpstreamConfig) -> BTreeSet<NodeAddr> {
    let upstream = config.upstream(servers);
    let ask = async |sentinel| {
        let mut connection = connect(&upstream, sentinel).await.ok()?;
        let question = |name: &str| redis::cmd("SENTINEL").arg(name).arg(&config.master).clone();
        let mut known: Vec<HashMap<String, String>> = question("REPLICAS").query_async(&mut connection).await.unwrap_or_default();
        known.extend(question("MASTER").query_async(&mut connection).await.ok());
        Some(known)
    };
    let answers = join_all(config.sentinels.iter().map(|sentinel| timeout(upstream.connect_timeout, ask(sentinel)))).await;
    let known = answers.into_iter().filter_map(|answer| answer.ok()?).flatten();
    known.filter_map(|server| address_of(&server)).collect()
}

/// Notifies `wake` when `sentinel` reports a failover of `master`, and when it is lost or can be heard again.
async fn listen(sentinel: NodeAddr, master: String, upstream: UpstreamConfig, wake: Arc<Notify>, replaced: watch::Sender<Replaced>) {
    loop {
        let subscribed = async {
            let mut sentinel = subscriber(&upstream, &sentinel).await?;
            sentinel.subscribe("+switch-master").await?;
            // The sentinel that leads a failover tells `+switch-master` only when all replicas follow. weft's user may lack these channels.
            for event in ["+selected-slave", "+promoted-slave", "+monitor"] {
                let _ = sentinel.subscribe(event).await;
            }
            Ok::<_, AskError>(sentinel.into_on_message())
        };
        if let Ok(Ok(mut messages)) = timeout(upstream.connect_timeout, subscribed).await {
            wake.notify_one();
            while let Some(message) = messages.next().await {
                let text = String::from_utf8_lossy(message.get_payload_bytes());
                let words: Vec<&str> = text.split(' ').collect();
                if let ("+selected-slave", [.., "@", name, host, port]) = (message.get_channel_name(), &words[..])
                    && *name == master
                {
                    replaced.send_replace(port.parse().ok().and_then(|port| NodeAddr::new(host, port)).zip(Some(Instant::now())));
                }
                // Each event has the master's name among its words.
                if words.contains(&master.as_str()) {
                    replaced.send_modify(|_| {});
                    wake.notify_one();
                }
            }
            wake.notify_one();
        }
        sleep(LISTEN_PAUSE).await;
    }
}

/// How long the sentinels' answer counts if nothing hints at a change.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(5);

/// How long to wait for the other sentinels when the majority names the known primary. Their answers tell which are stale.
const GRACE: Duration = Duration::from_millis(100);

/// How long clients wait for the sentinels to name a replica that they have chosen. Common clients wait 3 s for a reply.
const PROMOTION_MAX: Duration = Duration::from_millis(2500);

/// The pause before the next attempt to hear a sentinel.
const LISTEN_PAUSE: Duration = Duration::from_secs(1);
