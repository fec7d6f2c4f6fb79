//! Checks that some order of the commands on a plain server explains every reply.
//!
//! Three clients each run a small random program at the same time, through two wefts before three shards. The programs contain commands of
//! all types, transactions with and without WATCH, scripts, and blocking pops. Then [`search`] looks for an order of all commands that
//! agrees with real time, and in which a plain server gives exactly these replies. If there is none, weft has given replies that a single
//! Redis could not give.
//!
//! A finding is printed with its seed, after [`simplify`] has removed what does not matter. A seed repeats its program (`WEFT_ORDERS_SEED`)
//! but not the timing of the clients. So with a given seed, the program runs again and again.

mod account;
mod commands;
mod event;
mod limits;
mod plain;
mod play;
mod program;
mod search;
mod simplify;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, RwLock};
use std::time::{Duration, Instant};

use crate::support::{Flavor, Mode, Shards, Weft};
use account::Finding;
use plain::Plain;
use program::Program;
use search::Verdict;

#[test]
fn some_order_on_a_plain_server_explains_every_reply_of_static_shards() {
    must_hold(&run(Mode::Static, Duration::ZERO, 1));
}

#[test]
fn some_order_on_a_plain_server_explains_every_reply_of_a_cluster() {
    must_hold(&run(Mode::Cluster, Duration::ZERO, 1));
}

/// `make test ARGS='orders::long -- --ignored --nocapture'`: runs for `WEFT_ORDERS_MINUTES`, one half for each mode.
#[test]
#[ignore = "it runs for WEFT_ORDERS_MINUTES"]
fn long() {
    let minutes: f64 = std::env::var("WEFT_ORDERS_MINUTES").map_or(4.0, |text| text.parse().expect("WEFT_ORDERS_MINUTES is a number"));
    let each = Duration::from_secs_f64(minutes * 60.0 / 2.0);
    let tallies = Mode::ALL.map(|mode| run(mode, each, FINDINGS_MAX));
    tallies.iter().for_each(|tally| must_hold(tally));
}

/// The results of all programs.
#[derive(Default)]
struct Tally {
    programs: usize,
    events: usize,
    /// How often EXEC answered nil.
    nils: usize,
    /// The time that weft took, and the time of the search.
    times: [Duration; 2],
    /// Programs whose search took too long.
    given_up: usize,
    refused: Vec<String>,
    findings: Vec<Finding>,
}

/// Runs programs for `time`, but at least [`PROGRAMS_MIN`]. Stops after `findings_max` findings.
fn run(mode: Mode, time: Duration, findings_max: usize) -> Tally {
    let shards = Shards::start(mode, Flavor::Redis, SHARDS);
    let wefts: Vec<Weft> = (0..WEFTS).map(|_| Weft::start(&shards)).collect();
    let repeated = std::env::var("WEFT_ORDERS_SEED").ok().map(|text| text.parse::<u64>().expect("WEFT_ORDERS_SEED is a number"));
    // The short runs always play the same programs, and a long run looks for new ones.
    let first = if time.is_zero() { 1 } else { fastrand::u64(..) >> 16 };
    let (next, over) = (AtomicU64::new(first), AtomicBool::new(false));
    let (tally, keyspace, names) = (Mutex::new(Tally::default()), RwLock::new(()), AtomicU64::new(0));
    println!("{mode:?}, first seed {}", repeated.unwrap_or(next.load(Ordering::Relaxed)));
    let stage = Stage { mode, shards: &shards, wefts: &wefts, keyspace: &keyspace, names: &names };
    let began = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| {
                let mut plain = Plain::start();
                while (began.elapsed() < time || tally.lock().unwrap().programs < PROGRAMS_MIN) && !over.load(Ordering::Relaxed) {
                    let seed = repeated.unwrap_or_else(|| next.fetch_add(1, Ordering::Relaxed));
                    let finding = stage.judge(seed, &stage.program(seed), &mut plain, Some(&tally));
                    let Some(finding) = finding else { continue };
                    let finding = simplify::simplify(finding, &mut plain);
                    println!("{finding}");
                    let mut tally = tally.lock().unwrap();
                    tally.findings.push(finding);
                    over.fetch_or(tally.findings.len() >= findings_max, Ordering::Relaxed);
                }
            });
        }
    });
    let tally = tally.into_inner().unwrap();
    println!(
        "{} programs in {:?}, judged in {:?}, {} steps, {} EXEC answered nil, {} refused, {} searches given up, {} findings",
        tally.programs,
        tally.times[0],
        tally.times[1],
        tally.events,
        tally.nils,
        tally.refused.len(),
        tally.given_up,
        tally.findings.len()
    );
    tally
}

/// The shards and proxies of the programs.
struct Stage<'a> {
    mode: Mode,
    shards: &'a Shards,
    wefts: &'a [Weft],
    /// Programs hold it for reading. A program about the whole keyspace holds it for writing.
    keyspace: &'a RwLock<()>,
    /// How many programs have got keys of their own.
    names: &'a AtomicU64,
}

impl Stage<'_> {
    /// The program of `seed`, with new keys.
    fn program(&self, seed: u64) -> Program {
        let name = self.names.fetch_add(1, Ordering::Relaxed);
        Program::new(seed, self.wefts.len(), SHARDS, |letter, shard| self.shards.key_on(shard, &format!("p{name}{letter}")))
    }

    /// Runs `program`, and looks for an order that explains its replies.
    fn judge(&self, seed: u64, program: &Program, plain: &mut Plain, tally: Option<&Mutex<Tally>>) -> Option<Finding> {
        let began = Instant::now();
        let record = if program.alone {
            let _alone = self.keyspace.write();
            play::play(program, self.shards, self.wefts)
        } else {
            let _beside_others = self.keyspace.read();
            play::play(program, self.shards, self.wefts)
        };
        let played = began.elapsed();
        plain.speak(program.resp3);
        let verdict = search::explain(&record.events, plain);
        if let Some(tally) = tally {
            let mut tally = tally.lock().unwrap();
            tally.programs += 1;
            tally.events += record.events.len();
            tally.nils += record.nils;
            tally.times = [tally.times[0] + played, tally.times[1] + began.elapsed() - played];
            tally.given_up += usize::from(matches!(verdict, Verdict::GivenUp));
            record.refused.iter().for_each(|refusal| println!("seed {seed}: {refusal}"));
            tally.refused.extend(record.refused);
        }
        let Verdict::Unexplained { order, next } = verdict else { return None };
        Some(Finding { seed, mode: format!("{:?}", self.mode), program: program.clone(), events: record.events, order, next })
    }
}

/// Checks that every reply was explained.
#[track_caller]
fn must_hold(tally: &Tally) {
    assert!(tally.findings.is_empty(), "no order explains the replies of {} programs, shown above", tally.findings.len());
    assert!(tally.refused.len() <= tally.programs / 100, "nothing was broken, and yet: {:?}", tally.refused);
    assert!(tally.given_up <= tally.programs / 100, "{} searches were given up", tally.given_up);
}

const SHARDS: usize = 3;
const WEFTS: usize = 2;
/// How many programs run at a time.
const WORKERS: usize = 3;
const PROGRAMS_MIN: usize = 100;
/// A long run stops after this many findings.
const FINDINGS_MAX: usize = 10;
