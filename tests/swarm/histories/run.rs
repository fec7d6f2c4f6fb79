//! Histories under faults. Clients of three proxies append to keys of every type and read them with every kind of command. They also pass
//! elements through queues, set keys that expire, and sometimes delete everything. Meanwhile proxies, wires and shards break. Then the
//! checkers judge all replies.
//!
//! No fault here loses a write that a shard has acknowledged, so the guarantee has no exceptions. One anomaly, one remaining record, or one
//! impossible reply fails the run. A run also fails if too little has happened. Each run prints its seed, which repeats the plans of
//! clients and faults (`WEFT_SOAK_SEED`), but not the timing of the threads.

mod account;
mod client;
mod faults;
mod judge;
mod keys;
mod locks;
mod moves;
mod terms;
mod told;
mod workload;
mod world;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use serde_json::json;

use super::queues::Queue;
use crate::support::{Mode, PATIENCE, eventually};
use account::Account;
use client::{QUEUES, Scene, create_group};
use faults::{Death, Fault};
use judge::Judge;
use keys::Keys;
use moves::Move;
use terms::Terms;
use workload::OFTEN;
use world::World;

#[test]
fn histories_over_static_shards_are_strictly_serializable_whatever_dies() {
    must_hold(&run(&Terms::short(Mode::Static)), 50);
}

#[test]
fn histories_over_a_cluster_are_strictly_serializable_whatever_dies() {
    must_hold(&run(&Terms::short(Mode::Cluster)), 50);
}

/// Checks the test itself: with weaker isolation, the histories show anomalies.
#[test]
fn histories_with_relaxed_isolation_are_not_strictly_serializable() {
    let (round, time) = (Duration::from_secs(1), 5 * PATIENCE);
    let terms = Terms {
        isolation: "relaxed",
        faults: Vec::new(),
        reshards: false,
        flush_every: u64::MAX,
        round,
        time,
        ..Terms::short(Mode::Static)
    };
    let account = run(&terms);
    assert!(!account.anomalies.is_empty(), "\n{account}");
    assert!(account.surprises.is_empty() && account.unresolved.is_empty(), "\n{account}");
}

/// One short round of `make soak`'s moves, on each kind of shards.
#[test]
#[ignore = "failovers take minutes, and make soak has them too"]
fn histories_are_strictly_serializable_whatever_moves() {
    for mode in Mode::ALL {
        must_hold(
            &run(&Terms { moves: true, faults: vec![faults::Kind::WeftPaused], record_age: Duration::from_secs(20), ..Terms::short(mode) }),
            50,
        );
    }
}

/// `make soak`: runs for `WEFT_SOAK_MINUTES`, one half for each mode. Writes its results to `benches/results/soak.json`.
#[test]
#[ignore = "it runs for minutes: make soak MINUTES=n"]
fn soak() {
    let minutes: f64 = std::env::var("WEFT_SOAK_MINUTES").map_or(4.0, |text| text.parse().expect("WEFT_SOAK_MINUTES is a number"));
    let each = Duration::from_secs_f64(minutes * 60.0 / 2.0);
    let accounts = Mode::ALL.map(|mode| run(&Terms::long(mode, each)));
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("benches/results/soak.json");
    let date = Command::new("date").args(["-u", "+%Y-%m-%dT%H:%M:%SZ"]).output().unwrap().stdout;
    let (date, cores) = (String::from_utf8_lossy(&date), std::thread::available_parallelism().map_or(0, usize::from));
    let clients = Terms::long(Mode::Static, each).clients;
    let results = json!({"date": date.trim(), "cores": cores, "clients": clients, "runs": accounts.each_ref().map(Account::to_json)});
    std::fs::write(path, serde_json::to_string_pretty(&results).unwrap() + "\n").unwrap();
    accounts.iter().for_each(|account| must_hold(account, 1_000));
}

/// Runs rounds on these terms.
fn run(terms: &Terms) -> Account {
    let seed = std::env::var("WEFT_SOAK_SEED").map_or(terms.seed, |text| text.parse().expect("WEFT_SOAK_SEED is a number"));
    println!("{:?}, WEFT_SOAK_SEED={seed}", terms.mode);
    let (mut rng, mut account) = (Rng::with_seed(seed), Account::new(terms.mode, seed));
    let (mut world, began) = (World::start(terms), Instant::now());
    loop {
        round(&mut world, terms, &mut rng, &mut account);
        report(&account);
        if began.elapsed() >= terms.time || !account.is_clean() {
            return account;
        }
    }
}

/// One round. Clients and faults run for a while. Then the faults end, weft removes its records, and the judge checks everything.
fn round(world: &mut World, terms: &Terms, rng: &mut Rng, account: &mut Account) {
    let keys = Keys::new(account.rounds);
    let (over, began) = (AtomicBool::new(false), Instant::now());
    let progress: Vec<AtomicU64> = (0..terms.clients).map(|_| AtomicU64::new(0)).collect();
    let (doors, slots) = (Arc::clone(&world.doors), Arc::clone(&world.slots));
    for queue in QUEUES.iter().filter(|queue| matches!(queue, Queue::Acknowledged(_))) {
        // This goes through a proxy, because the proxy knows which node has each slot.
        world.wefts[0].client().must_ok(create_group(&keys, *queue).as_slice());
    }
    let scene = Scene { keys: &keys, doors: &doors, began, over: &over, progress: &progress };
    let (notes, flushes) = std::thread::scope(|scope| {
        // Ends the clients also if a fault fails and this thread panics; otherwise the scope would wait for them forever.
        let _over = OnDrop(&over);
        let clients: Vec<_> = (0..terms.clients)
            .map(|number| {
                let (scene, rng) = (&scene, rng.fork());
                scope.spawn(move || client::run(scene, number, rng))
            })
            .collect();
        let flusher = {
            let (scene, slots, rng) = (&scene, &slots, rng.fork());
            scope.spawn(move || client::flush_now_and_then(scene, terms.flush_every, slots, rng))
        };
        afflict(world, terms, rng, &scene, account);
        move_keys(world, terms, rng, &scene, account);
        let before: Vec<u64> = progress.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        eventually(3 * PATIENCE, "every client gets on when nothing is broken any more", || {
            progress.iter().zip(&before).all(|(count, before)| count.load(Ordering::Relaxed) > *before)
        });
        over.store(true, Ordering::Relaxed);
        let mut notes: Vec<_> = clients.into_iter().map(|client| client.join().expect("a client does not fail")).collect();
        let (flusher, flushes) = flusher.join().expect("a flush succeeds in the end");
        notes.push(flusher);
        (notes, flushes)
    });
    let end = began.elapsed();
    account.time += began.elapsed();
    account.rounds += 1;

    let left = world.settle(terms.record_age + PATIENCE);
    account.unresolved.extend(left.iter().map(|(shard, name)| format!("{name} at shard {shard}")));
    Judge::new(world, &keys, end, terms.clients).judge(notes, &flushes, account);
    world.clear();
}

/// Causes one fault after the other, or two at a time, until the round is over.
fn afflict(world: &mut World, terms: &Terms, rng: &mut Rng, scene: &Scene<'_>, account: &mut Account) {
    let (began, mut due) = (Instant::now(), Vec::new());
    account.timeline.clear();
    let lacking = |account: &Account| -> Vec<faults::Kind> {
        terms.faults.iter().filter(|kind| !account.faults.contains_key(kind)).copied().collect()
    };
    let answered = || scene.progress.iter().map(|count| count.load(Ordering::Relaxed)).sum::<u64>();
    while began.elapsed() < terms.round || !lacking(account).is_empty() || answered() < terms.answered_min {
        assert!(began.elapsed() < terms.round + ROUND_GRACE, "{} were answered; faults: {:?}", answered(), account.faults);
        if due.is_empty() {
            // When the round's time is over, only the missing faults are tried, until each has happened.
            due = if began.elapsed() < terms.round { Vec::new() } else { lacking(account) };
            if due.is_empty() {
                due.clone_from(&terms.faults);
            }
            rng.shuffle(&mut due);
        }
        let Some(first) = due.pop() else {
            std::thread::sleep(terms.round);
            continue;
        };
        let second = due.pop_if(|second| first.goes_with(*second) && rng.u32(..TOGETHER) == 0);
        let mut plan = |kind| {
            let key = scene.keys.name(scene.keys.pick(rng, 1)[0]);
            Fault::plan(kind, rng, world.links(), terms.fault_time, key)
        };
        let (first, second) = (plan(first), second.map(plan));
        let (start, what) = (began.elapsed(), format!("{first} {}", second.as_ref().map(ToString::to_string).unwrap_or_default()));
        match second {
            None => alone(world, &first, account),
            Some(second) => together(world, [&first, &second], account),
        }
        account.timeline.push(format!("  {:.3} to {:.3} s: {what}", start.as_secs_f64(), began.elapsed().as_secs_f64()));
    }
    eventually(3 * PATIENCE, "the shards are in agreement", || world.shards.agree());
}

/// Gives keys other servers: first among faults, then in each way by itself.
fn move_keys(world: &mut World, terms: &Terms, rng: &mut Rng, scene: &Scene<'_>, account: &mut Account) {
    let note =
        |account: &mut Account, what: &str| account.timeline.push(format!("  from {:.3} s: {what}", scene.began.elapsed().as_secs_f64()));
    if terms.reshards {
        let mut disturb = |world: &mut World, rng: &mut Rng| {
            let fault = Fault::plan(*rng.choice(&terms.faults).unwrap(), rng, world.links(), terms.fault_time, String::new());
            note(account, &format!("{fault} during a reshard"));
            *account.faults.entry(fault.kind).or_default() += u64::from(fault.begin(world));
            std::thread::sleep(fault.time());
            fault.end(world);
        };
        moves::reshard(world, rng, Some(&mut disturb));
    }
    for kind in Move::all(terms.mode).into_iter().filter(|_| terms.moves) {
        note(account, kind.name());
        let waits = kind.happen(world, &scene.keys.name(scene.keys.pick(rng, 1)[0]), rng);
        let (count, longest) = account.moves.entry(kind.name()).or_insert_with(|| (0, waits.clone()));
        *count += 1;
        longest.iter_mut().zip(waits).for_each(|(longest, wait)| *longest = longest.max(wait));
        eventually(3 * PATIENCE, "the shards are in agreement", || world.shards.agree());
    }
}

/// Causes a fault while everything else works. If it may leave locks behind, it lasts until they are gone.
fn alone(world: &mut World, fault: &Fault, account: &mut Account) {
    eventually(3 * PATIENCE, "the shards are in agreement", || world.shards.agree());
    let happened = fault.begin(world);
    if fault.leaves_locks() {
        account.recoveries.push(Death::now().until_released(world));
    } else {
        std::thread::sleep(fault.time());
    }
    fault.end(world);
    if happened {
        *account.faults.entry(fault.kind).or_default() += 1;
    }
}

/// Causes two faults that overlap. One that waits for traffic begins first, since the other may stop that traffic.
fn together(world: &mut World, mut faults: [&Fault; 2], account: &mut Account) {
    faults.sort_by_key(|fault| !fault.kind.waits());
    let happened = faults.map(|fault| fault.begin(world));
    std::thread::sleep(faults.map(Fault::time).into_iter().max().unwrap_or_default());
    for (fault, happened) in faults.into_iter().zip(happened) {
        fault.end(world);
        if happened {
            *account.faults.entry(fault.kind).or_default() += 1;
        }
    }
}

/// Checks that nothing is wrong, and that enough has happened for this to mean something.
#[track_caller]
fn must_hold(account: &Account, transactions_min: u64) {
    assert!(account.is_clean(), "\n{account}");
    assert!(account.across_shards >= transactions_min, "too little has happened\n{account}");
    assert!(OFTEN.iter().all(|(kind, _)| account.answered(*kind) > 0), "some kind of operation never succeeds\n{account}");
}

/// Prints the results so far, and appends them as a line of JSON to a file in the build folder, one for each mode.
fn report(account: &Account) {
    println!("{account}");
    let folder = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).with_file_name("soak");
    std::fs::create_dir_all(&folder).unwrap();
    let path = folder.join(account.mode_name()).with_extension("jsonl");
    let mut file = std::fs::File::options().create(true).append(true).open(path).unwrap();
    writeln!(file, "{}", account.to_json()).unwrap();
}

struct OnDrop<'a>(&'a AtomicBool);

impl Drop for OnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// One of this many faults overlaps with another.
const TOGETHER: u32 = 3;
const ROUND_GRACE: Duration = Duration::from_secs(120);
