//! No optimization changes an answer.
//!
//! The same generated [sessions](Session) go to a weft with all optimizations off, to one with all forced on, and to a plain server. Their
//! replies, the final data and the messages that a subscriber hears must agree. A plain server cannot judge the conditions of EXEC, so
//! rounds with conditions compare only the two wefts. `WEFT_SEED` chooses other requests. [`side_effects`] compares watches, keyspace
//! notifications and memory.

mod side_effects;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::SystemTime;

use anyhow::ensure;
use fastrand::Rng;
use weft_settings::ways::Optimization;

use super::commands::{Command, GENERIC, LIBRARY, split_exec};
use super::normal::{all_normal, normal};
use super::program::{Piped, Session, shared_keys};
use crate::commands::pipelines::statistic;
use crate::support::{Administered, Client, Flavor, Mode, PATIENCE, Process, Reply, Server, Shards, Weft, encode, eventually};
use crate::swarm::world::World;

#[test]
fn no_optimization_changes_an_answer_on_static_shards() {
    must_agree(Mode::Static, &["gated_read", "batched_write"]);
}

#[test]
fn no_optimization_changes_an_answer_on_a_cluster() {
    must_agree(Mode::Cluster, &["run", "prepare_bundled", "commit_bundled"]);
}

/// The labels of `weft_ways_total` for the batches that both topologies have.
const BATCHES: [&str; 9] =
    ["shared_snapshot", "group", "script_group", "chain", "held_pipeline", "shared_hold", "repeated_together", "convoy", "direct_call"];

/// How many clients send how many requests each, and how many of these in one write.
const LOADS: [(usize, usize, usize); 4] = [(1, 12, 1), (1, 48, usize::MAX), (12, 4, 1), (4, 16, usize::MAX)];

/// Each *pass* has so many rounds, and one of these values of `pipeline_order`.
const ROUNDS: usize = 40;
const ORDERS: [&str; 2] = ["all", "none"];

/// Whether the requests of several clients meet in a batch also depends on when the shards answer. So further passes with new requests
/// follow while some batch is untested. A difference in any of them fails the test.
const PASSES_MAX: usize = 6;

fn must_agree(mode: Mode, own_batches: &[&str]) {
    let seed = std::env::var("WEFT_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut rng = Rng::with_seed(seed);
    let shards = Shards::start(mode, Flavor::main(), 3);
    let mut plain = Server::start(Flavor::main(), &[]);
    set_up(plain.client());
    let features = if mode == Mode::Cluster { "Cluster,Scripts,Transactions,OddBytes" } else { "Scripts,Transactions,OddBytes" };
    // In a world of mixed versions only the codes of errors count. weft does not imitate each version's wording.
    let any_wording = World::named(seed, &format!("{features},Mixed"));
    let mut unreached = [&BATCHES, own_batches].concat();
    let mut differences = Vec::new();

    for (pass, order) in ORDERS.into_iter().cycle().take(PASSES_MAX).enumerate() {
        if pass >= ORDERS.len() && unreached.is_empty() {
            break;
        }
        let [mut off, mut on] = ["off", "on"].map(|switch| start(&shards, order, switch));
        for (round, (clients, length, depth)) in LOADS.into_iter().cycle().take(ROUNDS).enumerate() {
            let has_conditions = rng.u8(..3) == 0;
            let world = World::named(seed, &format!("{features}{}", if has_conditions { ",Conditions" } else { "" }));
            let sessions = Session::draw(&world, &shared_keys(&world, &mut rng), clients, length, round / LOADS.len(), &mut rng);
            let context = format!("WEFT_SEED={seed}, pass {pass}, order {order}, round {round}");
            println!("{context}");
            let locking = (rng.u8(..4) == 0).then_some(&shards);

            // The scheduler of pipelines has no switch. So where no plain server checks the reference, that gets one request at a time.
            let reference_depth = if has_conditions { 1 } else { depth };
            let reference = run(off.weft.address(), off.weft.process(), &sessions, reference_depth, locking);
            let optimized = run(on.weft.address(), on.weft.process(), &sessions, depth, locking);
            differences.extend(compare(&sessions, [&reference, &optimized], &world, &format!("{context}, optimizations off and on")).err());
            if !has_conditions {
                let expected = run(plain.address(), plain.process(), &sessions, depth, None);
                differences.extend(
                    compare(&sessions, [&expected, &reference], &any_wording, &format!("{context}, a plain server and weft")).err(),
                );
            }
        }
        unreached.retain(|way| on.metric(&format!("weft_ways_total{{way=\"{way}\"}}")) == 0.0);
    }
    assert!(differences.is_empty(), "{}", String::from_iter(differences.iter().map(|difference| format!("{difference}\n"))));
    assert!(unreached.is_empty(), "no request has taken {unreached:?}");
}

/// A weft with the same `switch` for every optimization. It has one worker, so that all clients can share a batch.
fn start(shards: &Shards, order: &str, switch: &str) -> Administered {
    let ways = Vec::from_iter(Optimization::ALL.iter().map(|way| format!("{}={switch}", way.name())));
    // Beside another weft, ACL SETUSER takes no rule that denies a command.
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&users, format!("user {RESTRICTED}")).unwrap();
    let setup = Weft::setup(shards).set("acl_file", users.path().display()).set("workers", 1).set("pipeline_order", order);
    let admin = Administered::with(setup.env("WEFT_WAYS", &ways.join(",")));
    load_code(admin.weft.client());
    admin
}

const RESTRICTED: &str = "restricted on nopass ~* &* +@all -append -lpush -hdel -srem -zincrby -mset -echo";

pub(super) fn set_up(mut client: Client) {
    client.must_ok(&format!("ACL SETUSER {RESTRICTED}"));
    load_code(client);
}

fn load_code(mut client: Client) {
    client.must_bulk(&["FUNCTION", "LOAD", "REPLACE", LIBRARY], "swarm");
    assert!(matches!(client.call(&["SCRIPT", "LOAD", GENERIC]), Reply::Bulk(_)));
}

/// What can be seen of one session's run.
#[derive(Default)]
struct Observed {
    /// For each request. A transaction has the reply to its EXEC.
    replies: Vec<Reply>,
    /// The reads that show the final data, and their replies.
    data: Vec<(Command, Reply)>,
    messages: Vec<Reply>,
}

/// Runs all `sessions` at once, each with `depth` requests in flight. Deletes their keys afterwards.
///
/// With `locking`, the first requests of each client follow some that wait for a lock at these shards.
fn run(address: SocketAddr, process: &Process, sessions: &[Session], depth: usize, mut locking: Option<&Shards>) -> Vec<Observed> {
    let mut subscriber = Client::connect(address);
    subscriber.call("PSUBSCRIBE *");
    let mut clients = Vec::from_iter(sessions.iter().map(|session| connect(address, session)));
    let mut observed = Vec::from_iter(sessions.iter().map(|_| Observed::default()));
    for turn in 0.. {
        let due = Vec::from_iter(sessions.iter().map(|session| session.requests.chunks(depth).nth(turn).unwrap_or_default()));
        if due.iter().all(|requests| requests.is_empty()) {
            break;
        }
        let locked = locking.take().inspect(|shards| wait_for_lock(shards, address, &mut clients));
        // When the process resumes, it finds the requests of all clients at once, however fast this machine is.
        process.pause();
        for (at, client) in clients.iter_mut().enumerate() {
            let commands = due[at].iter().flat_map(commands_of);
            client.send_raw(Vec::from_iter(commands.flat_map(|command| encode(&words(&command, &sessions[at])[..]))));
        }
        process.resume();
        if let Some(shards) = locked {
            shards.unlock(LOCKED, OWNER);
            assert!(clients.iter_mut().all(|client| (0..LOCKED_WRITES).all(|_| client.receive() == Reply::Integer(0))));
        }
        for (at, client) in clients.iter_mut().enumerate() {
            for request in due[at] {
                let replies = Result::<Vec<_>, _>::from_iter(commands_of(request).iter().map(|_| client.try_receive()));
                let count = observed[at].replies.len() + 1;
                let mut replies = replies.unwrap_or_else(|error| panic!("{address}: {error}, after\n{}", shown(&sessions[at], count)));
                observed[at].replies.extend(replies.pop());
            }
        }
    }

    let mut reader = Client::connect(address);
    let mut channels = heard(&mut subscriber, &mut reader);
    for (session, observed) in sessions.iter().zip(&mut observed) {
        observed.messages = channels.remove(&session.keys[0]).unwrap_or_default();
        observed.data = read_data(&mut reader, session);
    }
    let deletions = Vec::from_iter(sessions.iter().flat_map(|session| &session.keys).map(|key| encode(&[b"DEL", &key[..]])));
    reader.send_raw(deletions.concat());
    assert!(deletions.iter().all(|_| matches!(reader.receive(), Reply::Integer(_))));
    observed
}

/// Locks a key, and returns when the weft at `address` waits for it. Each client has sent [`LOCKED_WRITES`] writes of that key.
fn wait_for_lock(shards: &Shards, address: SocketAddr, clients: &mut [Client]) {
    let mut observer = Client::connect(address);
    let before = statistic(&mut observer, "lock_waits");
    shards.lock(LOCKED, OWNER, u64::MAX / 2);
    for client in clients {
        client.send_raw(encode(&["DEL", LOCKED]).repeat(LOCKED_WRITES));
    }
    eventually(PATIENCE, "a write waits", || statistic(&mut observer, "lock_waits") > before);
}

const LOCKED: &str = "locked";
const LOCKED_WRITES: usize = 4;
const OWNER: &str = "1-1-1-1";

fn connect(address: SocketAddr, session: &Session) -> Client {
    let mut client = if session.resp3 { Client::connect_resp3(address) } else { Client::connect(address) };
    if session.is_restricted {
        client.must_ok("AUTH restricted any");
    }
    client
}

/// The messages of each channel. Ends the subscription, so that the next run does not count it.
fn heard(subscriber: &mut Client, publisher: &mut Client) -> BTreeMap<Vec<u8>, Vec<Reply>> {
    publisher.must_int("PUBLISH end now", 1);
    let mut channels = BTreeMap::<_, Vec<_>>::new();
    while !channels.contains_key(&b"end"[..]) {
        let message = subscriber.receive();
        let Some([_, _, Reply::Bulk(channel), text]) = message.items() else { panic!("{message:?} is no message") };
        channels.entry(channel.clone()).or_default().push(text.clone());
    }
    subscriber.call("PUNSUBSCRIBE");
    channels
}

fn read_data(reader: &mut Client, session: &Session) -> Vec<(Command, Reply)> {
    const READS: [&str; 8] =
        ["PTTL _", "GET _", "LRANGE _ 0 -1", "HGETALL _", "SMEMBERS _", "ZRANGE _ 0 -1 WITHSCORES", "XRANGE _ - +", "XINFO GROUPS _"];
    let keys = 0..session.comparable_keys().len();
    let reads = Vec::from_iter(keys.flat_map(|key| READS.map(|read| Command::of(&read.replace('_', &format!("_{key}"))))));
    reader.send_raw(Vec::from_iter(reads.iter().flat_map(|read| encode(&words(read, session)[..]))));
    reads.into_iter().map(|read| (read, reader.receive())).collect()
}

/// Checks that two `runs` of `sessions` agree, in the normal form of `world`.
fn compare(sessions: &[Session], runs: [&[Observed]; 2], world: &World, context: &str) -> anyhow::Result<()> {
    let now = SystemTime::now();
    for (at, session) in sessions.iter().enumerate() {
        let runs = runs.map(|run| &run[at]);
        for (number, request) in session.requests.iter().enumerate() {
            let [left, right] = runs.map(|run| match (request, run.replies[number].clone()) {
                (Piped::One(command), reply) => normal(command, reply, world, now),
                (Piped::Transaction(commands), Reply::Array(replies)) => all_normal(split_exec(commands).0, replies, world, now),
                (Piped::Transaction(_), refusal) => normal(&Command::of("EXEC"), refusal, world, now),
            });
            ensure!(left == right, "{context}: {left:?} and {right:?} are the last replies of\n{}", shown(session, number + 1));
        }
        for (number, (read, _)) in runs[0].data.iter().enumerate() {
            let [left, right] = runs.map(|run| normal(read, run.data[number].1.clone(), world, now));
            ensure!(
                left == right,
                "{context}: {left:?} and {right:?} answer {} after\n{}",
                line(read, session),
                shown(session, usize::MAX)
            );
        }
        let [left, right] = runs.map(|run| &run.messages);
        ensure!(left == right, "{context}: {left:?} and {right:?} are the messages of\n{}", shown(session, usize::MAX));
    }
    Ok(())
}

/// The commands of `request` on the wire.
pub(super) fn commands_of(request: &Piped) -> Vec<Command> {
    match request {
        Piped::One(command) => vec![command.clone()],
        Piped::Transaction(commands) => {
            let (queued, exec) = split_exec(commands);
            [&[Command::of("MULTI")], queued, &[exec.cloned().unwrap_or_else(|| Command::of("EXEC"))]].concat()
        }
    }
}

fn words(command: &Command, session: &Session) -> Vec<Vec<u8>> {
    command.spelt(&session.keys, |life| life)
}

fn line(command: &Command, session: &Session) -> String {
    words(command, session).join(&b' ').escape_ascii().to_string()
}

/// The first `count` requests of `session`, one on each line.
fn shown(session: &Session, count: usize) -> String {
    let mut text = format!("RESP3: {}, restricted user: {}\n", session.resp3, session.is_restricted);
    for request in session.requests.iter().take(count) {
        text += &Vec::from_iter(commands_of(request).iter().map(|command| line(command, session))).join("; ");
        text.push('\n');
    }
    text
}
