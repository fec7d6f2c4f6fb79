//! Clients that write and close without waiting for a reply. Each write must apply once, unless a weft has counted its failure.
//!
//! Each write leaves a mark of its own. Most go to hashes that all clients share, so they meet the locks of transactions.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::support::{PATIENCE, Reply, encode};
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::rig::{Rig, ask};
use crate::swarm::stage::{RETRY, Stage};
use crate::swarm::tally::{Count, Tally};
use crate::swarm::told;

/// What the clients of a round have sent.
pub(crate) struct Record {
    writes: Vec<Write>,
    /// How many failures each weft had counted before the round.
    failures: HashMap<SocketAddr, usize>,
}

/// A command or a transaction that a weft has read.
struct Write {
    commands: Vec<Command>,
    /// Each of these answers 1 when the write has applied once.
    proofs: Vec<Command>,
}

type Command = Vec<String>;

/// How a client closes its connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Exit {
    /// Right after its write.
    AtOnce,
    /// With a reply unread, so that the kernel resets the connection.
    Reset,
    /// After CLIENT REPLY OFF.
    Muted,
}

/// Runs the clients of a round.
pub(crate) fn play(stage: &Stage<'_>) -> Record {
    let weft_addresses = stage.weft_addresses.lock().unwrap().clone();
    let failures = weft_addresses.into_iter().map(|weft_index| (weft_index, failures_at(weft_index))).collect();
    // A round may be played again.
    let prefix = &format!("leave{}:", fastrand::u32(..));
    let mut rng = stage.world.dice("leavers", stage.round);
    let writes = std::thread::scope(|scope| {
        let clients = Vec::from_iter((0..rng.usize(3..=6)).map(|number| {
            let rng = rng.fork();
            scope.spawn(move || client(stage, prefix, number, rng))
        }));
        clients.into_iter().flat_map(|client| client.join().expect("a client does not fail")).collect()
    });
    Record { writes, failures }
}

fn client(stage: &Stage<'_>, prefix: &str, number: usize, mut rng: Rng) -> Vec<Write> {
    let mut sent = Vec::new();
    let mut serial = 0;
    while (!stage.is_over() || serial < WRITES_MIN) && !stage.is_spoilt() {
        let weft_index = rng.usize(..stage.world.wefts());
        let Some(mut neighbour) = stage.connect(weft_index, &[]) else { continue };
        let mut writes = Vec::new();
        for _ in 0..rng.usize(1..=6) {
            serial += 1;
            writes.push(Write::draw(prefix, &format!("{number}-{serial}"), &mut rng));
        }
        // The neighbour makes the leaver wait. It reads its own replies, so it also keeps the clients from overloading a slow machine.
        let keys = shared_keys(prefix, &mut rng);
        stage.use_keys(keys.iter().map(|key| key.clone().into_bytes()));
        let hindrance = if rng.u8(..4) == 0 { vec![command(&format!("SUBSCRIBE {prefix}{number}"))] } else { transaction(&keys, "stays") };
        neighbour.send(&hindrance);
        let exit = match rng.choice([Exit::AtOnce, Exit::Reset, Exit::Muted]).unwrap() {
            // A weft that stops may close the connection before the writes arrive.
            Exit::AtOnce if stage.world.ends_wefts() => Exit::Reset,
            exit => exit,
        };
        if write_and_leave(stage, weft_index, &writes, exit).is_some() {
            sent.append(&mut writes);
        }
        for command in &hindrance {
            if neighbour.receive(&command[0]).is_none() {
                break;
            }
        }
        sleep(Duration::from_millis(rng.u64(..20)));
    }
    sent
}

/// Sends `writes` in one piece on a new connection, and closes it. `None` if the weft may not have read them.
fn write_and_leave(stage: &Stage<'_>, weft_index: usize, writes: &[Write], exit: Exit) -> Option<()> {
    let mut client = stage.connect(weft_index, &[])?.into_client();
    let mut bytes = encode("PING");
    if exit == Exit::Muted {
        bytes.extend(encode("CLIENT REPLY OFF"));
    }
    bytes.extend(writes.iter().flat_map(|write| &write.commands).flat_map(|command| encode(command.as_slice())));
    client.try_send_raw(bytes).ok()?;
    if exit == Exit::AtOnce {
        return Some(());
    }
    // A client that closes only after the reply could look like one that has given up, which is evidence of an overload.
    client.stream().shutdown(std::net::Shutdown::Write).ok()?;
    // The reply to PING proves that the weft has read the piece.
    client.stream().peek(&mut [0]).ok().filter(|arrived| *arrived > 0).map(drop)
}

/// Waits for the writes as long as more of them apply.
pub(crate) fn judge(record: &Record, stage: &Stage<'_>, rig: &Rig<'_>, tally: &mut Tally) -> Result<(), Finding> {
    let mut missing = Vec::from_iter(&record.writes);
    let mut since = Instant::now();
    loop {
        let still_missing = not_applied(&missing, stage)?;
        if still_missing.len() < missing.len() {
            since = Instant::now();
        }
        missing = still_missing;
        let new_failures = |weft_index| failures_at(weft_index).saturating_sub(record.failures.get(&weft_index).copied().unwrap_or(0));
        let failures: usize = rig.proxies.addresses().into_iter().map(new_failures).sum();
        if missing.len() <= failures {
            tally.count(Count::Operations, record.writes.len());
            tally.count(Count::Unknown, missing.len());
            return rig.settle();
        }
        if since.elapsed() > PATIENCE {
            let evidence = format!(
                "{} of {} are missing, and the wefts count {failures} failures. The first: {:?}",
                missing.len(),
                record.writes.len(),
                missing[0].commands
            );
            return Err(Finding::new(Kind::Unexplained, "writes of clients that have left are lost", evidence));
        }
        sleep(RETRY);
    }
}

impl Write {
    fn draw(prefix: &str, mark: &str, rng: &mut Rng) -> Self {
        let keys = shared_keys(prefix, rng);
        let [one, other] = &keys;
        let proofs = Vec::from_iter(keys.iter().map(|key| command(&format!("HGET {key} {mark}"))));
        match rng.u8(..6) {
            0 => Self { commands: transaction(&keys, mark), proofs },
            1 => Self { commands: vec![["EVAL", SCRIPT, "2", one, other, mark].map(str::to_owned).into()], proofs },
            2 => Self {
                commands: vec![command(&format!("MSET {one}:{mark} 1 {other}:{mark} 1"))],
                proofs: keys.iter().map(|key| command(&format!("GET {key}:{mark}"))).collect(),
            },
            _ => Self { commands: vec![command(&format!("HINCRBY {one} {mark} 1"))], proofs: proofs[..1].to_vec() },
        }
    }
}

/// Those of `writes` whose marks are not all there.
fn not_applied<'a>(writes: &[&'a Write], stage: &Stage<'_>) -> Result<Vec<&'a Write>, Finding> {
    let Some(mut line) = stage.connect(0, &[]) else { return Ok(writes.to_vec()) };
    let mut missing = Vec::new();
    for write in writes {
        let mut found = 0;
        for (reply, _) in line.call(&write.proofs) {
            match reply {
                Reply::Nil | Reply::Error(_) => {}
                _ if reply == "1".into() => found += 1,
                _ => return Err(Finding::new(Kind::Unexplained, "a write has applied twice", format!("{:?}: {reply:?}", write.commands))),
            }
        }
        if found < write.proofs.len() {
            missing.push(*write);
        }
    }
    Ok(missing)
}

/// Two of the keys that all clients of a round write.
fn shared_keys(prefix: &str, rng: &mut Rng) -> [String; 2] {
    let first = rng.usize(..KEYS);
    [first, (first + rng.usize(1..KEYS)) % KEYS].map(|number| format!("{prefix}{number}"))
}

fn transaction(keys: &[String; 2], mark: &str) -> Vec<Command> {
    let [one, other] = keys.each_ref().map(|key| command(&format!("HINCRBY {key} {mark} 1")));
    vec![command("MULTI"), one, other, command("EXEC")]
}

fn command(line: &str) -> Command {
    line.split(' ').map(str::to_owned).collect()
}

/// How many requests the weft at `weft_index` has answered with an error that a fault or an overload explains.
fn failures_at(weft_index: SocketAddr) -> usize {
    let text = ask(weft_index, "INFO errorstats").and_then(|reply| reply.text()).unwrap_or_default();
    let count = |line: &str| {
        let (code, count) = line.strip_prefix("errorstat_")?.split_once(":count=")?;
        told::outcome(code).and(count.parse::<usize>().ok())
    };
    text.lines().filter_map(count).sum()
}

const SCRIPT: &str = "for _, key in ipairs(KEYS) do redis.call('HINCRBY', key, ARGV[1], 1) end";
const KEYS: usize = 5;

/// Each client sends so many writes, even in a round without an event.
const WRITES_MIN: usize = 30;
