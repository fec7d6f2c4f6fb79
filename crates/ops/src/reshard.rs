//! `weft reshard`: adds static shards, removes them, or changes their shares or affinity rules, while clients work (protocol §11).
//!
//! The command talks to the shards alone. All of its state is in the [layout](weft_shards::topology::layout), so another run can take over at any
//! moment. Slots move in steps (`step`). Their keys are copied in the background (`copy`), and then all proxies change over at once.
//! It deletes and overwrites only what it has copied itself (`inventory`).
//!
//! A step has up to 2,048 slots. `--add` gives the new server an average share or, together with `--remove`, the keys of the removed shard.
//! The percentage and the time left come from a sample of 2,000 keys in each database of a source. At a switch, only shard channels can
//! lose messages, unless the first shard is removed.
//!
//! | Failure | Result |
//! |---|---|
//! | `weft reshard` dies | Clients continue, after `--hold-ms` at the latest. Run `--resume`. |
//! | a weft does not answer for six seconds, also in a migration | The command closes its connections. Its clients get errors until it has read the new layout. |
//! | a shard restarts or fails over, or a client flushes | The step begins again. The command gives up after five minutes of failures. |
//! | the shard that gives the slots away dies in a switch | The others serve again after twice `--hold-ms`. In a change of rules, all wait for the first shard. |

mod check;
mod copy;
mod flows;
mod inventory;
mod preflight;
mod presence;
mod sample;
mod step;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::time::sleep;
use weft_doctor::{Finding, Job, JobStatus};
use weft_redis::resp::Info;
use weft_settings::affinity::{self, Rule};
use weft_settings::config::{Config, StaticConfig, StaticShard, TopologyConfig};
use weft_shards::topology::layout::{Change, Head, KEY, Layout};
use weft_shards::topology::{Topology, connect_shard};

use self::sample::Distribution;
use crate::copier::Accepted;
use crate::fleet::{Fleet, proxies};
use crate::job::{self, Lasting, Retries, Share, counted, new_attempt, say};

/// What to do.
#[derive(Debug)]
pub enum Order {
    /// Begin a change, and carry it out.
    Begin(Change),
    /// Check a change, and print what it would move.
    Preview(Change),
    /// Carry out the change that is under way.
    Resume,
    /// End it with the slots where they are.
    Cancel,
    /// Stop the run that carries it out.
    Pause,
    /// Print the layout.
    Status,
    /// Print the layout, and check whether keys lie where it says.
    Check,
    /// Delete the layout.
    Forget,
}

/// How gently to work. What is not given stays as it was.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pace {
    /// Keys in a second; 0 for no limit.
    pub rate: Option<u64>,
    /// How long a switch may hold clients up.
    pub hold_ms: Option<u64>,
    /// Whether to delete keys of the moving slots that lie on the wrong shard and are no copies. It counts only for this run.
    pub deletes_strays: bool,
    /// What may be lost. It counts only for this run.
    pub accepted: Accepted,
}

/// Carries out `order` at the shards of `config`, and prints its progress.
///
/// # Errors
/// When the order is not possible, or the shards fail for long. No key is lost then, and clients go on.
pub fn run(config: &'static Config, order: Order, pace: Pace) -> Result<()> {
    let TopologyConfig::Static(file) = &config.topology else {
        bail!("a Redis Cluster has no layout of weft's; see `redis-cli --cluster`")
    };
    job::run(async {
        if matches!(order, Order::Forget) {
            return forget(config, file).await;
        }
        let fleet = Fleet::new(config, observe(config, file, &order).await?)?;
        let (layout, mover) = (fleet.layout(), new_attempt());
        let under_way = |layout: &Layout| layout.reshard.as_ref().map(drop).context("no reshard is under way");
        match order {
            Order::Preview(change) => {
                let planned = plan(&fleet, &layout, &change, true).await?;
                preflight::preview(&fleet, &planned, pace.rate).await?;
                return preflight::check(&fleet, &planned, pace.accepted).await.context("this reshard would not begin");
            }
            Order::Begin(change) if !repeats_rules(&change, &layout) => begin(&fleet, &change, mover, pace).await?,
            Order::Begin(_) | Order::Resume => {
                _ = fleet.amend(|layout| under_way(layout).map(|()| pace.of(layout.for_mover(mover)))).await?
            }
            Order::Cancel => _ = fleet.amend(|layout| under_way(layout).map(|()| layout.for_mover(mover).cancelled())).await?,
            Order::Pause => {
                fleet.amend(|layout| under_way(layout).map(|()| layout.for_mover(0))).await?;
                say(&status(&fleet.layout(), fleet.config));
                return Ok(());
            }
            Order::Status | Order::Check | Order::Forget => {
                if let Some(job @ Job::Reshard(_)) = Job::of(&fleet.topology)
                    && let Ok(JobStatus { stopped: Some(finding), .. }) = job.check(config, &fleet.topology).await
                {
                    say(&format!("# epoch {}: stopped; {}\n# {}", layout.epoch, progress(&layout), finding.remedy));
                    say(&shards(&layout, fleet.config));
                } else {
                    say(&status(&layout, fleet.config));
                }
                if matches!(order, Order::Check) {
                    check::rules(&fleet, file.accepts_strays).await?;
                    check::strays(&fleet, file.accepts_strays).await?;
                    weft_doctor::fatal(config, &fleet.topology).map_or(Ok(()), |finding| bail!("{finding}; {}", finding.remedy))?;
                }
                let silent: Vec<String> = fleet.topology.silent().iter().map(ToString::to_string).collect();
                ensure!(silent.is_empty(), "no answer from {}", silent.join(", "));
                return Ok(());
            }
        }
        let job = Share::whole();
        let outcome = presence::during(&fleet, &job, carry_out(&fleet, mover, pace, &job)).await;
        outcome.context("stopped, with every key in its place; go on with --resume, or end with --cancel")
    })
}

/// The shards of `file`. It may have the rules already that a reshard is to bring, so only a check insists on them.
async fn observe(config: &Config, file: &StaticConfig, order: &Order) -> Result<Topology> {
    // Only a change can store a first layout.
    let file = StaticConfig { accepts_strays: !matches!(order, Order::Begin(_)), ..file.clone() };
    let observed = Topology::observe(&file, &config.upstream).await;
    if observed.is_err() && !matches!(order, Order::Check) {
        for shard in &file.shards {
            if let Some(affinity) = stored_rules(config, shard).await.filter(|rules| *rules != file.affinity) {
                return Ok(Topology::observe(&StaticConfig { affinity, ..file.clone() }, &config.upstream).await?);
            }
        }
    }
    Ok(observed?)
}

async fn stored_rules(config: &Config, shard: &StaticShard) -> Option<Vec<Rule>> {
    let (mut server, _) = connect_shard(&config.upstream, shard).await.ok()?;
    let stored: Option<Vec<u8>> = redis::cmd("GET").arg(KEY).query_async(&mut server).await.ok()?;
    Layout::parse(&stored?)?.affinity
}

/// Whether `change` only asks for the rules that the reshard of `layout` is bringing.
fn repeats_rules(change: &Change, layout: &Layout) -> bool {
    let Change { add, remove, weights, affinity } = change;
    let goal = layout.reshard.as_ref().filter(|reshard| !reshard.is_cancelled).and_then(|reshard| reshard.affinity.as_deref());
    let before = layout.affinity.as_deref().unwrap_or_default();
    let is_met = goal.is_some_and(|goal| affinity.is_met_by(before, goal));
    add.is_empty() && remove.is_empty() && weights.is_empty() && !affinity.is_empty() && is_met
}

async fn begin(fleet: &Fleet, change: &Change, mover: u64, pace: Pace) -> Result<()> {
    let layout = fleet.layout();
    let planned = plan(fleet, &layout, change, false).await?;
    preflight::check(fleet, &planned, pace.accepted).await.context("the reshard has not begun")?;
    preflight::pass_notifications_on(fleet, &layout, &planned).await.context("the reshard has not begun")?;
    fleet.decide(&layout, &Pace { hold_ms: pace.hold_ms.or(Some(HOLD_MS)), ..pace }.of(planned.for_mover(mover))).await?;
    // A proxy with clients reads the layout once a second, and only one that has connections can be waited for.
    presence::during(fleet, &Share::whole(), sleep(Duration::from_millis(1200))).await;
    Ok(())
}

/// The layout with which `change` begins, if it is possible.
async fn plan(fleet: &Fleet, layout: &Layout, change: &Change, is_dry_run: bool) -> Result<Layout> {
    ensure!(!layout.is_shared(), "several pools share these servers, and a reshard cannot tell their keys apart");
    ensure!(layout.reshard.is_none(), "another reshard is under way; see --status, then use --resume or --cancel");
    layout.ensure_static().map_err(|why| Lasting(why.into()))?;
    proxies::all(fleet).await?;
    let with_rules = fleet.register.with_accepted_rules(layout, false).await?;
    fleet.register.ensure_moves_keys(&change.affinity).map_err(Lasting)?;
    let planned = with_rules.planned(change).map_err(Lasting)?;
    fleet.register.ensure_originals().await?;
    for finding in fleet.writers(false).await.unwrap_or_default() {
        say(&Finding { meaning: "what they write to a key that has moved is lost", ..finding }.in_full());
    }
    let mut runs: Vec<String> = fleet.topology.facts().values().map(|facts| facts.run_id.clone()).collect();
    for shard in &change.add {
        admit(fleet, shard, &mut runs, is_dry_run).await.with_context(|| format!("cannot add `{}` at {}", shard.name, shard.address))?;
    }
    Ok(planned)
}

/// Checks that the server of `shard` is empty, and none of the servers `runs`.
async fn admit(fleet: &Fleet, shard: &StaticShard, runs: &mut Vec<String>, is_dry_run: bool) -> Result<()> {
    let (mut server, facts) = connect_shard(&fleet.config.upstream, shard).await?;
    ensure!(facts.run_id.is_empty() || !runs.contains(&facts.run_id), "it is the server of another shard");
    runs.push(facts.run_id);
    let stored: Option<Vec<u8>> = redis::cmd("GET").arg(KEY).query_async(&mut server).await?;
    let keyspace: String = redis::cmd("INFO").arg("keyspace").query_async(&mut server).await?;
    let count = Info::new(&keyspace).databases().map(|(_, count)| count).sum::<i64>() - i64::from(stored.is_some());
    ensure!(count == 0, "it has {}, and a new shard must be empty", counted(count, "key", "keys"));
    let is_free = stored.is_none_or(|stored| Head::parse(&stored).is_some_and(|head| head.member == Head::REMOVED));
    ensure!(is_free, "it is a shard of other proxies; if it is not any more, empty it with FLUSHALL");
    if !is_dry_run {
        redis::cmd("DEL").arg(KEY).exec_async(&mut server).await?;
    }
    Ok(redis::cmd("SELECT").arg(fleet.register.file.databases - 1).exec_async(&mut server).await?)
}

/// Carries out one step after the other, and begins a step again after a failure.
async fn carry_out(fleet: &Fleet, mut mover: u64, pace: Pace, job: &Share) -> Result<()> {
    let (retries, mut has_failed, mut next) = (Retries::default(), false, mover);
    let keys = Distribution::sample(fleet, &fleet.layout()).await;
    loop {
        let layout = fleet.layout();
        // A change whose reply was lost may have been made.
        mover = if layout.mover() == next { next } else { mover };
        if layout.mover() != mover {
            ensure!(layout.mover() == 0, "another `weft reshard` has taken over");
            say(&status(&layout, fleet.config));
            return Ok(());
        }
        let attempt = async {
            if has_failed {
                // Requests of the failed attempt may still arrive.
                next = if next == mover { new_attempt() } else { next };
                job.forget_speed();
                fleet.reconnect();
                fleet.decide(&layout, &layout.for_mover(next)).await?;
            }
            step::carry_out(fleet, next, pace, job, &keys).await
        };
        let outcome = attempt.await;
        has_failed = outcome.is_err();
        match outcome {
            Ok(()) => retries.reset(),
            Err(error) if retries.admit(&error).is_none() => return Err(error),
            Err(error) => {
                sleep(Duration::from_millis(500)).await;
                if [mover, next].contains(&fleet.layout().mover()) {
                    say(&format!("{error:#}; beginning the step again"));
                }
            }
        }
    }
}

/// Deletes the layout, so that the next proxy writes its own.
async fn forget(config: &Config, file: &StaticConfig) -> Result<()> {
    let mut servers = Vec::new();
    for shard in &file.shards {
        let (mut server, _) = connect_shard(&config.upstream, shard).await.with_context(|| format!("shard `{}`", shard.name))?;
        if let Some(proxy) = proxies::connections(&mut server).await?.iter().find(|connection| connection.process.is_some()) {
            bail!("a weft at {} uses the shard `{}`; stop it first", proxy.address, shard.name);
        }
        servers.push(server);
    }
    for mut server in servers {
        redis::cmd("DEL").arg(KEY).exec_async(&mut server).await?;
    }
    say("The shards have no layout now. The next weft places keys as its file says; no key was moved.");
    Ok(())
}

impl Pace {
    fn of(self, mut layout: Layout) -> Layout {
        if let Some(reshard) = &mut layout.reshard {
            reshard.rate = self.rate.or(reshard.rate).filter(|rate| *rate > 0);
            reshard.hold_ms = self.hold_ms.unwrap_or(reshard.hold_ms);
        }
        layout
    }
}

/// `layout` for an operator, with the shards as `proxy.yaml` has them.
fn status(layout: &Layout, config: &Config) -> String {
    let state = layout.reshard.as_ref().map_or("no reshard is under way".to_owned(), |reshard| {
        let phase = reshard.step.as_ref().map_or("beginning".to_owned(), |step| format!("{:?}", step.phase).to_lowercase());
        format!("{}; {}", if reshard.mover == 0 { "paused" } else { &phase }, progress(layout))
    });
    format!("# epoch {}: {state}\n{}", layout.epoch, shards(layout, config))
}

/// The lines of [`status`] below the first.
fn shards(layout: &Layout, config: &Config) -> String {
    let mut lines = Vec::from_iter(layout.migration.iter().map(|_| "# a migration is under way; see `weft migrate --status`".to_owned()));
    if let Some(rules) = layout.affinity.as_deref().filter(|rules| !rules.is_empty() || layout.rules_epoch.is_some()) {
        lines.push(format!("# {}", affinity::yaml(rules)));
    }
    lines.extend(layout.next_rules().map(|rules| format!("# after the next switch, {}", affinity::yaml(rules))));
    lines.extend(layout.serving().yaml());
    if let (None, Some(rules), TopologyConfig::Static(file)) = (&layout.reshard, &layout.affinity, &config.topology)
        && *rules != file.affinity
    {
        lines.push("# The configuration has other rules. Put this line at the top level of its file:".to_owned());
        lines.push(affinity::yaml(rules));
    }
    lines.join("\n")
}

fn progress(layout: &Layout) -> String {
    let (all, keys) = layout.reshard.as_ref().map_or((0, 0), |reshard| (reshard.slots, reshard.keys));
    if all == 0 {
        return counted(keys, "key has moved", "keys have moved");
    }
    format!("{} of {all} slots and {} have moved", all.saturating_sub(layout.slots_to_move().len()), counted(keys, "key", "keys"))
}

/// A switch usually takes some hundredths of this. Clients' time-outs begin at three seconds.
const HOLD_MS: u64 = 1000;
