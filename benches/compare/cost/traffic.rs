//! The operations that one client sends while instructions are counted.

use anyhow::Result;

use crate::cost::relay::wait_until_asleep;
use crate::cost::served::{KEYS, Stage};
use crate::keyspace::{self, Placement};
use crate::load::script;
use crate::operation::{Draw, Operation, Step};
use crate::probe::must_succeed;

/// An operation, and how many of them the client sends before it reads their replies.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traffic {
    requests: Requests,
    pub(super) depth: u64,
}

#[derive(Clone, Copy, Debug)]
enum Requests {
    /// An operation of the load generator, whose keys are chosen by their shards.
    Drawn { hops: &'static [&'static [Step]], draw: Draw },
    /// Operations that are given as text. The client repeats the `cycle`. Semicolons separate the commands of an operation. `$sha`
    /// stands for the digest of `script`, `$key` for the next key of the keyspace, and `$tag` for the next of ten hash tags.
    Local { script: Option<&'static str>, cycle: &'static [&'static str] },
}

/// A rate limiter's script of one key.
pub(super) const LIMIT: Traffic = Traffic::local(Some(LIMITER), &[HIT]);
/// A queue's script under one hash tag, which builds the name of the job's key.
pub(super) const JOB: Traffic = Traffic::local(Some(script::JOB), &["EVALSHA $sha 3 $tag:id $tag:wait $tag:due $tag: mail"]);
/// The same work in other queues, by a script that weft cannot prove to stay on its shard.
pub(super) const SANDBOXED_JOB: Traffic = Traffic::local(Some(UNPROVEN_JOB), &["EVALSHA $sha 3 $tag.id $tag.wait $tag.due $tag. mail"]);
/// A MULTI of one key.
pub(super) const COUNT: Traffic = Traffic::local(None, &["MULTI; INCR $key; EXPIRE $key 3600; EXEC"]);
/// A MULTI with three different commands on tagged keys at each of two shards.
pub(super) const ORDER: Traffic = Traffic::local(
    None,
    &["MULTI; INCR {a}:next; HSET {a}:order state new; SADD {a}:open $tag; \
    DECR {b}:stock; ZADD {b}:sold 1 $tag; SET {b}:last $tag; EXEC"],
);
/// A web service: nine GETs for each call of the rate limiter.
pub(super) const WEB: Traffic = Traffic::local(Some(LIMITER), &[GET, GET, GET, GET, GET, HIT, GET, GET, GET, GET]);
/// An MGET of five keys on each of two shards.
pub(super) const MGET: Traffic = Traffic::drawn(&[&[Step::MGet(10)]], Draw::Apart(2));

/// The line of weft's configuration for the rows that are called unordered.
pub(super) const UNORDERED: &str = "pipeline_order: none\n";

impl Traffic {
    pub(super) const fn drawn(hops: &'static [&'static [Step]], draw: Draw) -> Self {
        Self { requests: Requests::Drawn { hops, draw }, depth: 1 }
    }

    const fn local(script: Option<&'static str>, cycle: &'static [&'static str]) -> Self {
        Self { requests: Requests::Local { script, cycle }, depth: 1 }
    }

    pub(super) const fn pipelined(self, depth: u64) -> Self {
        Self { depth, ..self }
    }

    /// Loads the script, and sets all keys to numbers.
    pub(super) fn prepare(&self, stage: &mut Stage) -> Result<()> {
        if let Requests::Local { script: Some(script), .. } = self.requests {
            stage.client.call(&["SCRIPT", "LOAD", script])?;
        }
        stage.fill("1000")
    }

    /// Sends `count` operations, which must fill whole pipelines, and checks that all succeed.
    pub(super) fn send(&self, stage: &mut Stage, placement: &Placement, count: u64) -> Result<()> {
        anyhow::ensure!(count.is_multiple_of(self.depth), "{count} operations do not fill pipelines of {}", self.depth);
        match self.requests {
            Requests::Drawn { hops, draw } => {
                let operation = Operation { pipeline: self.depth as usize, ..Operation::new(hops, draw) };
                stage.load(&operation, placement, count)
            }
            Requests::Local { script, cycle } => {
                let digest = sha1_smol::Sha1::from(script.unwrap_or_default()).digest().to_string();
                let operations = Vec::from_iter((0..count as u32).map(|number| spell(cycle, &digest, number)));
                for pipeline in operations.chunks(self.depth as usize) {
                    send_together(stage, pipeline)?;
                }
                Ok(())
            }
        }
    }
}

/// The commands of the operation with this `number`.
fn spell(cycle: &[&str], digest: &str, number: u32) -> String {
    let key = keyspace::key(number % KEYS);
    let tag = format!("key:{{{}}}", number % 10);
    let template = cycle[number as usize % cycle.len()];
    template.replace("$sha", digest).replace("$key", &String::from_utf8_lossy(&key)).replace("$tag", &tag)
}

fn send_together(stage: &mut Stage, operations: &[String]) -> Result<()> {
    let commands = Vec::from_iter(operations.iter().flat_map(|operation| operation.split("; ")));
    let mut bytes = Vec::new();
    for command in &commands {
        let words = Vec::from_iter(command.split(' '));
        bytes.extend(redis::Cmd::new().arg(words).get_packed_command());
    }
    wait_until_asleep(&stage.weft);
    stage.client.send(&bytes)?;
    for _ in commands {
        must_succeed(&stage.client.receive()?)?;
    }
    Ok(())
}

const LIMITER: &str = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', KEYS[1], 3600000) end return n";
const UNPROVEN_JOB: &str = "local call = redis.call local id = call('INCR', KEYS[1]) % 50 local job = table.concat({ARGV[1], id}) \
    if call('EXISTS', job) == 1 then call('LREM', KEYS[2], 1, id) end call('HSET', job, 'name', ARGV[2], 'state', 'new') \
    call('LPUSH', KEYS[2], id) call('ZADD', KEYS[3], id, id) return id";
const HIT: &str = "EVALSHA $sha 1 $key";
const GET: &str = "GET $key";
