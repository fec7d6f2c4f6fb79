//! The kinds of work that grow, and their sizes: data, and the requests that follow from it.

use redis::{Cmd, cmd};

use crate::scale::Act;

/// One kind of work and the sizes at which it is measured.
#[derive(Debug)]
pub(crate) struct Work {
    /// The name on the command line and in the JSON.
    pub(crate) name: &'static str,
    /// The command, and what it is done to.
    pub(crate) title: &'static str,
    /// The usual size, and ten times and a hundred times as much.
    pub(crate) sizes: [usize; 3],
    /// The requests that set up the data before each measurement.
    pub(super) fill: fn(usize) -> Vec<Cmd>,
    /// The measured requests.
    pub(super) act: fn(usize) -> Act,
}

/// All of them, in the order of the table.
pub(crate) const WORKS: [Work; 15] = [
    Work { name: "mset", title: "MSET of keys", sizes: KEYS, fill: nothing, act: |n| Act::Commands(vec![mset(n)]) },
    Work { name: "mget", title: "MGET of keys", sizes: KEYS, fill: |n| vec![mset(n)], act: |n| one("MGET", &[], n, &[]) },
    Work { name: "del", title: "DEL of keys", sizes: KEYS, fill: |n| vec![mset(n)], act: |n| one("DEL", &[], n, &[]) },
    Work { name: "multi", title: "MULTI of SETs", sizes: KEYS, fill: nothing, act: |n| Act::Commands(transaction(n)) },
    Work { name: "watch", title: "WATCH of keys, and EXEC", sizes: [30, 300, 3_000], fill: nothing, act: watch },
    Work { name: "sunion", title: "SUNION of sets", sizes: KEYS, fill: sets, act: |n| one("SUNION", &[], n, &[]) },
    Work { name: "sunionstore", title: "SUNIONSTORE of sets", sizes: KEYS, fill: sets, act: |n| one("SUNIONSTORE", &["union"], n, &[]) },
    Work { name: "sort-by", title: "SORT BY keys", sizes: KEYS, fill: weights, act: sort },
    Work { name: "xread", title: "XREAD of streams", sizes: [50, 500, 5_000], fill: streams, act: xread },
    Work { name: "eval", title: "EVAL that increments keys", sizes: KEYS, fill: nothing, act: eval },
    Work { name: PURGE, title: "EVAL that finds and deletes keys of 1 KB", sizes: [300, 3_000, 30_000], fill: pages, act: purge },
    Work { name: "subscribe", title: "SUBSCRIBE to channels", sizes: [150, 1_500, 15_000], fill: nothing, act: subscribe },
    Work {
        name: "pipeline",
        title: "SETs and GETs of 1,500 bytes, all written before a reply is read",
        sizes: [200, 2_000, 20_000],
        fill: nothing,
        act: pipeline,
    },
    Work { name: "blpop", title: "clients in BLPOP, each served", sizes: [30, 300, 3_000], fill: nothing, act: Act::Blocked },
    Work { name: "readers", title: "clients that GET 2 MB at once", sizes: [1, 10, 100], fill: large_value, act: Act::Readers },
];

/// During this work, a client of another weft reads the same keys.
pub(super) const PURGE: &str = "purge";

const KEYS: [usize; 3] = [100, 1_000, 10_000];

fn nothing(_: usize) -> Vec<Cmd> {
    Vec::new()
}

/// The name of a key. The names look like an application's and spread over all slots.
pub(super) fn key(number: usize) -> String {
    format!("key:{number}")
}

/// The names of the first `count` keys.
fn keys(count: usize) -> Vec<String> {
    (0..count).map(key).collect()
}

/// The command `name` with the arguments `before`, `count` keys, and the arguments `behind`.
fn one(name: &str, before: &[&str], count: usize, behind: &[&str]) -> Act {
    Act::Commands(vec![cmd(name).arg(before).arg(keys(count)).arg(behind).to_owned()])
}

fn mset(count: usize) -> Cmd {
    let pairs: Vec<(String, usize)> = (0..count).map(|number| (key(number), number)).collect();
    cmd("MSET").arg(pairs).to_owned()
}

fn large_value(_: usize) -> Vec<Cmd> {
    vec![cmd("SET").arg(key(0)).arg("x".repeat(2_000_000)).to_owned()]
}

fn transaction(count: usize) -> Vec<Cmd> {
    let sets = (0..count).map(|number| cmd("SET").arg(key(number)).arg(number).to_owned());
    [cmd("MULTI")].into_iter().chain(sets).chain([cmd("EXEC")]).collect()
}

fn watch(count: usize) -> Act {
    let watch = cmd("WATCH").arg(keys(count)).to_owned();
    Act::Commands([watch].into_iter().chain(transaction(1)).collect())
}

fn sets(count: usize) -> Vec<Cmd> {
    (0..count).map(|number| cmd("SADD").arg(key(number)).arg(number).arg(number + 1).arg("all").to_owned()).collect()
}

fn weights(count: usize) -> Vec<Cmd> {
    let elements: Vec<usize> = (0..count).collect();
    vec![cmd("DEL").arg("list").to_owned(), cmd("RPUSH").arg("list").arg(elements).to_owned(), mset(count)]
}

fn sort(_: usize) -> Act {
    Act::Commands(vec![cmd("SORT").arg(&["list", "BY", "key:*"]).to_owned()])
}

fn streams(count: usize) -> Vec<Cmd> {
    (0..count).map(|number| cmd("XADD").arg(key(number)).arg(&["MAXLEN", "1", "*", "field", "value"]).to_owned()).collect()
}

fn xread(count: usize) -> Act {
    one("XREAD", &["STREAMS"], count, &vec!["0"; count])
}

fn eval(count: usize) -> Act {
    let script = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return #KEYS";
    one("EVAL", &[script, &count.to_string()], count, &[])
}

fn pages(count: usize) -> Vec<Cmd> {
    let page = "x".repeat(1_000);
    (0..count).map(|number| cmd("SET").arg(key(number)).arg(&page).to_owned()).collect()
}

fn purge(_: usize) -> Act {
    let script = "for _, key in ipairs(redis.call('KEYS', ARGV[1])) do redis.call('DEL', key) end";
    one("EVAL", &[script, "0", "key:*"], 0, &[])
}

fn subscribe(count: usize) -> Act {
    Act::Subscription(cmd("SUBSCRIBE").arg(keys(count)).to_owned(), count)
}

fn pipeline(count: usize) -> Act {
    let value = "x".repeat(1_500);
    let both = |number| [cmd("SET").arg(key(number)).arg(&value).to_owned(), cmd("GET").arg(key(number)).to_owned()];
    Act::Commands((0..count / 2).flat_map(both).collect())
}
