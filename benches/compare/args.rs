//! The command line: what to measure, how long, how often, and which part of it.

use std::path::{Path, PathBuf};

use anyhow::bail;
use clap::{Parser, Subcommand};
use serde::Serialize;

use crate::cost::names as cost_names;
use crate::scale::WORKS;
use crate::sweep::SWEEPS;
use crate::target::Target;
use crate::workload::{WORKLOADS, Workload};

/// Compares weft with direct Redis, twemproxy and Envoy.
#[derive(Parser, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) job: Option<Job>,
    #[command(flatten)]
    pub(crate) compare: CompareArgs,
    /// Given by `cargo bench`.
    #[arg(long, hide = true, global = true)]
    bench: bool,
}

/// Other measurements, which run instead of the comparison.
#[derive(Subcommand, Debug)]
pub(crate) enum Job {
    /// How each target does as one thing grows: clients, pipelines, values, shards, transactions.
    Sweep(SweepArgs),
    /// Time and memory of single kinds of work as they grow, beside a plain server.
    Scale(ScaleArgs),
    /// Adds a fourth shard at full load.
    Reshard(ReshardArgs),
    /// What `wait_replicas: auto` costs.
    Replicas(Window),
    /// What each optimization gains: weft with it and without it.
    Ways(WaysArgs),
    /// The same clients through 1 and 16 wefts, beside a plain server and as many peers.
    Sidecars(SidecarsArgs),
    /// One connection with 64 requests in flight, 1 ms from the servers; and the same requests from 48 clients.
    OneConnection(PipelineArgs),
    /// What it costs that pipelines keep their order.
    Order(PipelineArgs),
    /// The capacity of 2 to 8 shards, as a multiple of one server's.
    Capacity(CapacityArgs),
    /// What many wefts without clients cost the shards, and how they start and return together.
    Idle(IdleArgs),
    /// Counts weft's instructions for each operation and compares them with the recorded counts.
    Cost(CostArgs),
}

/// Options of the comparison alone.
#[derive(clap::Args, Debug)]
pub(crate) struct CompareArgs {
    #[command(flatten)]
    pub(crate) window: Window,
    /// Connections of the load generator.
    #[arg(long, default_value_t = 50)]
    pub(crate) clients: usize,
    #[command(flatten)]
    pub(crate) stage: Stage,
    /// Workloads and targets to keep; see --list.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Where the figures go [default: benches/results, for a complete run without --cluster only].
    #[arg(long)]
    out: Option<PathBuf>,
    /// Print the names of workloads and targets.
    #[arg(long)]
    pub(crate) list: bool,
}

/// How long and how often each cell is measured.
#[derive(clap::Args, Clone, Debug, Serialize)]
pub(crate) struct Window {
    /// Length of each measured window.
    #[arg(long, default_value_t = 3.0)]
    pub(crate) seconds: f64,
    /// Length of the warm-up before each window.
    #[arg(long, default_value_t = 0.2)]
    pub(crate) warmup_seconds: f64,
    /// How often each cell is measured.
    #[arg(long, default_value_t = 3)]
    pub(crate) rounds: usize,
}

/// What is in place before the load starts.
#[derive(clap::Args, Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Stage {
    /// Keys in the keyspace, all of them present.
    #[arg(long, default_value_t = 100_000)]
    pub(crate) keys: u32,
    /// Length of every value.
    #[arg(long, default_value_t = 64)]
    pub(crate) value_bytes: usize,
    /// Worker threads of each proxy that has threads.
    #[arg(long, default_value_t = 2)]
    pub(crate) workers: usize,
    /// Let the kernel place the load generator too. By default the generator has a CPU of its own.
    #[arg(long)]
    pub(crate) anywhere: bool,
    /// Put the proxies before a Redis Cluster of three nodes.
    #[arg(long)]
    pub(crate) cluster: bool,
}

/// Options of the sweeps.
#[derive(clap::Args, Debug)]
pub(crate) struct SweepArgs {
    /// Length of the window of each point.
    #[arg(long, default_value_t = 1.0)]
    pub(crate) seconds: f64,
    /// Length of the warm-up before each window.
    #[arg(long, default_value_t = 0.2)]
    pub(crate) warmup_seconds: f64,
    #[command(flatten)]
    pub(crate) stage: Stage,
    /// Sweeps to run [default: all].
    #[arg(long, value_delimiter = ',', value_parser = SWEEPS.map(|sweep| sweep.name))]
    pub(crate) only: Vec<String>,
    /// Where the figures and the plots go.
    #[arg(long, default_value_os_t = samples_directory())]
    pub(crate) out: PathBuf,
}

/// Options of `reshard`.
#[derive(clap::Args, Debug)]
pub(crate) struct ReshardArgs {
    /// How many keys the three shards have. A quarter of them moves.
    #[arg(long, default_value_t = 40_000_000)]
    pub(crate) keys: u32,
    /// Where the figures go.
    #[arg(long, default_value_os_t = samples_directory())]
    pub(crate) out: PathBuf,
}

/// Options of `ways`.
#[derive(clap::Args, Debug)]
#[command(mut_arg("seconds", |seconds| seconds.default_value("2")), mut_arg("rounds", |rounds| rounds.default_value("5")))]
pub(crate) struct WaysArgs {
    #[command(flatten)]
    pub(crate) window: Window,
    /// Optimizations to measure [default: all].
    #[arg(long, value_delimiter = ',', value_parser = crate::ways::all_names().collect::<Vec<_>>())]
    pub(crate) only: Vec<String>,
    /// Where the figures go.
    #[arg(long, default_value_os_t = results_directory())]
    pub(crate) out: PathBuf,
}

/// Options of `sidecars`.
#[derive(clap::Args, Debug)]
#[command(mut_arg("seconds", |seconds| seconds.default_value("2")))]
pub(crate) struct SidecarsArgs {
    #[command(flatten)]
    pub(crate) window: Window,
    /// Kinds of work to measure [default: all].
    #[arg(long, value_delimiter = ',', value_parser = crate::sidecars::all_names())]
    pub(crate) only: Vec<String>,
    /// Where the figures go [default: benches/results, for a complete run only].
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
}

/// Options of `one-connection` and `order`.
#[derive(clap::Args, Debug)]
#[command(mut_arg("seconds", |seconds| seconds.default_value("2")))]
pub(crate) struct PipelineArgs {
    #[command(flatten)]
    pub(crate) window: Window,
    /// Where the figures go.
    #[arg(long, default_value_os_t = results_directory())]
    pub(crate) out: PathBuf,
}

/// Options of `capacity`.
#[derive(clap::Args, Debug)]
#[command(mut_arg("seconds", |seconds| seconds.default_value("4")), mut_arg("warmup_seconds", |seconds| seconds.default_value("8")))]
pub(crate) struct CapacityArgs {
    #[command(flatten)]
    pub(crate) window: Window,
    /// Where the figures and the plot go.
    #[arg(long, default_value_os_t = results_directory())]
    pub(crate) out: PathBuf,
}

/// Options of `idle`.
#[derive(clap::Args, Debug, Serialize)]
pub(crate) struct IdleArgs {
    /// How many wefts each setup has.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) wefts: u32,
    /// How many keys each shard has.
    #[arg(long, default_value_t = 2_000_000)]
    pub(crate) keys: u32,
    /// The pause after the burst, in which weft closes spare connections.
    #[arg(long, default_value_t = 40)]
    pub(crate) settle_seconds: u64,
    /// Length of the measured window.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) seconds: u64,
    /// How long the killed shard stays down.
    #[arg(long, default_value_t = 8)]
    pub(crate) down_seconds: u64,
    /// Setups to measure [default: all].
    #[arg(long, value_delimiter = ',', value_parser = crate::idle::SETUPS.map(|setup| setup.name))]
    #[serde(skip)]
    pub(crate) only: Vec<String>,
    /// Where the figures go [default: benches/results, for a complete run only].
    #[arg(long)]
    #[serde(skip)]
    pub(crate) out: Option<PathBuf>,
}

/// Options of `scale`.
#[derive(clap::Args, Debug)]
pub(crate) struct ScaleArgs {
    /// How often each size is measured.
    #[arg(long, default_value_t = 5)]
    pub(crate) rounds: usize,
    /// Kinds of work to measure [default: all].
    #[arg(long, value_delimiter = ',', value_parser = WORKS.map(|work| work.name))]
    pub(crate) only: Vec<String>,
    /// Where the JSON of a complete run goes.
    #[arg(long, default_value_os_t = samples_directory())]
    pub(crate) out: PathBuf,
}

/// Options of the instruction counts.
#[derive(clap::Args, Debug)]
pub(crate) struct CostArgs {
    /// Write the counts to the record instead of comparing them with it.
    #[arg(long)]
    pub(crate) record: bool,
    /// Subjects to count [default: all but `conditions`].
    #[arg(long, value_delimiter = ',', conflicts_with = "record", value_parser = cost_names())]
    pub(crate) only: Vec<String>,
    /// Keep callgrind's files there, for callgrind_annotate.
    #[arg(long)]
    pub(crate) profiles: Option<PathBuf>,
}

/// The workloads and targets that the command line selects.
#[derive(Debug)]
pub(crate) struct Selection {
    pub(crate) workloads: Vec<&'static Workload>,
    pub(crate) targets: Vec<Target>,
}

impl CompareArgs {
    /// The rows and columns that `--only` leaves. Naming no workload selects all of them, and the same holds for targets.
    pub(crate) fn selection(&self) -> anyhow::Result<Selection> {
        let known = |name: &String| Target::ALL.iter().any(|t| t.name() == name) || WORKLOADS.iter().any(|w| w.name == name);
        if let Some(name) = self.only.iter().find(|name| !known(name)) {
            bail!("there is no workload or target named {name:?}; known are\n{}", listing());
        }
        Ok(Selection {
            workloads: narrow(WORKLOADS.iter(), |workload| self.wants(workload.name)),
            targets: narrow(Target::ALL.into_iter().filter(|target| target.serves(self.stage.cluster)), |target| self.wants(target.name())),
        })
    }

    /// The directory for the results; `None` if they are not written.
    pub(crate) fn output_directory(&self) -> Option<PathBuf> {
        if self.stage.cluster { self.out.clone() } else { output_directory(self.out.as_deref(), &self.only) }
    }

    fn wants(&self, name: &str) -> bool {
        self.only.iter().any(|wanted| wanted == name)
    }
}

/// Where a run writes its figures. One that `only` narrows writes them to `out` or nowhere.
pub(crate) fn output_directory(out: Option<&Path>, only: &[String]) -> Option<PathBuf> {
    out.map(Path::to_owned).or_else(|| only.is_empty().then(results_directory))
}

/// The directory of the figures that the documentation shows.
pub(crate) fn results_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/results")
}

/// The directory of samples and of all other figures, below `target`. The next run overwrites them.
pub(crate) fn samples_directory() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("samples")
}

/// The names that `--only` accepts.
pub(crate) fn listing() -> String {
    let workloads = WORKLOADS.iter().map(|workload| format!("  {:<19}{}\n", workload.name, workload.title));
    let targets = Target::ALL.iter().map(|target| format!("  {}\n", target.name()));
    format!("workloads\n{}targets\n{}", workloads.collect::<String>(), targets.collect::<String>())
}

fn narrow<T>(all: impl Iterator<Item = T> + Clone, wanted: impl Fn(&T) -> bool) -> Vec<T> {
    let some: Vec<T> = all.clone().filter(wanted).collect();
    if some.is_empty() { all.collect() } else { some }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selection(only: &str) -> anyhow::Result<Selection> {
        let mut arguments = vec!["compare", "--bench"];
        arguments.extend((!only.is_empty()).then_some(["--only", only]).into_iter().flatten());
        Args::try_parse_from(arguments)?.compare.selection()
    }

    #[test]
    fn everything_is_measured_unless_narrowed() -> anyhow::Result<()> {
        let all = selection("")?;
        assert_eq!((all.workloads.len(), all.targets.len()), (WORKLOADS.len(), Target::ALL.len() - 2));
        Ok(())
    }

    #[test]
    fn naming_a_workload_leaves_all_targets() -> anyhow::Result<()> {
        let some = selection("get-p1,multi-2")?;
        assert_eq!(some.workloads.iter().map(|w| w.name).collect::<Vec<_>>(), ["get-p1", "multi-2"]);
        assert_eq!(some.targets.len(), Target::ALL.len() - 2);
        Ok(())
    }

    #[test]
    fn an_unknown_name_is_refused_with_the_known_ones() {
        let message = selection("get-p3").map(|_| String::new()).unwrap_or_else(|error| error.to_string());
        assert!(message.contains("get-p3") && message.contains("get-p16"), "{message}");
    }

    #[test]
    fn other_jobs_have_arguments_of_their_own_and_cargo_adds_its() -> anyhow::Result<()> {
        let args = Args::try_parse_from(["compare", "sweep", "--only", "clients,shards", "--bench"])?;
        assert!(matches!(args.job, Some(Job::Sweep(sweep)) if sweep.only == ["clients", "shards"]));
        let args = Args::try_parse_from(["compare", "cost", "--record", "--bench"])?;
        assert!(matches!(args.job, Some(Job::Cost(cost)) if cost.record));
        assert!(Args::try_parse_from(["compare", "sweep", "--only", "moons"]).is_err());
        Ok(())
    }
}
