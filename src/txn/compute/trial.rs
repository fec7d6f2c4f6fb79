//! Whether each server will take the values that a computation has for it. weft asks before prepare, because a RESTORE that fails at commit
//! would leave the other participants' parts applied.
//!
//! A server refuses the DUMP of a later version, of the other family of servers, and of a module that it lacks. weft does not predict that:
//! the server itself runs the RESTORE, under an internal name and with an expiry in the past. It then checks and loads the whole value, and
//! stores, replicates and announces nothing. No answer is remembered, so an upgrade or a failover between two computations changes nothing.
//! The keys are held meanwhile, and prepare is refused at a server that does not have these locks.
//!
//! Two faults do not show in that way:
//!
//! | fault | how weft finds it |
//! |---|---|
//! | a server closes the connection at an argument above its `proto-max-bulk-len` | it asks for that limit, if a value is above the lowest possible one |
//! | the DUMP of a time series leaves out its compaction rules | it asks TS.INFO of each series that it would replace or move |

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::join_all;
use memchr::memmem;

use super::home::{Image, RESTORE};
use super::shim::{Setting, Token};
use super::written::Change;
use super::{Computations, Round, payload};
use crate::resp::{Proto, Request, Value, error_reply};
use crate::route::Site;
use crate::txn::outcome::ExecError;
use crate::txn::protocol::part;
use crate::txn::shards::target::Redirect;
use crate::upstream::{Node, give_way, read_node};

/// The questions for one database of one server.
#[derive(Default)]
struct Trial<'a> {
    values: Vec<&'a Image>,
    /// One for each of `values`.
    restores: Vec<Request>,
    series: Vec<Request>,
}

impl Computations {
    /// Asks the servers of `changes` whether they can make them. Changes nothing.
    ///
    /// # Errors
    /// [`ExecError::Rejected`] if a server cannot.
    pub(super) async fn try_out(&self, changes: &[Change<'_>]) -> Result<Round<()>, ExecError> {
        let (map, token) = (self.shards.upstreams.map(), Token::random());
        let is_series = |image: Option<&Image>| image.is_some_and(|image| payload::is_time_series(&image.payload));
        // A series that is only deleted loses its rules on a single server, too.
        let writes_series = changes.iter().any(|change| is_series(change.after));
        let mut trials: BTreeMap<Site, Trial<'_>> = BTreeMap::new();
        for Change { item, after } in changes {
            give_way().await;
            let place = item.place.followed(&map);
            if let Some(after) = after {
                let participant = part::participant(&map, place).ok_or(ExecError::Unreachable)?;
                let (name, trial) = (Setting::new(token, 0, place.db, &participant).copies(), trials.entry(place.site()).or_default());
                trial.restores.push(Request::new(&[&b"EVAL"[..], RESTORE, b"1", &name, b"1", &after.payload, b"REPLACE", b"ABSTTL"]));
                trial.values.push(after);
            }
            if writes_series && is_series(item.copy.as_ref()) {
                trials.entry(place.site()).or_default().series.push(Request::new(&[&b"TS.INFO"[..], &item.key]));
            }
        }
        let mut rounds = join_all(trials.into_iter().map(|(site, trial)| self.try_at(site, trial))).await.into_iter();
        rounds.find(|round| !matches!(round, Ok(Round::Done(())))).unwrap_or(Ok(Round::Done(())))
    }

    async fn try_at(&self, (shard, db): Site, trial: Trial<'_>) -> Result<Round<()>, ExecError> {
        let Trial { values, restores: mut requests, series } = trial;
        let node = self.shards.upstreams.primary(shard).ok_or(ExecError::Unreachable)?;
        within_bulk_limit(&node, values.iter().copied()).await?;
        requests.extend(series);
        let replies = match read_node(&node, db, Proto::Resp2, &requests).await {
            Ok(replies) => replies,
            // The shard has another server.
            Err(_) if node.is_closed() => return Ok(Round::Again),
            Err(_) => return Err(ExecError::Unreachable),
        };
        if let Some(redirect) = replies.iter().find_map(|reply| Redirect::parse(reply)) {
            self.shards.follow(redirect, 0).await;
            return Ok(Round::Again);
        }
        if let Some(error) = replies.iter().find(|reply| reply.starts_with(b"-")) {
            return Err(refusal(error));
        }
        match replies.iter().skip(values.len()).all(is_without_rules) {
            true => Ok(Round::Done(())),
            false => Err(ExecError::Rejected(error_reply::SERIES_WITH_RULES.to_owned())),
        }
    }
}

/// The client's error if a server has answered `error` to the RESTORE of a value.
pub(super) fn refusal(error: &Bytes) -> ExecError {
    match [&b"DUMP payload version"[..], b"Bad data format"].iter().any(|text| memmem::find(error, text).is_some()) {
        true => ExecError::Rejected(error_reply::value_not_taken(String::from_utf8_lossy(&error[1..]).trim_end())),
        false => ExecError::Refused(error.clone()),
    }
}

/// Checks that the server of `node` takes each of `values` as an argument. A server that does not tell its limit passes.
///
/// # Errors
/// [`ExecError::Rejected`] if one is too long.
pub(super) async fn within_bulk_limit<'a>(node: &Rc<Node>, values: impl Iterator<Item = &'a Image>) -> Result<(), ExecError> {
    let longest = values.map(|value| value.payload.len()).max().unwrap_or(0);
    if longest <= BULK_LIMIT_MIN {
        return Ok(());
    }
    let replies = read_node(node, 0, Proto::Resp2, &[Request::new(&["CONFIG", "GET", "proto-max-bulk-len"])]).await;
    let limit = || std::str::from_utf8(Value::parse(replies.as_ref().ok()?.first()?).ok()?.items()?.get(1)?.text()?).ok()?.parse().ok();
    match limit() {
        Some(limit) if longest > limit => Err(ExecError::Rejected(error_reply::value_too_long(longest, limit))),
        _ => Ok(()),
    }
}

/// Whether `info`, the reply to TS.INFO, shows a series that neither has compaction rules nor is the destination of one.
fn is_without_rules(info: &Bytes) -> bool {
    let Ok(info) = Value::parse(info) else { return false };
    let facts = info.items().unwrap_or_default();
    let fact = |name: &str| facts.chunks_exact(2).find(|pair| pair[0].text().is_some_and(|text| text == name)).map(|pair| &pair[1]);
    matches!(fact("sourceKey"), Some(Value::Null)) && fact("rules").and_then(Value::items).is_some_and(<[Value]>::is_empty)
}

/// The lowest `proto-max-bulk-len` that a server accepts.
const BULK_LIMIT_MIN: usize = 1024 * 1024;
