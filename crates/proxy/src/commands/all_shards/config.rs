//! CONFIG GET and SET: the parameters of weft and its shards, as if of one server.
//!
//! weft itself has the parameters about connections. They are set in its configuration file. CONFIG SET changes some of them, for this weft
//! and until it ends. Parameters about data belong to the shards. weft reads and sets them at all primaries, and [`merge`]s values
//! that differ. Other parameters are hidden, because clients must not learn a shard's passwords, paths and addresses.
//! [`parameter`] says which is which.
//!
//! CONFIG SET changes all parameters that it names, or none. weft checks its own parameters before it sends anything to a shard. Then it
//! sets the shards one after the other, and the first shard refuses what all would refuse. If a later shard refuses or is lost, weft
//! restores the old values of the others, each shard's own.
//!
//! | what goes wrong | what the client is told |
//! |---|---|
//! | a shard cannot be reached beforehand | `UNAVAILABLE … nothing was applied` |
//! | a shard refuses | its error; nothing is changed |
//! | a shard is lost while weft sets or restores values | `UNAVAILABLE … other shards may have carried the command out` |
//!
//! `slowlog-*` are parameters of the shards and of weft's own slow log alike.
//!
//! Two clients that set the same parameter at the same moment may leave different values on different shards. Replicas keep theirs, as
//! behind any primary. An eviction policy that may evict keys without a TTL is refused, because it could evict the records of transactions.
//!
//! A reload replaces what CONFIG SET has set only if the value in `proxy.yaml` has
//! changed.

mod merge;
mod parameter;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use weft_redis::glob;
use weft_redis::resp::{Proto, Request, Value, error_reply};
use weft_routing::route;
use weft_routing::slot_map::ShardId;
use weft_settings::config::Running;
use weft_shards::topology::{NOTIFICATIONS, rights};
use weft_txn::{ExecError, Shards};

use self::merge::Answer;
use self::parameter::{Change, IMMUTABLE, Own, Setter, is_of_shards};
use super::error;
use crate::clients::{ClientRegistry, ClientState, SlowLog, Users};
use crate::commands::local::LocalSettings;
use crate::commands::revocation::RevocationGuard;
use crate::errors;
use crate::tracking::totals::TrackingTotals;
use crate::window::written;

/// Runs CONFIG GET and CONFIG SET. It refers to each part of weft that has a parameter.
pub(crate) struct ConfigCommands {
    pub(crate) shards: Rc<Shards>,
    pub(crate) running: Arc<Running>,
    pub(crate) settings: Rc<LocalSettings>,
    pub(crate) registry: Arc<ClientRegistry>,
    pub(crate) users: Arc<Users>,
    pub(crate) revocation: RevocationGuard,
    pub(crate) slow_log: Arc<SlowLog>,
    pub(crate) tracking: Arc<TrackingTotals>,
}

impl ConfigCommands {
    /// `CONFIG GET pattern …`
    pub(crate) async fn get(&self, request: &Request, client: &ClientState) -> Bytes {
        let (own, changes) = (Own::all(self, client.cluster.is_some()), self.slow_log.changes());
        let answers = join_all(self.shards.upstreams.map().ids().map(|shard| self.parameters_at(shard, request))).await;
        let of_each: Vec<Answer> = answers.into_iter().flatten().collect();
        if let Some(Answer { parameters: first, .. }) = of_each.first() {
            self.slow_log.follow(changes, first.iter().map(|(name, value)| (&name[..], &value[..])));
        }
        let told = merge::merged(&of_each);
        let is_own = |name: &str| own.iter().any(|own| own.name == name);
        let of_shards = told.iter().filter(|(name, _)| as_text(name).is_some_and(|name| is_of_shards(name) && !is_own(name)));
        let patterns: Vec<Vec<u8>> = request.args_from(2).map(<[u8]>::to_ascii_lowercase).collect();
        let is_asked_for = |own: &&Own| patterns.iter().any(|pattern| glob::matches(pattern, own.name.as_bytes()));
        let of_weft = own.iter().filter(is_asked_for).filter_map(|own| Some((own.name.as_bytes(), own.value.as_ref()?.as_bytes())));
        let shown: Vec<(&[u8], &[u8])> = of_shards.map(|(name, value)| (&name[..], &value[..])).chain(of_weft).collect();
        written(client.proto(), |writer| {
            writer.map(shown.len());
            for (name, value) in shown {
                writer.bulk(name);
                writer.bulk(value);
            }
        })
    }

    /// `CONFIG SET parameter value …`
    pub(crate) async fn set(&self, request: &Request, client: &ClientState) -> Result<Bytes, ExecError> {
        match self.settings(request, client).await {
            Ok(settings) => self.apply(settings).await,
            Err(text) => error(&text),
        }
    }

    /// What a CONFIG SET changes. It may name weft's own parameters, but most only with their present value.
    async fn settings(&self, request: &Request, client: &ClientState) -> Result<Settings, String> {
        if request.argc() % 2 == 1 {
            return Err(error_reply::SYNTAX.to_owned());
        }
        let own = Own::all(self, client.cluster.is_some());
        let mut settings = Settings::default();
        let mut of_weft = Vec::new();
        let mut seen = Vec::new();
        for index in (2..request.argc()).step_by(2) {
            let (parameter, wanted) = (request.arg(index), request.arg(index + 1));
            let refused = |reason: &str| error_reply::config_set(parameter, reason);
            let name = String::from_utf8_lossy(parameter).to_ascii_lowercase();
            match own.iter().find(|own| own.name == name) {
                Some(own) if own.is_immutable() => return Err(refused(IMMUTABLE)),
                Some(own) => of_weft.push((own, parameter, wanted)),
                None if is_of_shards(&name) => settings.of_shards.push([request.arg_bytes(index), request.arg_bytes(index + 1)]),
                None if self.is_parameter(&name).await => return Err(refused(IMMUTABLE)),
                None => return Err(error_reply::config_unknown(parameter)),
            }
            if name == "maxmemory-policy" && wanted.to_ascii_lowercase().starts_with(b"allkeys-") && !self.bears_eviction() {
                return Err(refused(EVICTS));
            }
            if seen.contains(&name) {
                return Err(refused("duplicate parameter"));
            }
            seen.push(name);
        }
        let mut changes = Vec::new();
        for (own, parameter, wanted) in of_weft {
            let value = own.read(wanted).map_err(|reason| error_reply::config_set(parameter, &reason))?;
            if own.value.as_ref() != Some(&value) {
                changes.push((own, parameter, value));
            }
        }
        for (own, parameter, value) in changes {
            match own.change {
                Change::Refused(reason) => return Err(error_reply::config_set(parameter, reason)),
                Change::Made(check, make) => {
                    check(self, &value).map_err(|reason| error_reply::config_set(parameter, &reason))?;
                    if own.name == "requirepass" && !value.is_empty() {
                        self.revocation.ensure_alone().await?;
                        settings.password = Some(value.clone());
                    }
                    settings.of_weft.push((make, value));
                }
            }
        }
        Ok(settings)
    }

    async fn apply(&self, settings: Settings) -> Result<Bytes, ExecError> {
        let reply = self.set_everywhere(&settings.of_shards).await?;
        if !route::is_error(&reply) {
            self.slow_log.set(settings.of_shards.iter().map(|[name, value]| (&name[..], &value[..])));
            if let Some(Err(text)) = settings.password.map(|password| self.users.record_password(&password)) {
                return error(&text);
            }
            settings.of_weft.iter().for_each(|(make, value)| make(self, value));
        }
        Ok(reply)
    }

    /// Whether transactions run although their records may be evicted.
    fn bears_eviction(&self) -> bool {
        self.shards.config.allow_eviction
    }

    async fn is_parameter(&self, name: &str) -> bool {
        let reply = self.shards.any_shard(&Request::new(&["CONFIG", "GET", name]), Proto::Resp2).await.unwrap_or_default();
        parameters(&reply).is_some_and(|told| told.iter().any(|(told, _)| told == name.as_bytes()))
    }

    /// Sets parameters on all shards, or on none.
    async fn set_everywhere(&self, wanted: &[[Bytes; 2]]) -> Result<Bytes, ExecError> {
        if wanted.is_empty() {
            return Ok(Bytes::from_static(b"+OK\r\n"));
        }
        let get = Request::new(
            &["CONFIG", "GET"].into_iter().map(str::as_bytes).chain(wanted.iter().map(|[name, _]| &name[..])).collect::<Vec<_>>(),
        );
        let mut before = Vec::new();
        for shard in self.shards.upstreams.map().ids() {
            let reply = self.shards.one_shard(shard, &get, 0, Proto::Resp2).await?;
            let Some(values) = parameters(&reply) else { return Ok(reply) };
            before.push((shard, values));
        }
        for (index, (shard, _)) in before.iter().enumerate() {
            let answer = self.set_at(*shard, wanted.iter().map(|[name, value]| (name, value))).await;
            let (told, reply) = match answer {
                Ok(reply) if !route::is_error(&reply) => continue,
                Ok(refusal) => (index, Ok(refusal)),
                // It is unknown whether the command reached this shard.
                Err(_) => (index + 1, error(&errors::naming(error_reply::NOT_EVERYWHERE, &self.shards.upstreams.failing()))),
            };
            let undone = self.put_back(&before[..told]).await;
            return if undone { reply } else { error(&errors::naming(error_reply::NOT_EVERYWHERE, &self.shards.upstreams.failing())) };
        }
        if wanted.iter().any(|[name, _]| name.eq_ignore_ascii_case(NOTIFICATIONS.as_bytes())) {
            rights::doubt();
        }
        self.shards.topology.request_refresh();
        Ok(Bytes::from_static(b"+OK\r\n"))
    }

    /// Has weft's slow log follow the shards' parameters, which other wefts may change as well. Does not end.
    pub(crate) async fn follow_slow_log(&self) {
        loop {
            // INFO is not to count it as a client's.
            self.shards.counts.count_try("config|get");
            let changes = self.slow_log.changes();
            let reply = self.shards.any_shard(&Request::new(&["CONFIG", "GET", "slowlog-*"]), Proto::Resp2).await;
            match reply.as_ref().map(parameters) {
                Ok(Some(told)) => self.slow_log.follow(changes, told.iter().map(|(name, value)| (&name[..], &value[..]))),
                // weft's user may not read them, so the defaults count.
                Ok(None) => std::future::pending().await,
                Err(_) => {}
            }
            tokio::time::sleep(FOLLOW_PAUSE).await;
        }
    }

    /// What `shard` answers to `request`, a CONFIG GET. `None` if it is silent, or refuses.
    async fn parameters_at(&self, shard: ShardId, request: &Request) -> Option<Answer> {
        let shards = &self.shards;
        let reply = shards.unless_silent(shard, shards.one_shard(shard, request, 0, Proto::Resp2)).await.ok()?;
        let since = self.shards.topology.replication().with(&self.shards.upstreams.map().shard(shard)?.address, |server| server.met);
        Some(Answer { parameters: parameters(&reply)?, since })
    }

    /// Restores the old values on shards. Returns whether each of them has its values again.
    async fn put_back(&self, before: &[(ShardId, Parameters)]) -> bool {
        let mut undone = true;
        for (shard, values) in before {
            let answer = self.set_at(*shard, values.iter().map(|(name, value)| (name, value))).await;
            undone &= answer.is_ok_and(|reply| !route::is_error(&reply));
        }
        undone
    }

    async fn set_at(&self, shard: ShardId, values: impl Iterator<Item = (&Bytes, &Bytes)>) -> Result<Bytes, ExecError> {
        let words = values.flat_map(|(name, value)| [&name[..], &value[..]]);
        let words: Vec<&[u8]> = [&b"CONFIG"[..], b"SET"].into_iter().chain(words).collect();
        self.shards.one_shard(shard, &Request::new(&words), 0, Proto::Resp2).await
    }
}

/// What a CONFIG SET changes.
#[derive(Default)]
struct Settings {
    /// Parameters of the shards, and their values.
    of_shards: Vec<[Bytes; 2]>,
    /// What changes weft's own parameters, and their values.
    of_weft: Vec<(Setter, String)>,
    /// The clients' new password, if one of these is that.
    password: Option<String>,
}

/// Names of parameters and their values.
type Parameters = Vec<(Bytes, Bytes)>;

/// The parameters in a shard's reply to CONFIG GET. `None` if the reply is something else.
fn parameters(reply: &Bytes) -> Option<Parameters> {
    let reply = Value::parse(reply).ok()?;
    let text = |value: &Value| value.text().cloned().unwrap_or_default();
    Some(reply.pairs()?.into_iter().map(|(name, value)| (text(name), text(value))).collect())
}

fn as_text(name: &[u8]) -> Option<&str> {
    std::str::from_utf8(name).ok()
}

/// How long another weft's CONFIG SET of `slowlog-*` may go unnoticed.
const FOLLOW_PAUSE: Duration = Duration::from_secs(60);

const EVICTS: &str = "it could evict the records of transactions over several shards, see transactions.allow_eviction";
