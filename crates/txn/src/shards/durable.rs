//! Waits until replicas, and append-only files, have what a shard was told (`transactions.wait_replicas`, `wait_fsync`).
//!
//! This page is about a number of replicas. With `auto`, votes are confirmed in the same way, by the replicas that
//! [`semi_sync`](super::semi_sync) finds in sync, and there are never too few. But a vote that an absent replica lacks is in doubt
//! until there is evidence that no failover is coming. So is one that too few have.
//!
//! # Guarantee
//!
//! With *n* replicas configured, EXEC's array is answered only when *n* replicas of each participant have all that the transaction needs.
//! That is the record that prepare leaves or, with one participant, what the commands wrote. After a failover to one of these replicas the
//! transaction is there, or the next proxy that meets it finishes it.
//!
//! How: *a vote counts only when it is confirmed*. The state machine gets the answer to a prepare or a fence only when the replicas have
//! it. This is true for a resolver, too. So no proxy commits at one shard what a failover could undo at another.
//!
//! Commit itself is not waited for: a participant that is rewound to *prepared* is committed again, as long as the others can tell. So
//! records are forgotten only after the commits have been confirmed everywhere ([`recovery`](crate::recovery)).
//!
//! # Not guaranteed
//!
//! - Anything with fewer replicas than a failover may choose from: it may promote one that was not among the *n*.
//! - Anything about plain commands: WAIT exists for those.
//!
//! # Time-outs
//!
//! | the shard | then |
//! |---|---|
//! | says in time that too few replicas have it | the vote counts all the same; the client gets `TXNUNCONFIRMED` in place of the array |
//! | did so the last time, or was not asked lately | it is asked before anything is sent: still too few, `NOREPLICAS`, nothing applied |
//! | is lost before it says anything | the vote is in doubt, and a fence at the new primary settles it; with one participant `UNKNOWN` |
//!
//! The vote counts because all participants may be prepared by then, which *is* the decision, and a resolver may have acted on it. Waiting
//! on would keep the keys locked for as long as a replica is away. Only transactions under way when the replicas fail meet this case.
//!
//! # Why a connection of its own
//!
//! A shard counts the replicas that have what *this connection* last wrote, and a WAIT delays all later replies on its connection.
//! Replication is in order. So weft writes something that leaves no trace, on a connection for this purpose only, and waits behind that
//! write. This covers everything that was answered before, on whichever connection.
//!
//! One such wait at a time serves all transactions of the worker at that shard. Those that arrive meanwhile share the next one
//! ([`ReplicaWaitConn`](weft_shards::upstream::ReplicaWaitConn)). PUBLISH would be shorter, but a cluster does not replicate it.

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use weft_metrics::Counter;
use weft_redis::resp::{Request, ServerError, Value, error_reply};
use weft_routing::route::Place;
use weft_settings::config::{WaitConfig, WaitFsync};
use weft_settings::threshold::Threshold;
use weft_shards::topology::{Clearance, Server, Standing};
use weft_shards::upstream::{Confirmation, Node, UpstreamError};

use super::Shards;
use super::semi_sync::{Primary, Sender, info};
use crate::failpoint::{self, Deed, Moment};
use crate::outcome::ExecError;
use crate::protocol::{Participant, internal_keys, part};

impl Shards {
    /// Whether a vote at `node` has anything to wait for.
    pub(crate) fn confirms_at(&self, node: &Node) -> bool {
        self.config.wait.is_required() || self.awaits_replicas(node)
    }

    /// Whether a vote at `participant` has to be confirmed by WAIT. A server that refuses WAIT has no replica in sync, so the others count too.
    pub(crate) fn needs_wait(&self, participant: &Participant) -> bool {
        let has_replicas = |server: &mut Server| {
            let replicas = &server.replicas;
            replicas.awaited() > 0 || replicas.is_unprotected() && replicas.count(Standing::Behind) > 0
        };
        self.config.wait.is_auto()
            && self.node_of(participant).and_then(|node| self.topology.replication().with(node.address(), has_replicas)) == Some(true)
    }

    /// Waits until replicas have what `node` has answered until now. `participant` is any participant of that node.
    pub(crate) async fn confirm(&self, node: &Rc<Node>, participant: &Participant) -> Confirmation {
        let wait = self.config.wait;
        if !self.confirms_at(node) {
            return Confirmation::Enough;
        }
        failpoint::hit(Moment::Before(Deed::Wait));
        let rounds = node.rounds();
        let begin = |mut conn| {
            self.counts.count(Counter::WaitRounds);
            let (primary, participant) = (self.primary_at(node), participant.clone());
            async move {
                let required =
                    if wait.is_required() { primary.require(&mut conn, &participant, wait).await? } else { Confirmation::Enough };
                let lag = match required {
                    Confirmation::TooFew if primary.is_former() => return Ok(Confirmation::Lost),
                    Confirmation::Enough | Confirmation::TooFew if wait.is_auto() => wait.lag,
                    // The replicas have had their time. This only finds out which are absent.
                    Confirmation::TooFew if wait.replicas > Some(0) && primary.has_voters() => wait.lag.min(ROLL_CALL.duration()),
                    _ => return Ok(required),
                };
                let counts = primary.wait(&mut conn, &participant, lag).await? == Confirmation::Enough;
                Ok(if counts { required } else { Confirmation::Lost })
            }
        };
        let confirmation = rounds.join(begin).await;
        self.counts.add(Counter::WaitTimeouts, u64::from(confirmation != Confirmation::Enough));
        failpoint::hit(Moment::After(Deed::Wait));
        confirmation
    }

    /// False while votes at `node` are known not to be confirmed. With `auto`, a transaction of one participant needs no vote.
    pub(crate) fn can_confirm(&self, node: &Node) -> bool {
        !self.may_be_unconfirmable() || self.topology.replication().can_confirm(node.address())
    }

    /// Whether a vote at `node` would fail, or wait for evidence.
    #[inline]
    pub(super) fn holds_votes_back(&self, node: &Node) -> bool {
        let clearance = || self.topology.replication().with(node.address(), |server| server.clearance(Instant::now()));
        let is_pending = || self.config.wait.is_auto() && matches!(clearance(), Some(Clearance::Pending(_)));
        self.may_be_unconfirmable() && (!self.can_confirm(node) || is_pending())
    }

    #[inline]
    fn may_be_unconfirmable(&self) -> bool {
        self.config.wait.is_required() || self.config.wait.is_auto() && self.topology.replication().has_absence()
    }

    /// Refuses a transaction at `places` that could not be confirmed there. Where that is in doubt, it first waits as a vote would.
    pub(crate) async fn refuse_unconfirmable(&self, places: impl Iterator<Item = &Place>) -> Result<(), ExecError> {
        if !self.may_be_unconfirmable() {
            return Ok(());
        }
        let (map, wait) = (self.upstreams.map(), self.config.wait);
        let participants = Vec::from_iter(places.filter_map(|place| part::participant(&map, *place)));
        let needs_clearance = wait.is_auto() && participants.len() > 1;
        let doubtful = participants.iter().filter_map(|at| {
            let node = self.node_of(at)?;
            let is_sure = self.topology.replication().with(node.address(), |server| {
                // A replica may have died while no transaction ran.
                let is_recent = wait.replicas <= Some(0) || server.counted.is_some_and(|counted| counted.elapsed() < COUNT_LASTS);
                (!wait.is_required() || server.has_enough == Some(true) && is_recent)
                    && (!needs_clearance || server.clearance(Instant::now()) == Clearance::Given)
            });
            (!is_sure.unwrap_or(!wait.is_required())).then_some((node, at))
        });
        let asked = doubtful.map(async |(node, at)| match self.confirm_unless_refused(&node, at).await? {
            Confirmation::TooFew if wait.replicas > Some(0) && self.lacks_wait(at) => Err(self.refusal(&node, error_reply::without_wait)),
            Confirmation::TooFew => Err(self.refusal(&node, error_reply::unconfirmable)),
            Confirmation::Lost if wait.is_required() => Err(ExecError::Unreachable),
            // The transaction itself finds out what has become of the server.
            Confirmation::Enough | Confirmation::Lost => Ok(()),
        });
        // Rare: boxed, so that not every transaction reserves room for it.
        Box::pin(try_join_all(asked)).await.map(drop)
    }

    /// Refuses a step without a prepare if the primary of `at` may be replaced. Only a wait shows that a replica has fallen silent.
    pub(crate) async fn refuse_cut_off(&self, at: &Participant) -> Result<(), ExecError> {
        match self.node_of(at).filter(|node| self.config.wait.is_auto() || self.primary_at(node).has_voters()) {
            Some(node) => self.confirm_unless_refused(&node, at).await.map(drop),
            None => Ok(()),
        }
    }

    async fn confirm_unless_refused(&self, node: &Rc<Node>, at: &Participant) -> Result<Confirmation, ExecError> {
        let is_refused = || self.topology.replication().with(node.address(), |server| server.is_refused()) == Some(true);
        let confirmation = if is_refused() && self.confirms_at(node) { Confirmation::Lost } else { self.confirm(node, at).await };
        if confirmation == Confirmation::Lost && is_refused() {
            Err(self.refusal(node, error_reply::may_fail_over))
        } else {
            Ok(confirmation)
        }
    }

    /// Whether the last probe has found WAIT missing at the server of `at`.
    fn lacks_wait(&self, at: &Participant) -> bool {
        self.fact_at(at, |facts| facts.probed.missing.contains(&"wait")) == Some(true)
    }

    pub(super) fn node_of(&self, at: &Participant) -> Option<Rc<Node>> {
        self.upstreams.primary(part::place(&self.upstreams.map(), at)?.shard)
    }

    fn refusal(&self, node: &Node, text: fn(&str) -> String) -> ExecError {
        let map = self.upstreams.map();
        ExecError::Rejected(text(map.find(node.address()).and_then(|shard| map.shard(shard)).map_or("?", |shard| &shard.name)))
    }
}

impl Primary {
    /// Waits for the replicas and files that `wait` requires, and notes the result for the next transaction.
    pub(super) async fn require(&self, send: &mut impl Sender, at: &Participant, wait: WaitConfig) -> Result<Confirmation, UpstreamError> {
        let result = self.count_required(send, at, wait).await;
        let has_enough = result.as_ref().ok().filter(|told| **told != Confirmation::Lost).map(|told| *told == Confirmation::Enough);
        self.with(|server| server.counted = Some(Instant::now()));
        if self.with(|server| std::mem::replace(&mut server.has_enough, has_enough)) == Some(Some(true)) && has_enough != Some(true) {
            let reason = match &result {
                Ok(Confirmation::Lost) => "the shard does not answer as a primary".to_owned(),
                Ok(_) => "too few have confirmed in time".to_owned(),
                Err(error) => error.to_string(),
            };
            tracing::warn!(shard = %self.address, reason, "replicas do not confirm what the shard was told");
        }
        result
    }

    async fn count_required(&self, send: &mut impl Sender, at: &Participant, wait: WaitConfig) -> Result<Confirmation, UpstreamError> {
        let (begun, wanted, mut requests) = (Instant::now(), usize::from(wait.replicas.unwrap_or(0)), requests(wait, at));
        // WAIT also counts a tool that has begun to read the stream meanwhile. Only a report after it shows that.
        let looks = wanted > 0;
        requests.extend(looks.then(info));
        let mut replies = send.send(&requests).await?;
        let report = replies.pop_if(|_| looks).and_then(|report| self.observe(&report, begun));
        let has_readers = report.is_some_and(|report| report.readers() > 0);
        let has_tools = has_readers || self.with(|server| server.replicas.include_tools()) == Some(true);
        match read(wait, &replies) {
            Confirmation::Enough if wanted > 0 && has_tools => self.wait_beside_tools(send, at, wanted, begun + wait.timeout).await,
            confirmation => Ok(confirmation),
        }
    }
}

/// How long replicas get for a second wait, after too few have met the first.
const ROLL_CALL: Threshold = Threshold::from_millis(100);

/// The requests of one wait: a write, and the question which replicas have it.
fn requests(wait: WaitConfig, participant: &Participant) -> Vec<Request> {
    let (replicas, timeout) = (wait.replicas.unwrap_or(0).to_string(), wait.timeout.as_millis().to_string());
    let mut requests = vec![trace(participant)];
    match wait.fsync {
        WaitFsync::All => requests.push(Request::new(&["WAITAOF", "1", &replicas, &timeout])),
        WaitFsync::Primary | WaitFsync::None => {
            if wait.fsync == WaitFsync::Primary {
                requests.push(Request::new(&["WAITAOF", "1", "0", &timeout]));
            }
            if wait.replicas > Some(0) {
                requests.push(Request::new(&["WAIT", &replicas, &timeout]));
            }
        }
    }
    requests
}

/// A write that leaves no trace at `participant`, so that a WAIT behind it covers everything before. It works although memory is full. It
/// sends the whole script, so that no server can have forgotten it.
pub fn trace(participant: &Participant) -> Request {
    Request::new(&[&b"EVAL"[..], TRACE.as_bytes(), b"1", &internal_keys::replication_probe(participant)])
}

/// The script of [`trace`].
pub const TRACE: &str = include_str!("../protocol/lua/trace.lua");

/// Reads the replies to [`requests`].
fn read(wait: WaitConfig, replies: &[Bytes]) -> Confirmation {
    let [traced, waited @ ..] = replies else { return Confirmation::Lost };
    let wanted = i64::from(wait.replicas.unwrap_or(0));
    for reply in std::iter::once(traced).chain(waited) {
        let enough = match Value::parse(reply) {
            Ok(Value::Error(text)) => return read_error(&text),
            Ok(Value::Integer(count)) => std::ptr::eq(reply, traced) || count >= wanted,
            Ok(Value::Array(counts)) => match counts[..] {
                [Value::Integer(own), Value::Integer(replicas)] => own >= 1 && (wait.fsync == WaitFsync::Primary || replicas >= wanted),
                _ => return Confirmation::Lost,
            },
            _ => return Confirmation::Lost,
        };
        if !enough {
            return Confirmation::TooFew;
        }
    }
    Confirmation::Enough
}

/// A primary that cannot confirm anything at all counts as having too few replicas. A server that is not the primary says nothing about the
/// participant.
fn read_error(text: &[u8]) -> Confirmation {
    if is_unable(text) {
        tracing::warn!(error = %String::from_utf8_lossy(text), "a shard cannot confirm what it was told");
        return Confirmation::TooFew;
    }
    Confirmation::Lost
}

/// Whether the error `text` is that of a primary which cannot write or cannot wait.
pub(super) fn is_unable(text: &[u8]) -> bool {
    use ServerError::{Err, Misconf, NoPerm, NoReplicas, Oom};
    matches!(ServerError::of_text(text), Err | NoReplicas | Misconf | NoPerm | Oom)
        && memchr::memmem::find(text, b"replica instance").is_none()
}

/// For how long a wait that was met lets the next transaction begin without one.
const COUNT_LASTS: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(replicas: u16, fsync: WaitFsync) -> WaitConfig {
        WaitConfig { replicas: Some(replicas), fsync, timeout: Duration::from_millis(70), ..WaitConfig::default() }
    }

    fn asked(wait: WaitConfig) -> Vec<String> {
        let participant = Participant::Shard { name: "a".into(), db: 0 };
        let requests = requests(wait, &participant);
        assert_eq!(requests[0].bytes(), trace(&participant).bytes());
        let words = |request: &Request| request.args_from(0).map(|word| String::from_utf8_lossy(word).into_owned()).collect::<Vec<_>>();
        requests[1..].iter().map(|request| words(request).join(" ")).collect()
    }

    #[test]
    fn who_is_to_have_it_is_asked_for_it() {
        assert_eq!(asked(wait(2, WaitFsync::None)), ["WAIT 2 70"]);
        assert_eq!(asked(wait(2, WaitFsync::Primary)), ["WAITAOF 1 0 70", "WAIT 2 70"]);
        assert_eq!(asked(wait(0, WaitFsync::Primary)), ["WAITAOF 1 0 70"]);
        assert_eq!(asked(wait(2, WaitFsync::All)), ["WAITAOF 1 2 70"]);
    }

    #[test]
    fn a_count_is_compared_and_a_server_that_cannot_confirm_counts_none() {
        use Confirmation::{Enough, Lost, TooFew};
        use WaitFsync::{All, None, Primary};
        for (wait, replies, expected) in [
            (wait(1, None), &[":1\r\n", ":1\r\n"][..], Enough),
            (wait(1, None), &[":1\r\n", ":2\r\n"], Enough),
            (wait(2, None), &[":1\r\n", ":1\r\n"], TooFew),
            (wait(1, Primary), &[":1\r\n", "*2\r\n:1\r\n:0\r\n", ":1\r\n"], Enough),
            (wait(1, Primary), &[":1\r\n", "*2\r\n:0\r\n:1\r\n", ":1\r\n"], TooFew),
            (wait(1, Primary), &[":1\r\n", "*2\r\n:1\r\n:1\r\n", ":0\r\n"], TooFew),
            (wait(1, All), &[":1\r\n", "*2\r\n:1\r\n:0\r\n"], TooFew),
            (wait(1, All), &[":1\r\n", "*2\r\n:1\r\n:1\r\n"], Enough),
            (wait(1, All), &[":1\r\n", "-ERR unknown command 'WAITAOF'\r\n"], TooFew),
            (wait(1, All), &[":1\r\n", "-ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.\r\n"], TooFew),
            (wait(1, None), &["-NOREPLICAS Not enough good replicas to write.\r\n", ":1\r\n"], TooFew),
            (wait(1, None), &["-MOVED 1 h:1\r\n", ":1\r\n"], Lost),
            (wait(1, None), &["-READONLY You can't write against a read only replica.\r\n", ":1\r\n"], Lost),
            (wait(1, None), &[":1\r\n", "-ERR WAIT cannot be used with replica instances. Please also note …\r\n"], Lost),
            (wait(1, None), &[":1\r\n", "-UNBLOCKED force unblock from blocking operation, instance state changed\r\n"], Lost),
            (wait(1, None), &[":1\r\n", "+?\r\n"], Lost),
            (wait(1, None), &[], Lost),
        ] {
            let replies: Vec<Bytes> = replies.iter().map(|reply| Bytes::from_static(reply.as_bytes())).collect();
            assert_eq!(read(wait, &replies), expected, "{wait:?} {replies:?}");
        }
    }
}
