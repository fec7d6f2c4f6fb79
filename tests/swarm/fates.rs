//! Each request has its own fate: one with keys of its own on a healthy shard gets one Redis's reply, whatever is pipelined beside it.
//!
//! Each client has keys of its own. It sends a random pipeline twice, and a plain server gets the same commands. The first time nothing is
//! wrong, and all replies must be equal. The second time the pipeline meets a [`Hardship`]. Only requests for the unhealthy shard, and
//! those across shards, may differ then.

use std::thread::sleep;
use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::support::{Args as _, Client, PATIENCE, Reply, Server, eventually};
use crate::swarm::finding::{Finding, Kind, catching};
use crate::swarm::rig::{Rig, insist};
use crate::swarm::stage::{Line, RETRY, Stage};
use crate::swarm::tally::{Count, Tally};

/// What the second pipeline of a round meets. All but the first strike one shard while the pipeline runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hardship {
    /// The replies together exceed weft's memory budget.
    LargeReplies,
    Frozen,
    Full,
    MissingRight,
    WritesPaused,
}

struct Request {
    /// Separated by semicolons.
    commands: String,
    /// `None` if it spans shards. Such requests share no key with the others.
    shard: Option<usize>,
}

/// A client of weft, and one of the plain server that tells the right replies.
struct Twins<'a> {
    weft: Line<'a>,
    plain: Client,
}

/// A client and what it sends.
struct Pipeline<'a> {
    client: Twins<'a>,
    /// Its hash tag at each shard.
    tags: Vec<String>,
    requests: Vec<Request>,
}

/// Plays and judges a round.
pub(crate) fn play(stage: &Stage<'_>, rig: &mut Rig<'_>, tally: &mut Tally) -> Result<(), Finding> {
    let mut rng = stage.world.dice("fates", stage.round);
    let first = stage.world.dice("first hardship", 0).usize(..2);
    let hardship = HARDSHIPS[(first + stage.round) % HARDSHIPS.len()];
    let unhealthy = (hardship != Hardship::LargeReplies).then_some(rng.usize(..SHARDS));
    let plain = Server::start(stage.world.newest_flavor(), &[]);
    let mut observer = Twins::connect(stage, rig, &plain, &mut rng)?;
    let mut pipelines = Vec::new();
    for _ in 0..if unhealthy.is_some() { CLIENTS } else { 1 } {
        let tags = new_keys(rig);
        let requests = draw_pipeline(hardship, &tags, &new_keys(rig), &mut rng);
        let mut client = Twins::connect(stage, rig, &plain, &mut rng)?;
        client.send(&requests);
        tally.count(Count::Operations, client.compare(&requests, None, "nothing is wrong")?);
        pipelines.push(Pipeline { client, tags, requests });
    }

    let context = format!("{hardship:?}");
    if let Some(unhealthy) = unhealthy {
        rig.servers.wires[unhealthy].set_latency(STAGGER);
    } else {
        let writes = at_each_shard("SETRANGE {$1}value 3000000 x", &pipelines[0].tags);
        observer.send(&writes);
        observer.compare(&writes, None, &context)?;
    }
    for pipeline in &mut pipelines {
        sleep(STAGGER);
        pipeline.client.send(&pipeline.requests);
    }
    let verdict = std::thread::scope(|scope| {
        let judge = scope.spawn(|| judge(pipelines, observer, unhealthy, &context));
        if let Some(unhealthy) = unhealthy {
            strike(rig, hardship, unhealthy);
            let began = Instant::now();
            while !judge.is_finished() && began.elapsed() < OUTAGE {
                sleep(RETRY);
            }
            heal(rig, hardship, unhealthy);
        }
        judge.join().expect("the plain server answers")
    });
    tally.count(Count::OwnFates, verdict?);
    rig.settle()
}

/// Compares the replies. The `observer` must then find each write applied once, and no lock. Returns how many requests were compared.
fn judge(pipelines: Vec<Pipeline<'_>>, mut observer: Twins<'_>, unhealthy: Option<usize>, context: &str) -> Result<usize, Finding> {
    let mut compared = 0;
    for mut pipeline in pipelines {
        compared += pipeline.client.compare(&pipeline.requests, unhealthy, context)?;
        let mut reads = at_each_shard("GET {$1}a; GET {$1}b; LLEN {$1}list; DEL {$1}value", &pipeline.tags);
        reads.retain(|read| read.shard != unhealthy);
        observer.send(&reads);
        compared += observer.compare(&reads, unhealthy, context)?;
    }
    Ok(compared)
}

/// A key at each shard. Their names do not follow from the seed, because the search for a finding repeats rounds on the same servers.
fn new_keys(rig: &Rig<'_>) -> Vec<String> {
    let prefix = format!("fate{}-", fastrand::u32(..));
    (0..SHARDS).map(|shard| rig.servers.shards.key_on(shard, &prefix)).collect()
}

/// A pipeline has few kinds of requests, since weft runs long rows of like ones together.
fn draw_pipeline(hardship: Hardship, own_tags: &[String], across_tags: &[String], rng: &mut Rng) -> Vec<Request> {
    let count = rng.usize(1..=4);
    let mut templates = match hardship {
        Hardship::LargeReplies => rng.choose_multiple(WITH_LARGE_REPLY, 1),
        _ => rng.choose_multiple(AT_ONE_SHARD, count),
    };
    let mut shards = 0..SHARDS;
    if hardship == Hardship::LargeReplies && rng.bool() {
        shards = 0..1;
    } else if rng.bool() {
        templates.extend(rng.choose_multiple(ACROSS_SHARDS, count));
    }
    let mut requests = Vec::new();
    for _ in 0..REQUESTS {
        let template = templates[rng.usize(..templates.len())];
        let shard = rng.usize(shards.clone());
        if template.contains("$2") {
            let commands = template.replace("$1", &across_tags[shard]).replace("$2", &across_tags[(shard + 1) % SHARDS]);
            requests.push(Request { commands, shard: None });
        } else {
            requests.push(Request { commands: template.replace("$1", &own_tags[shard]), shard: Some(shard) });
        }
    }
    requests
}

fn at_each_shard(template: &str, tags: &[String]) -> Vec<Request> {
    tags.iter().enumerate().map(|(shard, tag)| Request { commands: template.replace("$1", tag), shard: Some(shard) }).collect()
}

fn strike(rig: &mut Rig<'_>, hardship: Hardship, unhealthy: usize) {
    match hardship {
        Hardship::LargeReplies => {}
        Hardship::Frozen => rig.servers.shards.server(unhealthy).process().pause(),
        Hardship::Full => insist(rig.servers.primary(unhealthy), "CONFIG SET maxmemory 1"),
        Hardship::MissingRight => insist(rig.servers.primary(unhealthy), "ACL SETUSER default -incr"),
        Hardship::WritesPaused => insist(rig.servers.primary(unhealthy), "CLIENT PAUSE 600000 WRITE"),
    }
    rig.servers.wires[unhealthy].set_latency(Duration::ZERO);
}

fn heal(rig: &mut Rig<'_>, hardship: Hardship, unhealthy: usize) {
    match hardship {
        Hardship::LargeReplies => {}
        Hardship::Frozen => rig.servers.shards.server(unhealthy).process().resume(),
        Hardship::Full => insist(rig.servers.primary(unhealthy), "CONFIG SET maxmemory 0"),
        Hardship::MissingRight => insist(rig.servers.primary(unhealthy), "ACL SETUSER default +incr"),
        Hardship::WritesPaused => insist(rig.servers.primary(unhealthy), "CLIENT UNPAUSE"),
    }
    rig.servers.heal();
}

impl<'a> Twins<'a> {
    /// Returns when the client's worker has noticed the end of the last round's hardship.
    fn connect(stage: &'a Stage<'_>, rig: &Rig<'_>, plain: &Server, rng: &mut Rng) -> Result<Self, Finding> {
        let weft_index = rng.usize(..stage.world.wefts());
        let mut weft = stage.connect(weft_index, &["PING"]).ok_or_else(|| Finding::new(Kind::Ended, "it accepts no client", ""))?;
        let probe = format!("MULTI; INCR {}; EXEC", new_keys(rig).join("; INCR "));
        let probe = Vec::from_iter(probe.split("; ").map(|command| command.args()));
        let commits = || {
            sleep(RETRY);
            matches!(weft.call(&probe).last(), Some((Reply::Array(_), _)))
        };
        catching(Kind::Late, || eventually(3 * PATIENCE, "weft commits at all shards", commits))?;
        Ok(Self { weft, plain: plain.client() })
    }

    fn send(&mut self, requests: &[Request]) {
        let commands = requests.iter().flat_map(|request| request.commands.split("; "));
        self.weft.send(&Vec::from_iter(commands.map(|command| command.args())));
    }

    /// Receives the replies to `requests`. Returns how many requests need nothing of the shard `unhealthy`, and so were compared.
    fn compare(&mut self, requests: &[Request], unhealthy: Option<usize>, context: &str) -> Result<usize, Finding> {
        let mut compared = 0;
        for (index, request) in requests.iter().enumerate() {
            let is_judged = unhealthy.is_none() || request.shard.is_some() && request.shard != unhealthy;
            compared += usize::from(is_judged);
            for command in request.commands.split("; ") {
                let name = command.split(' ').next().unwrap_or_default();
                let reply = self.weft.receive(name).map(|(reply, _)| reply);
                let expected = Some(self.plain.call(command));
                if reply.is_none() || is_judged && reply != expected {
                    let [reply, expected] = [reply, expected].map(|reply| format!("{reply:?}"));
                    let mut evidence =
                        format!("request {index} got {reply:.300}, not {expected:.300}; the unhealthy shard is {unhealthy:?}");
                    for (index, request) in requests.iter().enumerate() {
                        evidence += &format!("\n  {index:2} at {:?}: {}", request.shard, request.commands);
                    }
                    return Err(Finding::new(Kind::SharedFate, format!("{name}, {context}"), evidence));
                }
            }
        }
        Ok(compared)
    }
}

/// A world begins with the first or the second. So large replies meet both a new weft and one that has seen only small ones.
const HARDSHIPS: [Hardship; ROUNDS] =
    [Hardship::LargeReplies, Hardship::Frozen, Hardship::Full, Hardship::MissingRight, Hardship::WritesPaused];

/// A world has met each hardship after so many rounds.
pub(crate) const ROUNDS: usize = 5;

/// `$1` is a hash tag.
const AT_ONE_SHARD: [&str; 9] = [
    "INCR {$1}a",
    "MGET {$1}a {$1}b",
    "RPUSH {$1}list x",
    "MULTI; INCR {$1}a; PTTL {$1}a; EXEC",
    "MULTI; INCR {$1}a; DECR {$1}b; EXEC; SELECT 0",
    "MULTI; RPUSH {$1}list x y; LPOP {$1}list; EXEC",
    "MULTI; GET {$1}a; LLEN {$1}list; EXEC",
    "EVAL return(redis.call('INCR',KEYS[1])) 1 {$1}a",
    "EVAL return{redis.call('DECR',KEYS[1]),redis.call('INCR',ARGV[1])} 1 {$1}b {$1}a",
];

/// Each writes, so weft cannot drop a reply and ask again.
const WITH_LARGE_REPLY: [&str; 4] = [
    "EVAL return{redis.call('INCR',KEYS[1]),redis.call('GET',KEYS[2])} 2 {$1}a {$1}value",
    "MULTI; INCR {$1}a; GET {$1}value; EXEC",
    "GETEX {$1}value PERSIST",
    "GET {$1}value; INCR {$1}a",
];

/// `$1` and `$2` are keys of two shards.
const ACROSS_SHARDS: [&str; 5] = [
    "MSET $1 1 $2 2",
    "MGET $1 $2",
    "MULTI; INCR $1; DECR $2; EXEC",
    "COPY $1 $2 REPLACE",
    "EVAL return{redis.call('INCR',KEYS[1]),redis.call('DECR',KEYS[2])} 2 $1 $2",
];

const SHARDS: usize = 3;
const REQUESTS: usize = 64;
const CLIENTS: usize = 8;

/// The time between two pipelines, half a round trip to the shard that will be unhealthy. So the hardship meets each at another step.
const STAGGER: Duration = Duration::from_millis(25);

/// Longer than each of weft's time-outs.
const OUTAGE: Duration = Duration::from_secs(12);
