//! A participant in the tests: a real server, with a method for each step of the protocol.

use std::io::Write;
use std::net::TcpStream;

use bytes::Bytes;
use weft_redis::resp::{Frame, Proto, ReplyScanner, Request};
use weft_txn::protocol::hold;
use weft_txn::{
    Batch, Command, KeyLock, Kind, LockMode, Locked, Participant, ReRead, Refusal, Refused, Script, State, Terms, TxnId, TxnIds, abort,
    commit, fence, forget, guarded, prepare, reapply,
};

use crate::support::{Flavor, PATIENCE, Server, read_some};

/// One database of a server that no other test uses, with the scripts loaded.
pub(crate) struct Shard {
    pub(crate) server: Server,
    stream: TcpStream,
    pub(crate) at: Participant,
    pub(crate) proto: Proto,
    pub(crate) kept_reply_bytes_max: u32,
    ids: TxnIds,
}

impl Shard {
    pub(crate) fn start(flavor: Flavor) -> Self {
        let server = Server::start(flavor, &[]);
        let at = Participant::Shard { name: "a".into(), db: 0 };
        let stream = connect(&server);
        let mut shard = Self { server, stream, at, proto: Proto::Resp2, kept_reply_bytes_max: 1024, ids: TxnIds::new(1, 1) };
        shard.load();
        shard
    }

    /// Connects to the restarted server and loads the scripts again.
    pub(crate) fn reconnect(&mut self) {
        self.stream = connect(&self.server);
        self.load();
    }

    fn load(&mut self) {
        for script in Script::ALL {
            let loaded = self.call(&script.load());
            assert_eq!(loaded, format!("$40\r\n{}\r\n", script.sha1()));
        }
    }

    /// Switches to RESP3.
    pub(crate) fn speak_resp3(&mut self) {
        self.proto = Proto::Resp3;
        self.run("HELLO 3");
    }

    /// The id of a new transaction that starts now by the server's clock, plus `offset_ms`.
    pub(crate) fn begin(&mut self, offset_ms: i64) -> TxnId {
        let time = self.run("TIME");
        let seconds: i64 = std::str::from_utf8(&time).unwrap().split("\r\n").nth(2).unwrap().parse().unwrap();
        self.ids.next((seconds * 1000 + offset_ms).try_into().unwrap())
    }

    /// Sends a request and returns the frame of its reply.
    pub(crate) fn call(&mut self, request: &impl Frame) -> Bytes {
        request.pieces().iter().for_each(|piece| self.stream.write_all(piece).unwrap());
        let (mut scanner, mut received, mut chunk) = (ReplyScanner::new(), Vec::new(), [0; 65536]);
        loop {
            let read = read_some(&self.stream, &mut chunk).unwrap();
            assert_ne!(read, 0, "the server closed the connection");
            received.extend_from_slice(&chunk[..read]);
            if let Some(length) = scanner.scan(&received).unwrap() {
                assert_eq!(length, received.len(), "more than one reply");
                return received.into();
            }
        }
    }

    /// Runs a line as a command.
    pub(crate) fn run(&mut self, line: &str) -> Bytes {
        self.call(&Request::new(&line.split(' ').collect::<Vec<_>>()))
    }

    /// Checks the reply's frame to a line.
    #[track_caller]
    pub(crate) fn must(&mut self, line: &str, frame: &str) {
        assert_eq!(self.run(line), frame.to_owned(), "{line}");
    }

    pub(crate) fn terms(&self, tid: TxnId) -> Terms {
        let participants = format!("{} b/0", self.at).into();
        Terms {
            tid,
            participants,
            lease_ms: 2000,
            proto: self.proto,
            kept_reply_bytes_max: self.kept_reply_bytes_max,
            is_frequent: false,
            deadline: None,
        }
    }

    pub(crate) fn prepare(&mut self, tid: TxnId, batch: &Batch) -> Result<prepare::Answer, Refusal> {
        let frame =
            self.call(&prepare::request(&self.terms(tid), batch, "run-1", prepare::Requires::Free, prepare::Needs::default()).request);
        prepare::answer(&frame)
    }

    /// Prepares a batch whose locks `tid` is believed to hold.
    pub(crate) fn prepare_held(&mut self, tid: TxnId, batch: &Batch) -> Result<prepare::Answer, Refusal> {
        let frame =
            self.call(&prepare::request(&self.terms(tid), batch, "run-1", prepare::Requires::Held, prepare::Needs::default()).request);
        prepare::answer(&frame)
    }

    pub(crate) fn hold(&mut self, tid: TxnId, batch: &Batch, again: bool) -> Result<hold::Answer, Refusal> {
        let frame = self.call(&hold::request(&self.terms(tid), batch, again));
        hold::answer(&frame)
    }

    #[track_caller]
    pub(crate) fn must_prepare(&mut self, tid: TxnId, batch: &Batch) {
        assert_eq!(self.prepare(tid, batch), Ok(prepare::Answer::Found(State::Prepared)));
    }

    /// Checks that prepare meets a lock of `owner`.
    #[track_caller]
    pub(crate) fn must_be_locked(&mut self, tid: TxnId, batch: &Batch, owner: TxnId) {
        match self.prepare(tid, batch) {
            Ok(prepare::Answer::Locked(locked)) => assert_lock_of(locked, owner),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn commit(&mut self, tid: TxnId, batch: &Batch) -> Result<State, Refusal> {
        let frame = self.call(&commit::from_record(tid, &self.at, &batch.keys, self.kept_reply_bytes_max, false));
        commit::answer(&frame, &batch.commands).map(|answer| match answer {
            commit::Answer::Found(state) => state,
            commit::Answer::Native(left) => panic!("to be run natively: {left:?}"),
        })
    }

    /// Checks that commit leaves the whole batch to the caller, which runs it natively.
    #[track_caller]
    pub(crate) fn must_leave_to_native(&mut self, tid: TxnId, batch: &Batch) {
        let frame = self.call(&commit::from_record(tid, &self.at, &batch.keys, self.kept_reply_bytes_max, false));
        let Ok(commit::Answer::Native(commit::Left { commands, .. })) = commit::answer(&frame, &[]) else { panic!("{frame:?}") };
        let bytes = |request: &Request| request.bytes().clone();
        let expected: Vec<Bytes> = batch.commands.iter().map(|command| bytes(&command.request)).collect();
        assert_eq!(commands.iter().map(bytes).collect::<Vec<_>>(), expected);
    }

    /// The text of the prepared record of `tid`, changed to a committed record without replies.
    pub(crate) fn committed_by_hand(&mut self, tid: TxnId) -> Vec<u8> {
        let frame = self.run(&format!("GET __weft:t:{tid}"));
        let text = &frame[frame.iter().position(|byte| *byte == b'\n').unwrap() + 1..];
        let len: usize = std::str::from_utf8(&text[24..32]).unwrap().parse().unwrap();
        [b"2c", &text[2..32 + len]].concat()
    }

    /// Checks that commit returns these replies.
    #[track_caller]
    pub(crate) fn must_commit(&mut self, tid: TxnId, batch: &Batch, replies: &[&str]) {
        let replies = replies.iter().map(|reply| Bytes::copy_from_slice(reply.as_bytes())).collect();
        assert_eq!(self.commit(tid, batch), Ok(State::Committed(Some(replies))));
    }

    pub(crate) fn reapply(&mut self, tid: TxnId, batch: &Batch) -> Result<reapply::Answer, Refusal> {
        let frame = self.call(&reapply::request(&self.terms(tid), batch, "run-1", false));
        reapply::answer(&frame, &batch.commands)
    }

    #[track_caller]
    pub(crate) fn must_abort(&mut self, tid: TxnId, batch: &Batch, state: State) {
        let frame = self.call(&abort::request(tid, &self.at, &batch.keys));
        assert_eq!(abort::answer(&frame), Ok(state));
    }

    pub(crate) fn fence(&mut self, tid: TxnId) -> fence::Record {
        let frame = self.call(&fence::request(tid, &self.at));
        fence::answer(&frame).unwrap()
    }

    pub(crate) fn inspect(&mut self, tid: TxnId) -> fence::Record {
        let frame = self.call(&fence::inspect(tid, &self.at));
        fence::answer(&frame).unwrap()
    }

    pub(crate) fn forget(&mut self, tids: &[TxnId], age: forget::Age) -> u64 {
        let frame = self.call(&forget::request(&Vec::from_iter(tids.iter().map(|tid| (self.at.clone(), *tid))), false, age));
        forget::answer(&frame).unwrap()
    }

    pub(crate) fn guarded(&mut self, batch: &Batch) -> Result<guarded::Answer, Refusal> {
        let frame = self.call(&guarded::request(&Batch { participant: self.at.clone(), ..batch.clone() }, self.proto));
        guarded::answer(&frame, &batch.commands)
    }

    /// The same for a batch that needs no memory.
    pub(crate) fn guarded_though_full(&mut self, batch: &Batch) -> Result<guarded::Answer, Refusal> {
        let frame = self.call(&guarded::request_though_full(&Batch { participant: self.at.clone(), ..batch.clone() }, self.proto));
        guarded::answer(&frame, &batch.commands)
    }

    #[track_caller]
    pub(crate) fn must_guard(&mut self, batch: &Batch, replies: &[&str]) {
        let replies = replies.iter().map(|reply| Bytes::copy_from_slice(reply.as_bytes())).collect();
        assert_eq!(self.guarded(batch), Ok(guarded::Answer::Done(replies)));
    }

    /// Checks that the shard has only these keys and the record index, and that none has a TTL.
    #[track_caller]
    pub(crate) fn must_have_keys(&mut self, keys: &[&str]) {
        let frame = weft_redis::resp::Value::parse(&self.run("KEYS *")).unwrap();
        let mut found: Vec<Bytes> = frame.items().unwrap().iter().filter_map(|key| key.text().cloned()).collect();
        found.retain(|key| key != "__weft:r");
        found.sort();
        assert_eq!(found, keys);
        for key in found {
            assert_eq!(self.call(&Request::new(&[&b"TTL"[..], &key[..]])), ":-1\r\n", "{key:?}");
        }
    }
}

fn connect(server: &Server) -> TcpStream {
    let stream = TcpStream::connect(server.address()).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

#[track_caller]
pub(crate) fn assert_lock_of(locked: Locked, owner: TxnId) {
    assert_eq!(locked.owner, owner);
    assert!((1..=2000).contains(&locked.lease_left_ms), "{locked:?}");
}

#[track_caller]
pub(crate) fn assert_refused<T: std::fmt::Debug>(answer: Result<T, Refusal>, kind: Refused, code: &str) {
    match answer {
        Err(refusal) if refusal.kind == kind && refusal.text.starts_with(code.as_bytes()) => {}
        other => panic!("{other:?}"),
    }
}

/// A batch for the shard. Keys are written as `x:key`, `s:key` or `n:key`, and commands as lines.
pub(crate) fn batch(keys: &str, commands: &[&str]) -> Batch {
    let commands: Vec<Vec<&str>> = commands.iter().map(|line| line.split(' ').collect()).collect();
    let keys: Vec<KeyLock> = keys.split_whitespace().map(|key| lock(&key[..1], &key.as_bytes()[2..])).collect();
    let place = weft_routing::route::Place { slot: None, shard: weft_routing::slot_map::ShardId::new(0), db: 0 };
    let absent = keys.iter().filter(|lock| lock.mode == LockMode::ExclusiveAbsent);
    Batch {
        conditions: absent.map(|lock| weft_txn::Condition::absent(place, lock.key.clone())).collect(),
        participant: Participant::Shard { name: "a".into(), db: 0 },
        keys,
        commands: commands.iter().map(|words| command(words)).collect(),
    }
}

pub(crate) fn lock(mode: &str, key: &[u8]) -> KeyLock {
    let mode = match mode {
        "s" => LockMode::Shared,
        "x" => LockMode::Exclusive,
        _ => LockMode::ExclusiveAbsent,
    };
    KeyLock { key: Bytes::copy_from_slice(key), mode }
}

pub(crate) fn command<A: AsRef<[u8]>>(words: &[A]) -> Command {
    let kind = match words[0].as_ref() {
        b"INCRBY" => Kind::WideInteger(ReRead::String),
        b"HINCRBY" => Kind::WideInteger(ReRead::HashField),
        b"EVAL" => Kind::Native(Proto::Resp2),
        b"SET" if words.len() == 3 => Kind::Set,
        _ => Kind::Plain,
    };
    Command { request: Request::new(words), kind }
}
