//! `make cost`: how many instructions weft and its [`shards`] spend on an operation, compared with the recorded counts.
//!
//! Times vary on a shared machine; instruction counts do not. The same program does the same work for the same bytes, however slowly.
//! Valgrind's callgrind counts the instructions: it runs the program on a simulated processor, and does not see the kernel's instructions.
//!
//! A part of weft is counted by itself ([`alone`]). A whole command is counted in a weft with one worker before two servers ([`served`]).
//! There, replies reach weft in an order that does not depend on the machine's load ([`relay`]).
//!
//! Each subject runs twice, the second time with twice as many operations. The difference is the cost of the added operations, since start,
//! set-up and end are the same.
//!
//! The record holds the counts of *one* compiler's output. Another compiler's output differs by some percent. The output then says so, and
//! is still compared with the record.

mod alone;
mod callgrind;
mod conditions;
mod record;
mod relay;
mod served;
pub(crate) mod shards;
mod tape;
mod traffic;

use std::cell::OnceCell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;

use anyhow::Context;
use tempfile::TempDir;
use weft_routing::slot_map::Mode;

use crate::args::{CostArgs, results_directory};
use crate::cost::callgrind::Callgrind;
use crate::cost::record::{Record, Tools};
use crate::cost::traffic::{COUNT, JOB, LIMIT, MGET, Traffic, UNORDERED, WEB};

/// The argument that makes this program do the work of one subject by itself.
pub(crate) const CHILD_ARGUMENT: &str = "work-alone";

/// A part of weft, or a command, whose instructions are counted.
#[derive(Debug)]
pub(crate) struct Subject {
    /// The name on the command line and in the JSON.
    pub(crate) name: &'static str,
    /// The label in the table.
    title: &'static str,
    work: Work,
    /// The operations of the first run; the second run does twice as many. A start of weft varies by up to a million instructions, which
    /// must be little beside their sum.
    operations: u64,
}

#[derive(Clone, Copy, Debug)]
enum Work {
    /// A part of weft by itself; the argument is the number of operations.
    Alone(fn(u64) -> anyhow::Result<()>),
    /// A row of [`crate::workload::WORKLOADS`], run by one client through a whole weft. Its pipelines keep no order.
    Served(&'static str, Mode),
    /// Other traffic through a whole weft on static shards, with these lines in its configuration.
    Traffic(Traffic, &'static str),
}

/// The table of subjects, in the order in which they are counted and shown.
pub(crate) const SUBJECTS: [Subject; 22] = [
    alone("decode", "decoding a request, of 16 SETs that came together", alone::decode),
    alone("scan", "finding a reply's end, of 16 values that came together", alone::scan),
    alone("route", "routing a SET: its row, its key, its slot, its shard", alone::route),
    served("get-p1", "GET, one at a time", 8_000),
    served("set-p1", "SET, one at a time", 8_000),
    served("get-p16", "GET, pipelines of 16, unordered", 8_000),
    served("set-p16", "SET, pipelines of 16, unordered", 8_000),
    served("multi-1", "MULTI of two SETs on one shard", 1_000),
    served("multi-2", "MULTI of two SETs on two shards", 1_000),
    served("watch-2", "WATCH, read, write on two shards", 1_500),
    traffic("mget", "MGET of ten keys on two shards", MGET, "", 300),
    traffic("limit", "limit, one at a time", LIMIT, "", 500),
    traffic("job", "job, one at a time", JOB, "", 500),
    traffic("limit-u64", "limit, pipelines of 64, unordered", LIMIT.pipelined(64), UNORDERED, 1_600),
    traffic("count-u64", "count, pipelines of 64, unordered", COUNT.pipelined(64), UNORDERED, 1_600),
    traffic("get-p64", "GET, pipelines of 64", shards::GET.pipelined(64), "", 3_200),
    traffic("set-p64", "SET, pipelines of 64", shards::SET.pipelined(64), "", 3_200),
    traffic("limit-p64", "limit, pipelines of 64", LIMIT.pipelined(64), "", 1_600),
    traffic("web-p64", "web, pipelines of 64", WEB.pipelined(64), "", 4_800),
    in_cluster("cl-get", "get-p16", "GET in a cluster, pipelines of 16, unordered", 4_000),
    in_cluster("cl-set", "set-p16", "SET in a cluster, pipelines of 16, unordered", 4_000),
    in_cluster("cl-multi", "multi-2", "MULTI of two SETs on two nodes of a cluster", 1_500),
];

/// What `--only` can select.
pub(crate) fn names() -> Vec<&'static str> {
    SUBJECTS.iter().map(|subject| subject.name).chain([shards::NAME, conditions::NAME]).collect()
}

/// Counts the selected subjects, then records the counts or compares them with the record.
pub(crate) fn run(args: &CostArgs) -> anyhow::Result<ExitCode> {
    let profiles = args.profiles.as_deref();
    profiles.map_or(Ok(()), std::fs::create_dir_all)?;
    let counter = Counter::new(profiles)?;
    let is_wanted = |name: &str| args.only.is_empty() || args.only.iter().any(|only| only == name);
    // Both halves mostly wait until records are deleted, and no count depends on the machine's load.
    let counted = thread::scope(|scope| {
        let at_shards = scope.spawn(|| if is_wanted(shards::NAME) { shards::count_all(&counter.callgrind) } else { Ok(Vec::new()) });
        let mut costs = Vec::new();
        for subject in SUBJECTS.iter().filter(|subject| is_wanted(subject.name)) {
            let cost = counter.count(subject).with_context(|| format!("counting {}", subject.name))?;
            eprintln!("{:<10}{cost:>10} instructions", subject.name);
            costs.push((subject, cost));
        }
        let mut counted = Record::new(Tools::look(&counter.callgrind), &costs);
        counted.shards = at_shards.join().ok().context("counting at the shards has panicked")??;
        anyhow::Ok(counted)
    })?;
    // Its counts are shares of one run, so they have no record.
    if args.only.iter().any(|name| name == conditions::NAME) {
        for mode in [Mode::Static, Mode::Cluster] {
            conditions::count(mode, &counter.callgrind)?;
        }
    }
    let path = results_directory().join("cost.json");
    if args.record {
        print!("\n{}", counted.table(None));
        counted.write(&path)?;
        return Ok(ExitCode::SUCCESS);
    }
    let recorded = Record::read(&path)?;
    print!("\n{}", counted.table(Some(&recorded)));
    let verdict = counted.against(&recorded);
    print!("{}", verdict.text);
    Ok(if verdict.holds { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The main of this program as the child that runs one subject alone.
pub(crate) fn child() -> anyhow::Result<ExitCode> {
    alone::child()
}

/// The most that is subtracted for idle work, as a share of the count. On a machine so busy that a run takes minutes, weft is hardly ever
/// idle.
const IDLE_SHARE_MAX: f64 = 0.05;

/// The tools and directories that counting needs.
struct Counter {
    callgrind: Callgrind,
    /// The directory of callgrind's files.
    directory: PathBuf,
    /// Deletes that directory on drop, unless the files are to be kept.
    _temporary: TempDir,
    /// Instructions that weft spends in one second without requests.
    idle: OnceCell<f64>,
}

impl Counter {
    fn new(profiles: Option<&Path>) -> anyhow::Result<Self> {
        let temporary = tempfile::Builder::new().prefix("weft-cost").tempdir()?;
        let directory = profiles.unwrap_or(temporary.path()).to_owned();
        Ok(Self { callgrind: Callgrind::find()?, directory, _temporary: temporary, idle: OnceCell::new() })
    }

    /// Counts the instructions of one operation.
    fn count(&self, subject: &Subject) -> anyhow::Result<u64> {
        let path = |operations: u64| self.directory.join(format!("{}-{operations}.callgrind", subject.name));
        let (few, many) = (subject.operations, subject.operations * 2);
        let spent = match subject.work {
            Work::Alone(_) => {
                let total = |operations| alone::total(subject.name, operations, &self.callgrind, &path(operations));
                let (few, many) = (total(few)?, total(many)?);
                many.saturating_sub(few) as f64
            }
            Work::Served(workload, mode) => {
                let run = |operations| served::total(workload, mode, operations, &self.callgrind, &path(operations));
                self.added(run(few)?, run(many)?)?
            }
            Work::Traffic(traffic, settings) => {
                let run = |operations| served::total_of_traffic(traffic, settings, operations, &self.callgrind, &path(operations));
                self.added(run(few)?, run(many)?)?
            }
        };
        Ok((spent / (many - few) as f64).round() as u64)
    }

    /// The instructions that the run with `many` operations took beyond that with `few`, without those of weft's timers.
    fn added(&self, few: served::Run, many: served::Run) -> anyhow::Result<f64> {
        // The run with more operations may have taken less time.
        let longer = many.time.saturating_sub(few.time).as_secs_f64();
        let spent = many.instructions.saturating_sub(few.instructions) as f64;
        Ok(spent - (self.idle()? * longer).min(spent * IDLE_SHARE_MAX))
    }

    fn idle(&self) -> anyhow::Result<f64> {
        if let Some(idle) = self.idle.get() {
            return Ok(*idle);
        }
        let idle = served::idle(&self.callgrind, &self.directory.join("idle.callgrind"))?;
        Ok(*self.idle.get_or_init(|| idle))
    }
}

const fn alone(name: &'static str, title: &'static str, work: fn(u64) -> anyhow::Result<()>) -> Subject {
    Subject { name, title, work: Work::Alone(work), operations: 16_000 }
}

const fn served(name: &'static str, title: &'static str, operations: u64) -> Subject {
    Subject { name, title, work: Work::Served(name, Mode::Static), operations }
}

const fn traffic(name: &'static str, title: &'static str, traffic: Traffic, settings: &'static str, operations: u64) -> Subject {
    Subject { name, title, work: Work::Traffic(traffic, settings), operations }
}

const fn in_cluster(name: &'static str, workload: &'static str, title: &'static str, operations: u64) -> Subject {
    Subject { name, title, work: Work::Served(workload, Mode::Cluster), operations }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Workload;

    #[test]
    fn what_is_served_is_a_workload_and_fills_whole_pipelines() {
        for subject in &SUBJECTS {
            if let Work::Served(name, _) = subject.work {
                let pipeline = Workload::named(name).map(|workload| workload.pipeline as u64);
                assert!(pipeline.is_some_and(|pipeline| subject.operations.is_multiple_of(pipeline)), "{name}");
            }
        }
    }
}
