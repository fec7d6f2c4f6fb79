//! `weft replay`: runs recorded requests on a plain server, the *reference*, and on a *target*, and compares them. It is an ordinary client.
//!
//! 1. A first pass over the `recording` refuses a damaged file, and collects its `scripts`.
//! 2. Both `sides` get the data to begin with.
//! 3. The `player` runs each `step` on the connections of its client. Independent steps share a `round`, and blocking `pops` are held.
//! 4. The `judge` decides about each reply by the rules in `compare`, and the `tally` counts.
//! 5. All keys are compared, and the `report` is made.
//!
//! MONITOR shows no replies. So the target is compared with the reference, and not with the recorded server.
//!
//! Up to 1,000 recorded clients have connections at a time.
//! Keys from `--rdb` get the TTL that they had at the start of the log. Of `--config`, the replay uses the number and kind of shards,
//! `affinity`, `databases`, `isolation`, `pipeline_order`, `transactions` and `limits`. The shards get even shares of the slots.
//! A target that cannot list its keys, such as twemproxy, must only lack those of the log.

mod clients;
mod compare;
mod judge;
mod link;
mod measure;
mod player;
mod pops;
mod recording;
mod report;
mod round;
mod scripts;
mod sides;
mod step;
mod tally;

use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use weft_advise::{SourceKind, counted};
use weft_redis::command::Access;
use weft_redis::resp::{Info, Value};
use weft_routing::route::is_internal;
use weft_settings::config::variables::AGAINST_PASSWORD;
use weft_settings::config::{Config, TopologyConfig};
use weft_settings::node_addr::NodeAddr;
use weft_shards::transport::dns;

use self::compare::Outcome;
pub use self::link::Endpoint;
use self::link::Link;
use self::measure::{Measured, Usage};
use self::player::{Player, Terms};
pub use self::recording::Recording;
use self::report::Findings;
pub use self::report::{Report, Verdict};
use self::scripts::{Scripts, libraries};
use self::sides::{DUMPS_MAX, REFERENCE, Sides, TARGET};
use self::step::{Call, Doubt, Key};
use self::tally::{Difference, Subject};
use crate::backup::Serve;
use crate::backup::file::Record;
use crate::backup::restore::input::Input;
use crate::backup::restore::proxy::beside;
use crate::job::{Progress, leave_stdout, unix_ms};
use crate::listen::survey::learn;

/// What to replay.
pub struct Order {
    /// The requests.
    pub recording: Recording,
    /// The recorded server, if it may be asked for scripts and functions.
    pub source: Option<Endpoint>,
    /// Files and folders with scripts and libraries of functions.
    pub scripts: Vec<PathBuf>,
    /// RDB files with the data to begin with.
    pub rdb: Vec<PathBuf>,
    /// Whether the report may show names of keys, arguments and values.
    pub shows_values: bool,
}

/// What is compared with the reference.
pub enum Target {
    /// A weft in this process, with these settings, before these temporary shards.
    Shards(Serve, Box<Config>, Vec<NodeAddr>),
    /// An empty system of the user's.
    Other(Box<Endpoint>),
}

/// A replay whose input is checked.
pub struct Replay {
    order: Order,
    data: Option<Input>,
    scripts: Scripts,
    survey: Survey,
    findings: Findings,
    /// The keys of the requests in flight when the replay was interrupted.
    unsettled: Vec<Key>,
}

/// What the first pass has found.
#[derive(Default)]
struct Survey {
    requests: u64,
    start: Option<Duration>,
    last_db: u32,
    has_expiries: bool,
    has_script_ids: bool,
}

impl Replay {
    /// Reads the log through, and finds the texts of its scripts.
    ///
    /// # Errors
    /// A file cannot be read, or the log has a line that is not whole.
    pub async fn prepare(order: Order) -> Result<Self> {
        leave_stdout();
        let data = (!order.rdb.is_empty()).then(|| Input::open(&order.rdb)).transpose()?;
        ensure!(data.iter().all(|data| data.is_rdb), "--rdb names no RDB file; get one with `redis-cli --rdb FILE`");
        let (mut scripts, mut survey, mut findings) = (Scripts::default(), Survey::default(), Findings::default());
        for path in &order.scripts {
            scripts.read(path)?;
        }
        let mut steps = order.recording.steps()?;
        while let Some(step) = steps.next().await? {
            survey.start.get_or_insert(step.time);
            survey.requests += step.calls.len() as u64;
            for call in &step.calls {
                scripts.survey(call);
                survey.has_script_ids |= call.inner.iter().any(|call| call.name() == "xadd");
            }
            survey.last_db = step.commands().map(|call| call.db).fold(survey.last_db, u32::max);
            survey.has_expiries |= step.calls.iter().any(Call::may_set_expiry);
        }
        drop(steps);
        ensure!(survey.requests > 0, "no request was seen; record while the application is busy");
        if let Some(source) = &order.source {
            dns::prefetch(std::slice::from_ref(&source.address)).await;
            if let Err(error) = scripts.fetch(source).await {
                findings.notes.push(format!("The recorded server was not asked for its scripts: {error:#}."));
            }
        }
        findings.tally.shows_values = order.shows_values;
        findings.notes.extend(notes(&order).map(str::to_owned));
        Ok(Self { order, data, scripts, survey, findings, unsettled: Vec::new() })
    }

    /// How many databases the requests need.
    pub fn databases(&self) -> u16 {
        u16::try_from(self.survey.last_db).unwrap_or(u16::MAX).saturating_add(1)
    }

    /// Runs the replay on the empty server at `reference` and on `target`, until it ends or `stop` is ready.
    ///
    /// # Errors
    /// The target has keys, a side cannot be reached, or it refuses the data to begin with.
    pub async fn run(mut self, reference: &NodeAddr, target: Target, stop: impl Future<Output = ()>) -> Result<Report> {
        rlimit::increase_nofile_limit(u64::MAX)?;
        let reference = Endpoint::temporary(reference);
        let (name, is_complete) = match target {
            Target::Shards(serve, config, shards) => {
                let kind = if matches!(config.topology, TopologyConfig::Cluster(_)) { "cluster shard" } else { "static shard" };
                let mut servers = vec![Link::new(&reference)];
                servers.extend(shards.iter().map(|shard| Link::new(&Endpoint::temporary(shard))));
                let replay = async |weft: &NodeAddr, _: &mut _| {
                    let mut sides = Sides::new([reference, Endpoint::temporary(weft)]);
                    until(stop, self.compare(&mut sides, &mut servers, true)).await
                };
                let is_complete = Box::pin(beside(serve, *config, replay)).await?;
                (format!("{} behind weft", counted(shards.len() as u64, kind)), is_complete)
            }
            Target::Other(target) => (target.address.to_string(), Box::pin(self.against([reference, Rc::from(target)], stop)).await?),
        };
        Ok(Report::new(self.findings, name, is_complete))
    }

    /// Runs the replay on a target of the user's, and removes what it has written there. Returns whether it is complete.
    async fn against(&mut self, endpoints: [Rc<Endpoint>; 2], stop: impl Future<Output = ()>) -> Result<bool> {
        dns::prefetch(std::slice::from_ref(&endpoints[TARGET].address)).await;
        let mut sides = Sides::new(endpoints.clone());
        let mut is_accepted = false;
        let replay = async {
            let can_list = self.ensure_empty(&mut sides).await?;
            self.ensure_expendable(&mut sides).await?;
            is_accepted = true;
            sides.compare_clocks().await?;
            self.compare(&mut sides, &mut [], can_list).await
        };
        let outcome = until(stop, replay).await;
        if is_accepted && let Err(error) = clean_up(&mut Sides::new(endpoints), &self.unsettled).await {
            self.findings.notes.push(format!("The target may still have keys of the replay: {error:#}."));
        }
        outcome.map_err(|error| anyhow!(format!("{error:#}").replace("WEFT_UPSTREAM_PASSWORD", AGAINST_PASSWORD)))
    }

    /// Fails if the target has functions, or is the recorded server under another name.
    async fn ensure_expendable(&self, sides: &mut Sides) -> Result<()> {
        let address = &sides.endpoints[TARGET].address;
        let target = &mut sides.links[TARGET];
        ensure!(libraries(target).await?.is_empty(), "{address} has functions, which a replay may replace; name an empty system");
        if let Some(source) = &self.order.source
            && let Some(id) = run_id(target).await
        {
            let source_id = run_id(&mut Link::new(&Rc::new(source.clone()))).await;
            ensure!(source_id != Some(id), "{address} is the recorded server, which a replay must not write");
        }
        Ok(())
    }

    /// Fails if the target has keys. Returns whether it can list them; if not, it is asked for each key that the replay would use.
    async fn ensure_empty(&mut self, sides: &mut Sides) -> Result<bool> {
        let address = sides.endpoints[TARGET].address.clone();
        let refusal = || format!("{address} has keys, which a replay would overwrite; name an empty system");
        if let Some(error) = sides.links[TARGET].call(0, &[b"PING"]).await?.error() {
            bail!("{address} answers PING with: {}; its password comes from {AGAINST_PASSWORD}", error.escape_ascii());
        }
        if let Some(mut listing) = sides.listing(TARGET).await? {
            while let Some(keys) = sides.list(&mut listing).await? {
                ensure!(keys.is_empty(), refusal());
            }
            return Ok(true);
        }
        let mut keys = Vec::new();
        let mut steps = self.order.recording.steps()?;
        let mut records = self.data.as_ref().map(Input::records).transpose()?;
        let mut has_more = true;
        while has_more {
            match (steps.next().await?, &mut records) {
                (Some(step), _) => keys.extend(step.keys().map(|(key, _)| key.clone())),
                (None, Some(records)) => match records.next()? {
                    Record::Key(db, entry) => keys.push((db, entry.key)),
                    record => has_more = !matches!(record, Record::End(_)),
                },
                (None, None) => has_more = false,
            }
            if keys.len() >= QUESTIONS_MAX || !has_more {
                ensure!(!sides.for_each(TARGET, "EXISTS", &keys).await?.contains(&Value::Integer(1)), refusal());
                keys.clear();
            }
        }
        self.findings.notes.push(NO_LISTING.to_owned());
        Ok(false)
    }

    /// Runs all requests, and compares all keys. `servers` are the reference and the shards, if they can be measured.
    async fn compare(&mut self, sides: &mut Sides, servers: &mut [Link], can_list: bool) -> Result<()> {
        learn(&sides.links[REFERENCE].call(0, &[b"COMMAND"]).await?);
        self.load(sides).await?;
        let terms = Terms {
            takes_pipelines: !servers.is_empty(),
            may_flush: can_list,
            has_expiries: self.survey.has_expiries,
            keeps_stream_ids: !self.survey.has_script_ids,
        };
        let before = Usage::of_all(servers).await?;
        let start = Instant::now();
        let progress = Progress::new("requests replayed", self.survey.requests, None);
        let mut player = Player::new(sides, &mut self.scripts, &mut self.findings.tally, &mut self.unsettled, terms);
        let mut steps = self.order.recording.steps()?;
        // A file may grow meanwhile. Only what the first pass has read is replayed.
        let mut left = self.survey.requests;
        while left > 0
            && let Some(step) = steps.next().await?
        {
            let requests = step.calls.len();
            left = left.saturating_sub(requests as u64);
            player.play(step).await?;
            progress.advance(requests, 0).await;
            self.findings.seconds = start.elapsed().as_secs_f64();
        }
        let overhead = player.finish().await?;
        self.findings.seconds = start.elapsed().as_secs_f64();
        drop((progress, steps));
        if !servers.is_empty() {
            self.findings.measured = Some(Measured::since(&before, servers, overhead).await?);
        }
        self.compare_keys(sides, if can_list { &[REFERENCE, TARGET] } else { &[REFERENCE] }).await?;
        self.findings.differences = self.findings.tally.take_differences();
        find_last_writes(&self.order.recording, &mut self.findings.differences).await
    }

    /// Gives both sides the keys and the functions to begin with. A key has the TTL that it had at the start of the log.
    async fn load(&mut self, sides: &mut Sides) -> Result<()> {
        if let Some(data) = &self.data {
            let start_ms = self.survey.start.unwrap_or_default().as_millis() as u64;
            let progress = Progress::new("bytes loaded", data.len, None);
            let (mut records, mut entries, mut loaded) = (data.records()?, Vec::new(), 0);
            let mut has_more = true;
            while has_more {
                match records.next()? {
                    Record::Key(_, entry) if is_internal(&entry.key) || (1..=start_ms).contains(&entry.expiry) => {}
                    Record::Key(db, mut entry) => {
                        if entry.expiry > 0 {
                            entry.expiry = unix_ms().saturating_add(entry.expiry - start_ms);
                            self.survey.has_expiries = true;
                        }
                        entries.push((db, entry));
                    }
                    Record::Library(_, code) => self.scripts.libraries.insert(0, code),
                    record => has_more = !matches!(record, Record::End(_)),
                }
                if entries.len() == DUMPS_MAX || !has_more {
                    sides.load(&std::mem::take(&mut entries)).await.context("cannot load the RDB file")?;
                    progress.advance((records.position() - loaded) as usize, 0).await;
                    loaded = records.position();
                }
            }
        }
        for code in &self.scripts.libraries {
            for (link, side) in sides.links.iter_mut().zip(["The temporary server", "The target"]) {
                if let Some(error) = link.call(0, &[b"FUNCTION", b"LOAD", b"REPLACE", code]).await?.error() {
                    self.findings.notes.push(format!("{side} refuses a library of functions: {}", error.escape_ascii()));
                }
            }
        }
        self.scripts.set_functions(&libraries(&mut sides.links[REFERENCE]).await?);
        Ok(())
    }

    /// Compares the keys of the reference, and then those that only the target lists.
    async fn compare_keys(&mut self, sides: &mut Sides, listed: &[usize]) -> Result<()> {
        for &side in listed {
            let mut listing = sides.listing(side).await?.context("cannot list the keys at the end of the replay")?;
            let progress = Progress::new("keys compared", listing.count, None);
            while let Some(mut keys) = sides.list(&mut listing).await? {
                progress.advance(keys.len(), 0).await;
                if side == TARGET {
                    let mut counts = sides.for_each(REFERENCE, "EXISTS", &keys).await?.into_iter();
                    keys.retain(|_| counts.next() != Some(Value::Integer(1)));
                }
                for keys in keys.chunks(DUMPS_MAX) {
                    for mut compared in sides.compare(keys).await? {
                        if compared.outcome == Outcome::Equal && sides.was_given_expiry(&compared.key) {
                            compared.outcome = Outcome::Unjudged(Doubt::Expiry);
                        }
                        // A key that has expired on both sides since it was listed proves nothing.
                        if compared.states.iter().any(|state| state.dump != Value::Null) {
                            self.findings.tally.key(&compared, None);
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

/// Does `work` unless `stop` comes first. Returns whether it is complete.
async fn until(stop: impl Future<Output = ()>, work: impl Future<Output = Result<()>>) -> Result<bool> {
    tokio::select! {
        biased;
        () = stop => Ok(false),
        done = Box::pin(work) => done.map(|()| true),
    }
}

/// What the input leaves out.
fn notes(order: &Order) -> impl Iterator<Item = &'static str> {
    let source = &order.recording.source;
    let is_partial = matches!(source.kind, SourceKind::Replica | SourceKind::ClusterNode);
    let partial = is_partial.then_some("A replica or a node of a cluster sees only a part of the traffic.");
    let empty =
        order.rdb.is_empty().then_some("Both sides began empty. With --rdb, the requests find the keys that they found on your server.");
    source.early_end.into_iter().chain(partial).chain(empty)
}

/// Gives each difference of a key the line that has last written it.
async fn find_last_writes(recording: &Recording, differences: &mut [Difference]) -> Result<()> {
    let mut lines: HashMap<Key, &mut Option<u64>> = HashMap::new();
    for difference in differences.iter_mut().filter(|difference| difference.group.subject == Subject::Key && difference.line.is_none()) {
        lines.insert(difference.key.clone(), &mut difference.line);
    }
    let mut steps = recording.steps()?;
    while !lines.is_empty()
        && let Ok(Some(step)) = steps.next().await
    {
        for call in step.commands() {
            for (key, _) in call.keys.iter().filter(|(_, access)| *access == Access::Write) {
                if let Some(line) = lines.get_mut(key) {
                    **line = Some(call.line);
                }
            }
        }
    }
    Ok(())
}

/// The run ID of the server at the other end of `link`, if it tells.
async fn run_id(link: &mut Link) -> Option<String> {
    let info = link.info("server").await.ok()??;
    Info::new(&info).get("run_id").map(str::to_owned)
}

/// Deletes the reference's keys and libraries from the target, and the `unsettled` keys.
async fn clean_up(sides: &mut Sides, unsettled: &[Key]) -> Result<()> {
    let mut listing = sides.listing(REFERENCE).await?.context("the temporary server does not answer")?;
    let mut next = Some(unsettled.to_vec());
    while let Some(keys) = next {
        let replies = sides.for_each(TARGET, "DEL", &keys).await?;
        ensure!(replies.iter().all(|reply| reply.error().is_none()), "DEL has failed");
        next = sides.list(&mut listing).await?;
    }
    for library in libraries(&mut sides.links[REFERENCE]).await? {
        sides.links[TARGET].call(0, &[b"FUNCTION", b"DELETE", &library.name]).await?;
    }
    Ok(())
}

const NO_LISTING: &str =
    "The target cannot list its keys. So keys that only it has were not found, and FLUSHDB and FLUSHALL were not sent.";

const QUESTIONS_MAX: usize = 1000;
