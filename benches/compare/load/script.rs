//! An operation as bytes. Every request is formatted once; an operation only overwrites the digits of the keys.

use std::sync::LazyLock;

use crate::keyspace::{self, KEY_BYTES};
use crate::load::scan::Kind;
use crate::operation::{A, B, Draw, Operation, Step};

/// The requests that a connection repeats.
#[derive(Clone, Debug)]
pub(crate) struct Script {
    pub(crate) hops: Vec<Hop>,
    pub(crate) draw: Draw,
    /// Operations in flight.
    pub(crate) pipeline: usize,
    /// The operation watches keys, so EXEC may answer nil.
    pub(crate) watches: bool,
    key_count: usize,
}

/// The requests that one write sends.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hop {
    pub(crate) bytes: Vec<u8>,
    /// What each reply must be.
    pub(crate) expected: Vec<Expected>,
    /// The offsets of the keys in `bytes`, each with the index of its drawn key. The operations of a pipeline count on: 0 and 1, 2 and 3,
    /// ….
    keys: Vec<(usize, usize)>,
}

/// The reply to a successful request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    /// `OK` or `QUEUED`.
    Status,
    /// A value: every key exists.
    Value,
    /// The array that MGET returns.
    Values,
    Number,
    /// The array that EXEC returns, without an error in it.
    Executed,
}

impl Script {
    /// The requests of `operation`. Each value is `value_bytes` times the byte `fill`.
    pub(crate) fn new(operation: &Operation, value_bytes: usize, fill: u8) -> Self {
        let (value, keys) = (vec![fill; value_bytes], operation.key_count());
        let hops = operation.hops.iter().map(|steps| {
            let mut hop = Hop::default();
            for index in 0..operation.pipeline {
                steps.iter().for_each(|&step| hop.push(step, index * keys, &value));
            }
            hop
        });
        Self {
            hops: hops.collect(),
            draw: operation.draw,
            pipeline: operation.pipeline,
            watches: operation.watches(),
            key_count: operation.pipeline * keys,
        }
    }

    /// How many keys [`Script::aim`] needs.
    pub(crate) fn key_count(&self) -> usize {
        self.key_count
    }

    /// Writes the keys of the next operations into the requests.
    pub(crate) fn aim(&mut self, ids: &[u32]) {
        for hop in &mut self.hops {
            for &(offset, index) in &hop.keys {
                hop.bytes[offset..offset + KEY_BYTES].copy_from_slice(&keyspace::key(ids[index]));
            }
        }
    }
}

impl Hop {
    fn push(&mut self, step: Step, first_key: usize, value: &[u8]) {
        let key = |index| Argument::Key(first_key + index);
        let several = |name: &'static [u8], count, has_values: bool| -> Vec<Argument<'_>> {
            let keys = (0..count).flat_map(|index| [key(index)].into_iter().chain(has_values.then_some(Argument::Bytes(value))));
            [Argument::Bytes(name)].into_iter().chain(keys).collect()
        };
        let (arguments, expected): (&[Argument<'_>], _) = match step {
            Step::Get(index) => (&[Argument::Bytes(b"GET"), key(index)], Expected::Value),
            Step::QueuedGet(index) => (&[Argument::Bytes(b"GET"), key(index)], Expected::Status),
            Step::Set(index) => (&[Argument::Bytes(b"SET"), key(index), Argument::Bytes(value)], Expected::Status),
            Step::DecrBy(index) => (&[Argument::Bytes(b"DECRBY"), key(index), Argument::Bytes(b"1")], Expected::Status),
            Step::IncrBy(index) => (&[Argument::Bytes(b"INCRBY"), key(index), Argument::Bytes(b"1")], Expected::Status),
            Step::Count => (&[Argument::Bytes(b"INCR"), Argument::Bytes(b"counter")], Expected::Number),
            Step::MGet(count) => (&several(b"MGET", count, false), Expected::Values),
            Step::MSet(count) => (&several(b"MSET", count, true), Expected::Status),
            Step::Eval => (&[Argument::Bytes(b"EVAL"), Argument::Bytes(TRANSFER), Argument::Bytes(b"2"), key(A), key(B)], Expected::Number),
            Step::EvalSha(index) => (
                &[Argument::Bytes(b"EVALSHA"), Argument::Bytes(LIMITER_DIGEST.as_bytes()), Argument::Bytes(b"1"), key(index)],
                Expected::Number,
            ),
            Step::AddJob => {
                let words = ["EVALSHA", JOB_DIGEST.as_str(), "3", "{q}:id", "{q}:wait", "{q}:due", "{q}:", "mail"];
                (&words.map(|word| Argument::Bytes(word.as_bytes())), Expected::Number)
            }
            Step::StampJob => {
                let words = ["EVALSHA", STAMP_DIGEST.as_str(), "1", "{q}:stamps", "{q}:"];
                (&words.map(|word| Argument::Bytes(word.as_bytes())), Expected::Number)
            }
            Step::WatchBoth => (&[Argument::Bytes(b"WATCH"), key(A), key(B)], Expected::Status),
            Step::Multi => (&[Argument::Bytes(b"MULTI")], Expected::Status),
            Step::Exec => (&[Argument::Bytes(b"EXEC")], Expected::Executed),
            Step::ExecIfCovered => (
                &[Argument::Bytes(b"EXEC"), Argument::Bytes(b"IFNE"), key(A), Argument::Bytes(b"0"), Argument::Bytes(b"XX"), key(B)],
                Expected::Executed,
            ),
        };
        self.bytes.extend_from_slice(format!("*{}\r\n", arguments.len()).as_bytes());
        for argument in arguments {
            self.push_argument(argument);
        }
        self.expected.push(expected);
    }

    fn push_argument(&mut self, argument: &Argument<'_>) {
        let blank = keyspace::key(0);
        let bytes = match argument {
            Argument::Bytes(bytes) => bytes,
            Argument::Key(_) => &blank[..],
        };
        self.bytes.extend_from_slice(format!("${}\r\n", bytes.len()).as_bytes());
        if let Argument::Key(index) = argument {
            self.keys.push((self.bytes.len(), *index));
        }
        self.bytes.extend_from_slice(bytes);
        self.bytes.extend_from_slice(b"\r\n");
    }
}

enum Argument<'a> {
    Bytes(&'a [u8]),
    Key(usize),
}

impl Expected {
    /// Whether a reply of this kind is a success.
    pub(crate) fn is_met_by(self, kind: Kind) -> bool {
        matches!(
            (self, kind),
            (Self::Status, Kind::Simple)
                | (Self::Value, Kind::Bulk)
                | (Self::Number, Kind::Integer)
                | (Self::Values | Self::Executed, Kind::Array)
        )
    }
}

const TRANSFER: &[u8] = b"if tonumber(redis.call('GET', KEYS[1])) < 1 then return 0 end \
    redis.call('DECRBY', KEYS[1], 1) redis.call('INCRBY', KEYS[2], 1) return 1";

/// The script of [`Step::EvalSha`]: that of a rate limiter.
pub(crate) const LIMITER: &str =
    "if redis.call('PTTL', KEYS[1]) < 0 then redis.call('PEXPIRE', KEYS[1], 3600000) end return redis.call('INCR', KEYS[1])";
static LIMITER_DIGEST: LazyLock<String> = LazyLock::new(|| sha1_smol::Sha1::from(LIMITER).digest().to_string());

/// The script of [`Step::AddJob`]. It makes the name of the job's key itself, as queues do.
pub(crate) const JOB: &str = "local call = redis.call local id = call('INCR', KEYS[1]) % 50 local job = ARGV[1] .. id \
    if call('EXISTS', job) == 1 then call('LREM', KEYS[2], 1, id) end call('HSET', job, 'name', ARGV[2], 'state', 'new') \
    call('LPUSH', KEYS[2], id) call('ZADD', KEYS[3], id, id) return id";
static JOB_DIGEST: LazyLock<String> = LazyLock::new(|| sha1_smol::Sha1::from(JOB).digest().to_string());

/// The script of [`Step::StampJob`].
pub(crate) const STAMP: &str =
    "redis.call('HSET', table.concat({ARGV[1], 'job'}), 'seen', redis.call('TIME')[1]) return redis.call('INCR', KEYS[1])";
static STAMP_DIGEST: LazyLock<String> = LazyLock::new(|| sha1_smol::Sha1::from(STAMP).digest().to_string());

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::workload::Workload;

    fn script(name: &str) -> Script {
        Script::new(&Workload::named(name).unwrap().operation(), 3, b'v')
    }

    #[test]
    fn a_get_is_one_canonical_request() {
        assert_eq!(script("get-p1").hops[0].bytes, b"*2\r\n$3\r\nGET\r\n$16\r\nkey:000000000000\r\n");
    }

    #[test]
    fn aiming_changes_the_keys_of_every_hop_and_nothing_else() {
        let mut script = script("watch-2");
        let before: Vec<usize> = script.hops.iter().map(|hop| hop.bytes.len()).collect();
        assert_eq!(script.key_count(), 2);
        script.aim(&[5, 99_999]);
        assert_eq!(script.hops.iter().map(|hop| hop.bytes.len()).collect::<Vec<_>>(), before);
        let texts: Vec<_> = script.hops.iter().map(|hop| String::from_utf8_lossy(&hop.bytes)).collect();
        assert_eq!(texts[0], "*3\r\n$5\r\nWATCH\r\n$16\r\nkey:000000000005\r\n$16\r\nkey:000000099999\r\n");
        assert!(texts[1].contains("000000000005") && texts[2].contains("000000099999"));
        assert!(texts[3].ends_with("$3\r\nvvv\r\n*1\r\n$4\r\nEXEC\r\n"));
    }

    #[test]
    fn operations_of_a_pipeline_have_keys_of_their_own() {
        let mut script = script("set-p16");
        let ids: Vec<u32> = (100..100 + script.key_count() as u32).collect();
        script.aim(&ids);
        let text = String::from_utf8_lossy(&script.hops[0].bytes).into_owned();
        assert!((0..16).all(|operation| text.contains(&format!("key:000000000{}", 100 + 2 * operation))), "{text}");
    }

    #[test]
    fn an_error_never_meets_an_expectation() {
        for expected in [Expected::Status, Expected::Value, Expected::Executed] {
            assert!(!expected.is_met_by(Kind::Error) && !expected.is_met_by(Kind::ArrayWithError) && !expected.is_met_by(Kind::Nil));
        }
    }
}
