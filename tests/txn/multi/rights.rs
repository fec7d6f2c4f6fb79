//! Each right of the manual's list is withdrawn in turn at one shard. A transaction is then refused whole, or applied whole and isolated,
//! and leaves no key locked.

use std::collections::BTreeMap;

use weft_shards::topology::rights::RIGHTS;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, encode, eventually};

/// A kind of transaction. Capital letters stand for keys, which hold 1 at first: A, C and E at the shard that lacks the right, and B, D and
/// F at the other one. A has a time to live. Z is absent at the first shard, and `*` stands for enough pairs of keys and values for a bundle.
struct Kind {
    name: &'static str,
    /// What the client watches.
    watched: &'static str,
    /// A key that another client writes after the WATCH.
    disturbed: Option<char>,
    /// The requests of one pipeline, each with what it changes unless its last reply is an error or nil.
    requests: &'static [(&'static str, &'static str)],
}

const fn plain(name: &'static str, requests: &'static [(&'static str, &'static str)]) -> Kind {
    Kind { name, watched: "", disturbed: None, requests }
}

const TRANSFER: &str = "MULTI; INCR C; INCR B; EXEC";

const KINDS: [Kind; 20] = [
    plain("MULTI", &[(TRANSFER, "C=2 B=2")]),
    plain("MULTI that reads", &[("MULTI; STRLEN C; INCR B; EXEC", "B=2")]),
    plain("MULTI with a script", &[("MULTI; EVAL return(redis.call('incr',KEYS[1])) 1 C; INCR B; EXEC", "C=2 B=2")]),
    Kind { name: "WATCH", watched: "C B", disturbed: None, requests: &[(TRANSFER, "C=2 B=2")] },
    Kind { name: "WATCH of other keys", watched: "A E D", disturbed: None, requests: &[(TRANSFER, "C=2 B=2")] },
    Kind { name: "WATCH broken here", watched: "C B", disturbed: Some('C'), requests: &[(TRANSFER, "")] },
    Kind { name: "WATCH broken there", watched: "E B", disturbed: Some('B'), requests: &[(TRANSFER, "")] },
    Kind { name: "WATCH of one key", watched: "C", disturbed: None, requests: &[("MULTI; INCR C; EXEC", "C=2")] },
    Kind { name: "WATCH of one key, broken", watched: "C", disturbed: Some('C'), requests: &[("MULTI; INCR C; EXEC", "")] },
    plain("conditions", &[("MULTI; INCR C; INCR B; EXEC IFEQ A 1 NX Z", "C=2 B=2")]),
    plain("condition unmet here", &[("MULTI; INCR C; INCR B; EXEC NX E", "")]),
    plain("condition unmet there", &[("MULTI; INCR C; INCR B; EXEC NX D", "")]),
    plain("MSET", &[("MSET C 2 B 2", "C=2 B=2")]),
    plain("MSET of many", &[("MSET C 2 B 2 *", "C=2 B=2")]),
    plain("RENAME from here", &[("RENAME A B", "A= B=1+ttl")]),
    plain("RENAME to here", &[("RENAME B C", "B= C=1")]),
    plain("RENAME of nothing", &[("RENAME Z B", "")]),
    plain("COPY", &[("COPY C B REPLACE", "")]),
    plain("script", &[("EVAL return(redis.call('incrby',KEYS[1],redis.call('incr',KEYS[2]))) 2 B C", "C=2 B=3")]),
    plain("pipeline", &[("MSET C 2 B 2", "C=2 B=2"), ("INCR E", "E=2"), ("INCR D", "D=2"), ("STRLEN A", ""), ("INCR F", "F=2")]),
];

/// The rights that the steps of the protocol use.
const OF_STEPS: &str = "del eval evalsha exec exists get getrange hdel hexists hget hgetall hset mset multi sadd set sismember smove srem \
    time type watch";

/// The further rights that some of the kinds need. The lack of any other one refuses nothing.
const OF_KINDS: &str = "dump echo lrange pexpiretime pttl rename restore rpush script|load strlen unlink unwatch";

fn is_needed(right: &str) -> bool {
    OF_STEPS.split(' ').chain(OF_KINDS.split(' ')).any(|needed| needed == right)
}

const LETTERS: &str = "ABCDEFZ";
const OWNER: &str = "9-9-9-9";

struct Bench {
    shards: Shards,
    /// Connections with all rights.
    direct: [Client; 2],
    keys: BTreeMap<char, String>,
    /// weft does not know yet that MULTI is refused. The links of a chain then run one by one, and are answered `UNKNOWN`.
    has_just_lost_multi: bool,
}

impl Bench {
    fn start(mode: Mode) -> Self {
        Self::of(Shards::start(mode, Flavor::main(), 2))
    }

    fn of(shards: Shards) -> Self {
        let mut direct = [0, 1].map(|index| shards.servers()[index].client());
        for shard in &mut direct {
            shard.must_ok("ACL SETUSER weft on >password ~* &* +@all");
        }
        let key = |(letter, index)| (letter, shards.key_on(index, &format!("key{}-", u32::from(letter))));
        let keys = LETTERS.chars().zip([0, 1].into_iter().cycle()).map(key).collect();
        Self { shards, direct, keys, has_just_lost_multi: false }
    }

    fn weft(&self, lock_wait_ms: u32) -> Weft {
        let setup = Weft::setup(&self.shards).set("upstream.username", "weft").set("upstream.password", "password");
        setup.set("workers", 1).set("transactions.lock_wait_timeout_ms", lock_wait_ms).set("transactions.patience_ms", 20_000).start()
    }

    fn withdraw(&mut self, right: &str) {
        self.direct[0].must_ok(&format!("ACL SETUSER weft +@all -{right}"));
        self.has_just_lost_multi = right == "multi";
    }

    /// `command` with the names of its keys.
    fn spelt(&self, command: &str) -> String {
        let word = |word: &str| match word.parse::<char>().ok() {
            Some('*') => String::from_iter((0..24).map(|number| format!("many{number} 1 "))).trim_end().to_owned(),
            letter => letter.and_then(|letter| self.keys.get(&letter)).cloned().unwrap_or_else(|| word.to_owned()),
        };
        Vec::from_iter(command.split(' ').map(word)).join(" ")
    }

    /// Sends `commands` directly to the shards of their keys, in one round trip.
    fn at_shards(&mut self, commands: &str) -> Vec<Reply> {
        let commands = Vec::from_iter(commands.split("; ").map(|command| self.spelt(command)));
        let indexes = Vec::from_iter(commands.iter().map(|command| self.shards.shard_of(command.split(' ').nth(1).unwrap())));
        for (index, shard) in self.direct.iter_mut().enumerate() {
            let own = commands.iter().zip(&indexes).filter(|(_, at)| **at == index);
            shard.send_raw(Vec::from_iter(own.flat_map(|(command, _)| encode(command))));
        }
        indexes.into_iter().map(|index| self.direct[index].receive()).collect()
    }

    /// Gives the keys their first values, and returns these.
    fn reset(&mut self) -> BTreeMap<char, String> {
        self.at_shards("SET A 1 EX 100000; SET B 1; SET C 1; SET D 1; SET E 1; SET F 1");
        LETTERS.chars().zip(["1+ttl", "1", "1", "1", "1", "1", ""].map(str::to_owned)).collect()
    }

    fn values(&mut self) -> BTreeMap<char, String> {
        let reads = Vec::from_iter(LETTERS.chars().map(|letter| format!("GET {letter}; PTTL {letter}")));
        let replies = self.at_shards(&reads.join("; "));
        let value = |pair: &[Reply]| pair[0].text().unwrap_or_default() + if matches!(pair[1], Reply::Integer(0..)) { "+ttl" } else { "" };
        LETTERS.chars().zip(replies.chunks(2).map(value)).collect()
    }

    /// Whether no shard has a lock or a lock set.
    fn is_unlocked(&mut self) -> bool {
        let lacks = |shard: &mut Client, pattern| shard.call(&["KEYS", pattern]) == Reply::Array(Vec::new());
        self.direct.iter_mut().all(|shard| lacks(shard, "__weft:*[xs]:*") && lacks(shard, "__weft:*g"))
    }

    #[track_caller]
    fn must_be_unlocked(&mut self, what: &str) {
        eventually(PATIENCE, &format!("{what} leaves no lock"), || self.is_unlocked());
    }

    /// Runs `kind`, and checks that the keys agree with its replies. Returns the refusals among them.
    fn run(&mut self, client: &mut Client, kind: &Kind, what: &str) -> Vec<Reply> {
        let mut expected = self.reset();
        if !kind.watched.is_empty() {
            let reply = client.call(&self.spelt(&format!("WATCH {}", kind.watched)));
            if reply != Reply::ok() {
                client.must_ok("UNWATCH");
                return vec![reply];
            }
        }
        if let Some(letter) = kind.disturbed {
            self.at_shards(&format!("SET {letter} 7"));
            expected.insert(letter, "7".to_owned());
        }
        let commands = kind.requests.iter().flat_map(|(request, _)| request.split("; "));
        client.send_raw(Vec::from_iter(commands.flat_map(|command| encode(&self.spelt(command)))));
        let mut refusals = Vec::new();
        for (request, changes) in kind.requests {
            let reply = Vec::from_iter(request.split("; ").map(|_| client.receive())).pop().unwrap();
            let is_link =
                self.has_just_lost_multi && kind.name == "pipeline" && reply.text().is_some_and(|text| text.starts_with("UNKNOWN"));
            if matches!(reply, Reply::Error(_) | Reply::NilArray) && !is_link {
                refusals.push(reply);
                continue;
            }
            let changes = changes.split(' ').filter_map(|change| change.split_once('='));
            expected.extend(changes.map(|(letter, value)| (letter.parse().unwrap(), value.to_owned())));
        }
        let is_open = |reply: &Reply| {
            reply.text().is_some_and(|text| ["UNKNOWN", "TXNUNKNOWN", "TXNPENDING"].iter().any(|code| text.starts_with(code)))
        };
        assert!(!refusals.iter().any(is_open), "{what}: {refusals:?}");
        assert_eq!(self.values(), expected, "{what}, with the refusals {refusals:?}");
        refusals
    }

    fn run_all(&mut self, weft: &Weft, right: &str) {
        let mut client = weft.client();
        for kind in &KINDS {
            let what = format!("{} without {right}", kind.name);
            let refusals = self.run(&mut client, kind, &what);
            self.must_be_unlocked(&what);
            let changes_something = kind.requests.iter().any(|(_, changes)| !changes.is_empty());
            assert!(refusals.is_empty() || !changes_something || is_needed(right), "{what}: {refusals:?}");
        }
    }
}

fn withdraw_each_while_weft_runs(mode: Mode) {
    let mut bench = Bench::start(mode);
    let weft = bench.weft(20_000);
    // If weft's periodic probe finds a needed right missing, it refuses transactions until its next one. So the rights that must refuse
    // nothing come first. UNWATCH comes last: without it, connections keep watches that break later transactions.
    let mut rights = Vec::from_iter(RIGHTS.split(' '));
    rights.sort_by_key(|right| (is_needed(right), *right == "unwatch"));
    for right in rights {
        bench.withdraw(right);
        bench.run_all(&weft, right);
    }
}

#[test]
fn withdrawn_while_weft_runs_on_static_shards() {
    withdraw_each_while_weft_runs(Mode::Static);
}

#[test]
fn withdrawn_while_weft_runs_in_a_cluster() {
    withdraw_each_while_weft_runs(Mode::Cluster);
}

/// Either right of such a pair can release locks, so only the lack of both refuses a transaction.
#[test]
fn both_ways_to_release_locks_are_withdrawn() {
    for mode in [Mode::Static, Mode::Cluster] {
        let mut bench = Bench::start(mode);
        let weft = bench.weft(20_000);
        let mut client = weft.client();
        for rights in ["srem -smove", "get -getrange"] {
            bench.withdraw(rights);
            for kind in &KINDS {
                let what = format!("{} with -{rights}", kind.name);
                bench.run(&mut client, kind, &what);
                bench.must_be_unlocked(&what);
            }
        }
    }
}

#[test]
fn withdrawn_before_weft_starts() {
    let mut bench = Bench::start(Mode::Static);
    // Without INFO, weft does not start. A start takes long, so the rights that no kind needs share one.
    let (needed, others): (Vec<_>, Vec<_>) = RIGHTS.split(' ').filter(|right| *right != "info").partition(|right| is_needed(right));
    let others = others.join(" -");
    for right in needed.into_iter().chain([others.as_str()]) {
        bench.withdraw(right);
        let weft = bench.weft(20_000);
        bench.has_just_lost_multi = false;
        bench.run_all(&weft, right);
    }
}

#[test]
fn renamed_at_one_shard() {
    // The test itself needs GET and SET at that shard.
    for name in ["del", "exec", "exists", "getrange", "hdel", "mset", "multi", "sadd", "srem", "time", "watch"] {
        let mut bench = Bench::of(Shards::mixed(Mode::Static, &[(Flavor::main(), &["--rename-command", name, ""]), (Flavor::main(), &[])]));
        let weft = bench.weft(20_000);
        bench.run_all(&weft, name);
    }
}

#[test]
fn no_transaction_passes_the_lock_of_another() {
    let mut bench = Bench::start(Mode::Static);
    let weft = bench.weft(10);
    let mut client = weft.client();
    let writes_c = |kind: &&Kind| kind.watched.is_empty() && kind.requests[0].1.contains("C=");
    for right in OF_STEPS.split(' ') {
        bench.withdraw(right);
        for kind in KINDS.iter().filter(writes_c) {
            let what = format!("{} without {right}", kind.name);
            bench.shards.lock(&bench.keys[&'C'], OWNER, 9_999_999_999_999);
            bench.run(&mut client, kind, &what);
            assert_eq!(bench.values()[&'C'], "1", "{what}");
            bench.shards.unlock(&bench.keys[&'C'], OWNER);
            bench.must_be_unlocked(&what);
        }
    }
}

#[test]
fn no_write_passes_a_participant_that_has_voted() {
    let mut bench = Bench::start(Mode::Static);
    let [weft, impatient] = [20_000, 10].map(|lock_wait_ms| bench.weft(lock_wait_ms));
    let (mut client, mut writer) = (weft.client(), impatient.client());
    let has_voted = "for _, key in ipairs(redis.call('KEYS', '__weft:t:*')) do \
        if redis.call('GETRANGE', key, 0, 1) == '2p' then return 1 end end return 0";
    for right in OF_STEPS.split(' ') {
        bench.withdraw(right);
        bench.reset();
        // The other participant cannot vote, so only a refusal ends the transaction.
        bench.direct[1].must_ok("CLIENT PAUSE 600000 WRITE");
        client.send(&bench.spelt("MSET C 2 B 2"));
        let mut is_prepared = false;
        eventually(PATIENCE, "the first participant has answered", || {
            is_prepared = bench.direct[0].call(&["EVAL", has_voted, "0"]) == 1.into();
            is_prepared || has_reply(&client)
        });
        if is_prepared {
            let reply = writer.call(&bench.spelt("INCR C"));
            assert_eq!(bench.values()[&'C'], "1", "without {right}, INCR has got {reply:?}");
        }
        bench.direct[1].must_ok("CLIENT UNPAUSE");
        assert_eq!(client.receive() == Reply::ok(), is_prepared, "without {right}");
        bench.must_be_unlocked(right);
    }
}

/// A transaction, what it changes, and the rule that takes one of its rights away.
const DELAYED: [(&str, &str, &str); 8] = [
    (TRANSFER, "C=2 B=2", "-incr"),
    ("MULTI; INCR C; DECR C; INCR C; INCR B; EXEC", "C=2 B=2", "-incr"),
    ("MULTI; INCR C; DECR C; INCR C; INCR B; EXEC", "C=2 B=2", "-decr"),
    ("MULTI; MSET C 2 B 2 *; EXEC", "C=2 B=2", "resetkeys ~__weft:* ~many*"),
    ("MULTI; INCR C; INCR B; MSET *; EXEC", "C=2 B=2", "resetkeys ~__weft:* ~many*"),
    ("MULTI; INCR C; TTL C; INCR B; EXEC", "C=2 B=2", "-incr"),
    ("MULTI; INCR C; TTL C; INCR B; EXEC", "C=2 B=2", "-multi"),
    ("MULTI; EVAL redis.call('incr',KEYS[1])redis.call(ARGV[1],KEYS[1],5) 1 C incrby; INCR B; EXEC", "C=7 B=2", "-incrby"),
];

impl Bench {
    fn send(&self, client: &mut Client, transaction: &str) {
        client.send_raw(Vec::from_iter(transaction.split("; ").flat_map(|command| encode(&self.spelt(command)))));
    }

    /// Checks that `weft` logs a delayed commit, and that C is locked and unchanged. Then it grants all rights again.
    fn grant_when_delayed(&mut self, weft: &mut Weft, what: &str) {
        eventually(PATIENCE, &format!("{what} is logged"), || weft.process().log().contains("a commit waits for a right"));
        assert_eq!(self.values()[&'C'], "1", "{what}");
        assert!(self.is_locked('C'), "{what}");
        self.direct[0].must_ok("ACL SETUSER weft +@all allkeys");
    }

    fn is_locked(&mut self, letter: char) -> bool {
        self.direct[0].call(&["KEYS", &format!("__weft:*x:{}", self.keys[&letter])]) != Reply::Array(Vec::new())
    }
}

#[test]
fn a_right_that_goes_between_prepare_and_commit_only_delays_the_commit() {
    for mode in Mode::ALL {
        let mut bench = Bench::start(mode);
        for (transaction, changes, rule) in DELAYED {
            let what = format!("{transaction} after {rule}");
            let mut expected = bench.reset();
            let mut weft = bench.weft(20_000);
            let mut client = weft.client();
            bench.direct[1].must_ok("CLIENT PAUSE 600000 WRITE");
            bench.send(&mut client, transaction);
            eventually(PATIENCE, "the first participant has prepared", || bench.is_locked('C'));
            bench.direct[0].must_ok(&format!("ACL SETUSER weft {rule}"));
            bench.direct[1].must_ok("CLIENT UNPAUSE");
            bench.grant_when_delayed(&mut weft, &what);
            let reply = Vec::from_iter(transaction.split("; ").map(|_| client.receive())).pop().unwrap();
            assert!(reply.items().is_some_and(|items| !items.iter().any(|item| matches!(item, Reply::Error(_)))), "{what}: {reply:?}");
            let changes = changes.split(' ').filter_map(|change| change.split_once('='));
            expected.extend(changes.map(|(letter, value)| (letter.parse().unwrap(), value.to_owned())));
            assert_eq!(bench.values(), expected, "{what}");
            bench.must_be_unlocked(&what);
        }
    }
}

#[test]
fn a_resolver_waits_for_a_right_too() {
    let mut bench = Bench::start(Mode::Static);
    for (transaction, _, rule) in [DELAYED[0], DELAYED[7]] {
        bench.reset();
        let setup = || Weft::setup(&bench.shards).set("upstream.username", "weft").set("upstream.password", "password");
        let mut doomed = setup().set("transactions.lease_ms", 100).env("WEFT_FAILPOINT", "before-commit").start();
        bench.send(&mut doomed.client(), transaction);
        doomed.process().must_exit();
        bench.direct[0].must_ok(&format!("ACL SETUSER weft {rule}"));
        let mut weft = bench.weft(20_000);
        let mut client = weft.client();
        client.send(&bench.spelt("GET C"));
        bench.grant_when_delayed(&mut weft, transaction);
        assert_eq!(client.receive(), if rule == "-incr" { "2" } else { "7" }.into());
        client.must_bulk(&bench.spelt("GET B"), "2");
    }
}

#[test]
fn what_needs_a_missing_right_is_refused_by_its_name() {
    let mut bench = Bench::start(Mode::Static);
    for (right, transaction) in [
        ("pttl", "WATCH A; MULTI; INCR C; EXEC"),
        ("pttl", "XREADGROUP GROUP g c STREAMS Z B > >"),
        ("incrby", DELAYED[7].0),
        ("multi", "MULTI; INCR C; TTL C; EXEC"),
        ("multi", "MULTI; INCR C; EVAL return(1) 1 C; EXEC"),
    ] {
        let expected = bench.reset();
        bench.withdraw(right);
        let weft = bench.weft(20_000);
        let mut client = weft.client();
        bench.send(&mut client, transaction);
        let reply = Vec::from_iter(transaction.split("; ").map(|_| client.receive())).pop().unwrap();
        assert!(matches!(&reply, Reply::Error(text) if text.contains(&format!("'{right}'"))), "{transaction}: {reply:?}");
        assert_eq!(bench.values(), expected, "{transaction}");
    }
}

fn has_reply(client: &Client) -> bool {
    client.stream().set_nonblocking(true).unwrap();
    let has_reply = client.stream().peek(&mut [0]).is_ok();
    client.stream().set_nonblocking(false).unwrap();
    has_reply
}
