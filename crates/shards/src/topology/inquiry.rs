//! Queries nodes about themselves and the cluster. The control plane has its own connections, separate from those with clients' commands.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{io, slice};

use futures::StreamExt;
use futures::future::{OptionFuture, join, join4};
use futures::stream::FuturesUnordered;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{AsyncConnectionConfig, ErrorKind, FromRedisValue, ProtocolVersion, RedisConnectionInfo, RedisError, Value};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use weft_redis::resp::Info;
use weft_redis::slot::Slot;
use weft_routing::slot_map::{Mode, SlotMap};
use weft_settings::config::{Renewal, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::cluster::discovery::{self, DiscoveryError, Report};
use super::facts::probe::Probe;
use super::facts::{ServerFacts, Unfit};
use super::layout::{Mark, key_in};
use super::proxy_id::ProxyId;
use crate::transport::{Dialled, dial, dial_known, dial_server, dns};

/// The answer of one node.
pub(super) struct Answer {
    pub(super) facts: ServerFacts,
    /// Its ID in its cluster, if it tells one that its view has too.
    pub(super) id: Option<String>,
    /// Only if the question asked for it.
    pub(super) view: Option<View>,
}

/// A cluster as one of its nodes sees it.
pub(super) struct View {
    /// The cluster's own `currentEpoch`. The best informed nodes have the highest.
    pub(super) cluster_epoch: u64,
    pub(super) report: Report,
}

/// Why a node gave no usable answer.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// No answer came in time.
    #[error("no answer within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// The connection or a command failed.
    #[error("{0}")]
    Redis(#[from] redis::RedisError),
    /// The answer does not fit the question.
    #[error("{0}")]
    Discovery(#[from] DiscoveryError),
    /// The server's name leads nowhere at the moment.
    #[error("its name cannot be resolved: {0}")]
    Unresolved(io::Error),
    /// The name has no address.
    #[error("its name has no address")]
    Nameless,
    /// The sentinels do not say which server it is.
    #[error("no sentinel names the primary of `{0}`: {1}")]
    Sentinels(String, Box<AskError>),
    /// The sentinels answer, and do not know the name.
    #[error("`{0}` is not monitored; check `sentinel.master`")]
    NoMaster(String),
    /// The shard is between two primaries.
    #[error("it has no primary at the moment")]
    NoPrimary,
    /// The cluster is not whole.
    #[error("some of its slots have no node")]
    Uncovered,
    /// `INFO` reports no version.
    #[error("it does not answer INFO as Redis does")]
    NotRedis,
    /// Another node has the address of a cluster's node.
    #[error("another node answers at its address")]
    OtherNode,
    /// A server that weft does not know has an address which the name gave earlier.
    #[error("another server answers at a former address of its name")]
    AddressReused,
    /// A static shard's server lacks the layout, and only the other shards can tell whether it has lost its data.
    #[error("it has no layout, and not all shards answer that may have one")]
    Unvetted,
    /// It is not a server weft can use.
    #[error("{0}")]
    Unfit(#[from] Unfit),
}

impl AskError {
    /// Whether it is certain that no node of a cluster is at the address. A node that is silent or refuses the question may be there.
    pub(super) fn is_absence(&self) -> bool {
        match self {
            Self::Redis(error) => error.is_connection_refusal(),
            _ => matches!(self, Self::Unfit(_) | Self::NotRedis | Self::AddressReused),
        }
    }

    /// Whether the server has answered that it is a replica.
    pub(super) fn is_replica(&self) -> bool {
        matches!(self, Self::Unfit(Unfit::Replica))
    }

    /// Whether the server has answered that a script keeps it busy.
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::Redis(error) if error.code() == Some("BUSY"))
    }

    /// Whether the server has neither answered nor refused.
    pub(super) fn is_timeout(&self) -> bool {
        matches!(self, Self::TimedOut(_)) || matches!(self, Self::Redis(error) if error.is_timeout())
    }

    /// Whether the server asks for a password, or rejects the one that it got.
    pub fn is_login_refused(&self) -> bool {
        matches!(self, Self::Redis(error) if error.kind() == ErrorKind::AuthenticationFailed || error.code() == Some("NOAUTH"))
    }

    /// Whether the error lasts until an operator changes the configuration or the server. Any other error may pass by itself.
    pub fn is_lasting(&self) -> bool {
        match self {
            Self::Unfit(_) | Self::NotRedis | Self::Sentinels(..) | Self::NoMaster(_) => true,
            Self::Redis(error) => error.kind() == ErrorKind::AuthenticationFailed || matches!(error.code(), Some("NOAUTH" | "NOPERM")),
            Self::TimedOut(_)
            | Self::Discovery(_)
            | Self::Unresolved(_)
            | Self::Nameless
            | Self::NoPrimary
            | Self::Uncovered
            | Self::AddressReused
            | Self::Unvetted
            | Self::OtherNode => false,
        }
    }
}

/// What to ask a node besides its facts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Question {
    /// No more.
    Facts,
    /// Its view of the cluster.
    View,
}

/// Connections to the nodes of a cluster that were asked before.
pub(super) struct Inquiry {
    upstream: UpstreamConfig,
    connections: HashMap<NodeAddr, Asking>,
}

/// The connection to one node. A question that outlasts its round goes on, so that a node which is slow need not greet another connection.
#[derive(Default)]
struct Asking {
    line: Option<Line>,
    /// The task that has the line meanwhile.
    question: JoinSet<Result<(Line, Answer), AskError>>,
    /// Whether the last question that has ended got no answer.
    has_failed: bool,
}

impl Asking {
    async fn ask(
        &mut self,
        upstream: &UpstreamConfig,
        node: &NodeAddr,
        question: Question,
        primary: Option<Expected>,
    ) -> Result<Answer, AskError> {
        // The answer of an earlier round is too old.
        drop(self.answer().await);
        let (upstream, line, node, limit) = (upstream.clone(), self.line.take(), node.clone(), patience(upstream));
        self.question.spawn(async move {
            timeout(limit, ask_node(&upstream, line, &node, question, primary)).await.unwrap_or(Err(AskError::TimedOut(limit)))
        });
        self.answer().await.unwrap_or(Err(AskError::TimedOut(limit)))
    }

    async fn answer(&mut self) -> Option<Result<Answer, AskError>> {
        let ended = self.question.join_next().await?.ok()?;
        self.has_failed = ended.is_err();
        Some(ended.map(|(line, answer)| {
            self.line = Some(line);
            answer
        }))
    }
}

/// How long the control plane waits before it gives a connection up. A handshake with TLS takes a server milliseconds. If hundreds of
/// proxies gave theirs up early and began again, it would finish none.
pub(super) fn patience(upstream: &UpstreamConfig) -> Duration {
    if upstream.all_tls().is_empty() { upstream.connect_timeout } else { upstream.connect_timeout.max(2 * upstream.reply_timeout) }
}

/// The ID and the first slot of the primary that should be at an address.
type Expected = (String, Option<Slot>);

/// A connection to a cluster's node.
struct Line {
    connection: MultiplexedConnection,
    /// The IP address that it has reached, if the node's address is a host name.
    resolved: Option<SocketAddr>,
    /// The ID that the node has told on it.
    id: Option<String>,
    probe: Probe,
    renewal: Renewal,
}

impl Line {
    /// Connects to `node`. If it `is_known`, the caller has an ID to recognize it by.
    async fn open(upstream: &UpstreamConfig, node: &NodeAddr, is_known: bool) -> Result<Self, AskError> {
        let renewal = Renewal::new(&upstream.at(node).credentials);
        dns::prefetch(slice::from_ref(node)).await;
        let dialled = if is_known { dial_known(node, upstream).await } else { dial(node, upstream).await };
        let resolved = dialled.as_ref().ok().and_then(Dialled::resolved);
        let connection = begin(upstream, dialled).await?;
        Ok(Self { connection, resolved, id: None, probe: Probe::default(), renewal })
    }

    /// Whether its answers count as those of `node`. They do if it has reached the `expected` node, or an address that the name still gives.
    async fn speaks_for(&self, node: &NodeAddr, expected: Option<&str>) -> bool {
        let Some(server) = self.resolved else { return true };
        if expected.is_some() && self.id.as_deref() == expected {
            return true;
        }
        dns::resolve(node, Duration::MAX).await.is_ok_and(|servers| servers.contains(&server))
    }
}

impl Inquiry {
    pub(super) fn new(upstream: UpstreamConfig) -> Self {
        Self { upstream, connections: HashMap::new() }
    }

    /// Closes the connections to nodes for which `is_wanted` is false.
    pub(super) fn retain(&mut self, is_wanted: impl Fn(&NodeAddr) -> bool) {
        self.connections.retain(|node, _| is_wanted(node));
    }

    /// Asks all nodes at once. After the first answer the others get `grace` more, so that a dead node does not delay the answers of the
    /// others. The result lacks nodes that did not answer by then, unless their last question has failed too. Only the primaries of `map`
    /// are probed.
    pub(super) async fn ask(
        &mut self,
        map: &SlotMap,
        nodes: Vec<(NodeAddr, Question)>,
        grace: Duration,
    ) -> Vec<(NodeAddr, Result<Answer, AskError>)> {
        let (upstream, limit, nodes) = (&self.upstream, self.upstream.connect_timeout, HashMap::<_, _>::from_iter(nodes));
        nodes.keys().for_each(|node| _ = self.connections.entry(node.clone()).or_default());
        let asked = self.connections.iter_mut().filter_map(|(node, asking)| {
            let primary = map.ids().zip(map.shards()).find(|(_, shard)| shard.address == *node);
            let primary = primary.map(|(id, shard)| (shard.name.clone(), map.first_slot(id)));
            let answer = timeout(limit, asking.ask(upstream, node, *nodes.get(node)?, primary));
            Some(async move { (node.clone(), answer.await.unwrap_or(Err(AskError::TimedOut(limit)))) })
        });
        let (mut pending, mut deadline, mut answers) = (FuturesUnordered::from_iter(asked), Instant::now() + limit * 2, Vec::new());
        while let Ok(Some((node, answer))) = timeout_at(deadline, pending.next()).await {
            if answer.is_ok() {
                deadline = deadline.min(Instant::now() + grace);
            }
            answers.push((node, answer));
        }
        drop(pending);
        let is_silent = |node: &NodeAddr| self.connections[node].has_failed && answers.iter().all(|(other, _)| other != node);
        let silent = Vec::from_iter(nodes.into_keys().filter(is_silent));
        answers.extend(silent.into_iter().map(|node| (node, Err(AskError::TimedOut(limit)))));
        answers
    }
}

/// Asks `server` about itself, on a new connection. It is the server of the static shard at `address`.
///
/// # Errors
/// It gives no answer, or is not a primary that weft can use.
pub(super) async fn ask_server(
    upstream: &UpstreamConfig,
    address: &NodeAddr,
    server: SocketAddr,
) -> Result<(MultiplexedConnection, ServerFacts), AskError> {
    let asked = async {
        let mut connection = begin(upstream, dial_server(server, address, upstream).await).await?;
        let (facts, ()) = join(ask_facts(&mut connection.clone(), Mode::Static), announce(upstream, &mut connection)).await;
        facts.map(|facts| (connection, facts))
    };
    timeout(patience(upstream), asked).await.map_err(|_| AskError::TimedOut(patience(upstream)))?
}

/// Asks the independent server at `address` about itself, on a new connection.
///
/// # Errors
/// It gives no answer, or is not a primary that weft can use.
pub(super) async fn ask_primary(upstream: &UpstreamConfig, address: &NodeAddr) -> Result<ServerFacts, AskError> {
    let asked = async { ask_facts(&mut connect(upstream, address).await?, Mode::Static).await };
    timeout(upstream.connect_timeout, asked).await.map_err(|_| AskError::TimedOut(upstream.connect_timeout))?
}

/// A connection to whichever server is at `address`, and what it says about itself.
///
/// # Errors
/// It gives no answer.
pub async fn introduce(upstream: &UpstreamConfig, address: &NodeAddr) -> Result<(MultiplexedConnection, ServerFacts), AskError> {
    dns::prefetch(slice::from_ref(address)).await;
    let asked = async {
        let mut connection = connect(upstream, address).await?;
        let info: String = redis::cmd("INFO").query_async(&mut connection).await?;
        Ok((connection, ServerFacts::from_info(&info).ok_or(AskError::NotRedis)?))
    };
    timeout(patience(upstream), asked).await.map_err(|_| AskError::TimedOut(patience(upstream)))?
}

/// A connection to the server that is the primary of the static shard `name` in `map`.
///
/// # Errors
/// It gives no answer, or is another server.
pub async fn connect_primary(upstream: &UpstreamConfig, map: &SlotMap, name: &str) -> Result<MultiplexedConnection, AskError> {
    let found =
        map.shard_named(name).and_then(|id| Some((&map.shard(id)?.address, map.primary_term(id)?, map.primary_term(id)?.server()?)));
    let (address, primary_term, server) = found.ok_or(AskError::NoPrimary)?;
    let (connection, facts) = ask_server(upstream, address, server).await.inspect_err(|_| primary_term.doubt())?;
    primary_term.is_of(&facts.run_id).then_some(connection).ok_or(AskError::NoPrimary)
}

/// Asks the cluster's node at `node`, on `line` if there is one. It gets a script only if it is the `primary` with that ID.
async fn ask_node(
    upstream: &UpstreamConfig,
    line: Option<Line>,
    node: &NodeAddr,
    question: Question,
    primary: Option<Expected>,
) -> Result<(Line, Answer), AskError> {
    let expected = primary.as_ref().map(|(id, _)| id.as_str());
    let (line, is_new) = match line {
        Some(line) if line.speaks_for(node, expected).await => (line, false),
        _ => (Line::open(upstream, node, expected.is_some()).await?, true),
    };
    let Line { mut connection, resolved, mut id, mut probe, mut renewal } = line;
    renew_login(&mut connection, &mut renewal).await?;
    // The questions leave together, because waking up costs an idle node more than answering.
    let view = OptionFuture::from((question == Question::View).then(|| ask_view(upstream, connection.clone(), node)));
    let mark = OptionFuture::from(primary.as_ref().and_then(|(_, slot)| Some(ask_mark(connection.clone(), (*slot)?))));
    let mut same = connection.clone();
    let naming = OptionFuture::from(is_new.then(|| announce(upstream, &mut same)));
    let (facts, view, mark, _) = join4(ask_facts(&mut connection, Mode::Cluster), view, mark, naming).await;
    let mark = mark.flatten();
    let facts = ServerFacts { serves_slots: mark.is_some(), mark: mark.unwrap_or_default(), ..facts? };
    let view = view.transpose()?;
    let is_listed = |id: &String| view.as_ref().is_none_or(|view| view.report.nodes.contains_key(id));
    // `CLUSTER RESET HARD` gives a node another ID and keeps its connections.
    if is_new || id.as_ref().is_some_and(|id| !is_listed(id)) {
        id = match redis::cmd("CLUSTER").arg("MYID").query_async(&mut connection).await {
            Ok(id) => Some(id).filter(is_listed),
            Err(error) if error.is_io_error() || matches!(error.code(), Some("LOADING" | "BUSY")) => return Err(error.into()),
            Err(_) => None,
        };
    }
    if dns::withdrawn(node).is_some() && (id.is_none() || id.as_deref() != expected) {
        return Err(AskError::AddressReused);
    }
    if primary.is_some_and(|(primary, _)| is_listed(&primary) && id.as_ref().is_none_or(|id| *id == primary)) {
        probe.renew(&connection, &facts).await;
    }
    let answer = Answer { facts: probe.complete(facts), id: id.clone(), view };
    Ok((Line { connection, resolved, id, probe, renewal }, answer))
}

/// A node that does not tell has no mark. A restore seals all nodes, so another one tells. `None` while the cluster is down.
async fn ask_mark(mut connection: MultiplexedConnection, slot: Slot) -> Option<Mark> {
    let stored = redis::cmd("GETRANGE").arg(key_in(slot)).arg(0).arg(u16::MAX).query_async::<Vec<u8>>(&mut connection).await;
    match stored {
        Err(error) if error.code() == Some("CLUSTERDOWN") => None,
        stored => Some(Mark::of(&stored.unwrap_or_default())),
    }
}

/// Asks the server of `connection` about itself.
pub(super) async fn ask_facts(connection: &mut MultiplexedConnection, mode: Mode) -> Result<ServerFacts, AskError> {
    let asked = std::time::Instant::now();
    let info: String = match redis::cmd("INFO").arg(ServerFacts::sections(mode)).query_async(connection).await {
        // Before 7.0, INFO takes one section.
        Err(error) if error.code() == Some("ERR") => redis::cmd("INFO").query_async(connection).await?,
        info => info?,
    };
    let facts = ServerFacts::from_info(&info).ok_or(AskError::NotRedis)?;
    facts.check(mode)?;
    Ok(ServerFacts { replication: super::replication::report::Report::read(&info, asked), ..facts })
}

pub(super) async fn ask_view(upstream: &UpstreamConfig, connection: MultiplexedConnection, node: &NodeAddr) -> Result<View, AskError> {
    let (shards, info) = join(ask_cluster::<Value>(&connection, "SHARDS"), ask_cluster::<String>(&connection, "INFO")).await;
    let report = match shards {
        Ok(reply) => read_shards(&reply, &connection, node, upstream.at(node).tls.is_some()).await?,
        Err(error) if error.is_io_error() => return Err(error.into()),
        // The command is denied or renamed, as in some managed services.
        Err(_) => discovery::from_slots(&ask_cluster(&connection, "SLOTS").await?, node)?,
    };
    Ok(View { cluster_epoch: info.map_or(0, |info| epoch_of(&info)), report })
}

/// Reads the `reply` of `node` to CLUSTER SHARDS, and asks for CLUSTER SLOTS too if it leaves a doubt.
async fn read_shards(reply: &Value, connection: &MultiplexedConnection, node: &NodeAddr, is_tls: bool) -> Result<Report, AskError> {
    let report = discovery::from_shards(reply, node, is_tls, None)?;
    if !report.is_doubtful() {
        return Ok(report);
    }
    let owners = match ask_cluster(connection, "SLOTS").await {
        Ok(slots) => discovery::from_slots(&slots, node)?,
        Err(error) if error.is_io_error() => return Err(error.into()),
        // The command is denied, so there is nothing better.
        Err(_) => return Ok(report),
    };
    Ok(discovery::from_shards(reply, node, is_tls, Some(&owners))?)
}

async fn ask_cluster<T: FromRedisValue>(connection: &MultiplexedConnection, subject: &str) -> Result<T, RedisError> {
    redis::cmd("CLUSTER").arg(subject).query_async(&mut connection.clone()).await
}

/// A connection to `node`.
pub(super) async fn connect(upstream: &UpstreamConfig, node: &NodeAddr) -> Result<MultiplexedConnection, AskError> {
    dns::prefetch(slice::from_ref(node)).await;
    begin(upstream, dial(node, upstream).await).await
}

/// A connection to `node` that notifies `heard` whenever `key` changes, as long as it is kept.
pub(super) async fn tracker(
    upstream: &UpstreamConfig,
    node: &NodeAddr,
    key: &str,
    heard: Arc<Notify>,
) -> Result<MultiplexedConnection, AskError> {
    let config = AsyncConnectionConfig::new().set_push_sender(move |_| {
        heard.notify_one();
        Ok::<_, ()>(())
    });
    let mut connection = open(upstream, dial(node, upstream).await, ProtocolVersion::RESP3, config).await?;
    redis::cmd("CLIENT").arg(&["TRACKING", "ON", "BCAST", "PREFIX", key]).exec_async(&mut connection).await?;
    Ok(connection)
}

async fn begin(upstream: &UpstreamConfig, dialled: io::Result<Dialled<'_>>) -> Result<MultiplexedConnection, AskError> {
    open(upstream, dialled, ProtocolVersion::RESP2, AsyncConnectionConfig::new()).await
}

async fn open(
    upstream: &UpstreamConfig,
    dialled: io::Result<Dialled<'_>>,
    protocol: ProtocolVersion,
    config: AsyncConnectionConfig,
) -> Result<MultiplexedConnection, AskError> {
    let dialled = dialled.map_err(RedisError::from)?;
    let (login, stream) = (login(&upstream.at(dialled.address())), dialled.secure().await.map_err(RedisError::from)?);
    let config = config.set_response_timeout(Some(upstream.reply_timeout));
    let (connection, driver) = MultiplexedConnection::new_with_config(&login.set_protocol(protocol), stream, config).await?;
    // It ends with the last clone of the connection.
    tokio::spawn(driver);
    Ok(connection)
}

/// Sends AUTH on `connection` if the password has changed.
///
/// # Errors
/// The server gives no answer. A refusal is no error.
pub async fn renew_login(connection: &mut MultiplexedConnection, renewal: &mut Renewal) -> Result<(), RedisError> {
    let Some([name, user, password]) = renewal.due(std::time::Instant::now()) else { return Ok(()) };
    let reply = redis::cmd(name).arg(user).arg(password).exec_async(connection).await;
    match reply.as_ref().map_err(RedisError::code) {
        Ok(()) => renewal.answered(b"+OK"),
        Err(Some(code)) => renewal.answered(format!("-{code}").as_bytes()),
        Err(None) => return reply,
    }
    Ok(())
}

/// Names `connection`, by which a switch finds this process. A user that lacks CLIENT SETNAME may still send HELLO.
///
/// # Errors
/// The server refuses, or gives no answer.
pub async fn set_name(connection: &mut MultiplexedConnection, name: &str) -> Result<(), RedisError> {
    match redis::cmd("CLIENT").arg("SETNAME").arg(name).exec_async(connection).await {
        Err(error) if error.code() == Some("NOPERM") => redis::cmd("HELLO").arg(&["2", "SETNAME", name]).exec_async(connection).await,
        named => named,
    }
}

/// Names a `connection` of the control plane, by which other wefts know of this one. A server that refuses is used all the same.
async fn announce(upstream: &UpstreamConfig, connection: &mut MultiplexedConnection) {
    if let Some(id) = upstream.proxy_id {
        let _ = set_name(connection, &ProxyId(id).control_name()).await;
    }
}

/// A connection that hears what `node` publishes.
pub(super) async fn subscriber(upstream: &UpstreamConfig, node: &NodeAddr) -> Result<PubSub, AskError> {
    let stream = async { dial(node, upstream).await?.secure().await }.await.map_err(RedisError::from)?;
    Ok(PubSub::new(&login(&upstream.at(node)), stream).await?)
}

fn login(upstream: &UpstreamConfig) -> RedisConnectionInfo {
    let settings = RedisConnectionInfo::default().set_lib_name("weft", env!("CARGO_PKG_VERSION"));
    let Some(login) = upstream.credentials.login() else { return settings };
    let settings = settings.set_password(&*login.password.expose());
    match login.username {
        Some(username) => settings.set_username(username),
        None => settings,
    }
}

fn epoch_of(info: &str) -> u64 {
    Info::new(info).number("cluster_current_epoch").unwrap_or(0)
}
