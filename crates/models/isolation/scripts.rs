//! The scripts that clients call, modelled after `txn/protocol/lua/`. Each is one step over the KEYS and ARGV that weft's own builders
//! wrote.
//!
//! A lock is the names of its owners. Expired leases are modelled as an action that others may take at any time
//! ([`Act::TakeAway`](super::world::Act)).

use bytes::Bytes;

use super::fields;
use super::server::{Server, array, bulk, number, owner, parse, words};
use weft_txn::protocol::{KeyLock, LockMode, Participant, Script, State, TxnId, internal_keys, participants_text};

impl Server {
    pub(super) fn eval(&mut self, at: usize, command: &[Bytes]) -> Bytes {
        let (keys, args) = command[3..].split_at(parse(&command[2]));
        let script = Script::ALL.into_iter().find(|script| command[1].as_ref() == script.head()[1].as_bytes());
        match script {
            Some(Script::Guarded) => self.guarded(at, keys, args).unwrap_or_else(|owner| locked(&owner)),
            Some(Script::Protect) => self.protect(&keys[0], &fields::unpack(&args[1])),
            Some(Script::Hold) => self.hold(&keys[..keys.len() - 1], &fields::unpack(&args[..2].concat())),
            Some(Script::Unlock) => {
                let names = &keys[1 + 2 * ((keys.len() - 2) / 3)..keys.len() - 1];
                let keys = Vec::from_iter(names.iter().map(|key| KeyLock { key: key.clone(), mode: LockMode::Exclusive }));
                self.unlock(owner(&fields::unpack(&args[0])[0]).parse().unwrap(), &keys);
                array(vec![number(0), array(vec![bulk(b"gone")])])
            }
            Some(Script::Inspect) => self.describe(&keys[0]),
            other => panic!("{other:?} is not in the model"),
        }
    }

    /// `crates/txn/src/protocol/lua/guarded.lua`. Fails with the owner of a lock that it meets.
    fn guarded(&mut self, at: usize, keys: &[Bytes], args: &[Bytes]) -> Result<Bytes, String> {
        let fields = fields::unpack(&args[0]);
        if let Some(owner) = keys[..parse(&fields[0])].iter().find_map(|lock| words(self.keys.get(lock)?).next()) {
            return Err(owner.to_owned());
        }
        if let Some(receipt) = fields.get(3).filter(|receipt| *receipt != "0") {
            self.keys.insert(receipt.clone(), Bytes::new());
        }
        // Each condition begins with its number and its key, each behind its name.
        if let Some(unmet) = fields.windows(4).find(|words| words[0] == "number" && self.has_changed(&words[3])) {
            return Ok(number(2 * parse(&unmet[1])));
        }
        let mut args = &args[1..];
        let mut replies = Vec::new();
        while let [argc, _letter, rest @ ..] = args {
            let (command, rest) = rest.split_at(parse(argc));
            let set = |pair: &[Bytes]| [Bytes::from("SET"), pair[0].clone(), pair[1].clone()];
            replies.push(match command {
                [name, pairs @ ..] if name == "MSET" => pairs.chunks(2).fold(Bytes::new(), |_, pair| self.carry_out(at, &set(pair))),
                _ => self.carry_out(at, command),
            });
            args = rest;
        }
        Ok(array(replies))
    }

    /// `crates/txn/src/protocol/lua/protect.lua`, after guarded.
    fn protect(&mut self, receipt: &Bytes, fields: &[Bytes]) -> Bytes {
        let [tid, _prefix, _lease, watched @ ..] = fields else { panic!("{fields:?}") };
        if self.keys.remove(receipt).is_some() {
            return Bytes::from_static(b"$-1\r\n");
        }
        let found = watched.iter().filter_map(|key| self.keys.get(&internal_keys::exclusive_lock(&any(), key)));
        let answer = array(found.map(|lock| bulk(lock)).collect());
        let shared = watched.iter().map(|key| KeyLock { key: key.clone(), mode: LockMode::Shared });
        self.take(owner(tid).parse().unwrap(), &Vec::from_iter(shared));
        answer
    }

    /// `crates/txn/src/protocol/lua/hold.lua`.
    fn hold(&mut self, keys: &[Bytes], fields: &[Bytes]) -> Bytes {
        let [tid, _start, _lease, is_held, _is_frequent, part @ ..] = fields else { panic!("{fields:?}") };
        let [_positions, _mset_args, _conditions, last_pair, ..] = part else { panic!("{part:?}") };
        // The pairs of the written keys follow eight other fields.
        let modes = Vec::from_iter((0..keys.len()).map(|at| if 8 + 2 * at < parse(last_pair) { b'x' } else { b's' }));
        let (tid, locks) = (owner(tid).parse().unwrap(), KeyLock::zip(keys.to_vec(), &modes).unwrap());
        if is_held == "1" && !self.is_held(tid, &locks) {
            return array(vec![bulk(b"gone")]);
        }
        match self.state(tid, &any()) {
            State::Gone => {}
            state => return array(vec![bulk(if state == State::Prepared { &b"prepared"[..] } else { b"aborted" })]),
        }
        if let Some(owner) = self.in_the_way(tid, &locks) {
            return locked(&owner.to_string());
        }
        self.take(tid, &locks);
        array(vec![bulk(b"held")])
    }

    /// `record.describe`.
    fn describe(&self, record: &Bytes) -> Bytes {
        let state = self.keys.get(record).map_or(&b"gone"[..], |state| &state[..]);
        let about = participants_text([&any()]);
        array(match state {
            b"gone" => vec![bulk(state)],
            b"aborted" => vec![bulk(state), bulk(b"0")],
            _ => vec![bulk(state), bulk(b"0"), bulk(b"0"), bulk(b"r"), bulk(about.as_bytes()), bulk(b""), array(Vec::new())],
        })
    }
}

/// Locks, whichever script takes them.
impl Server {
    /// `locks.check`: the owner of a lock that keeps `tid` from holding `keys`.
    pub(super) fn in_the_way(&self, tid: TxnId, keys: &[KeyLock]) -> Option<TxnId> {
        let locks = weft_txn::protocol::guarded::locks(&any(), keys);
        let owners = locks.iter().filter_map(|lock| self.keys.get(lock)).flat_map(words);
        owners.map(|owner| owner.parse::<TxnId>().unwrap()).find(|owner| *owner != tid)
    }

    /// `locks.take`.
    pub(super) fn take(&mut self, tid: TxnId, keys: &[KeyLock]) {
        self.add(internal_keys::lock_set(&any()), tid);
        self.take_locks(tid, keys);
    }

    pub(super) fn take_locks(&mut self, tid: TxnId, keys: &[KeyLock]) {
        for KeyLock { key, mode } in keys {
            match mode {
                LockMode::Shared => self.add(internal_keys::shared_lock(&any(), key), tid),
                LockMode::Exclusive | LockMode::ExclusiveAbsent => {
                    self.write(internal_keys::exclusive_lock(&any(), key), tid.to_string().into());
                }
            }
        }
    }

    /// Whether a prepared transaction has a lock on `key`.
    pub(super) fn is_prepared(&self, key: &[u8]) -> bool {
        let owners = self.owners(std::str::from_utf8(key).unwrap()).concat();
        owners.into_iter().any(|owner| self.state(owner, &any()) == State::Prepared)
    }

    /// `locks.has_all`: whether `tid` still has all of its locks.
    pub(super) fn is_held(&self, tid: TxnId, keys: &[KeyLock]) -> bool {
        let own = |lock: Bytes| self.keys.get(&lock).into_iter().flat_map(words).any(|owner| owner == tid.to_string());
        let lock = |KeyLock { key, mode }: &KeyLock| match mode {
            LockMode::Shared => internal_keys::shared_lock(&any(), key),
            LockMode::Exclusive | LockMode::ExclusiveAbsent => internal_keys::exclusive_lock(&any(), key),
        };
        keys.iter().map(lock).chain([internal_keys::lock_set(&any())]).all(own)
    }

    /// `crates/txn/src/protocol/lua/unlock.lua`: releases locks without a prepared record, for their owner or for a resolver.
    pub(super) fn unlock(&mut self, tid: TxnId, keys: &[KeyLock]) {
        if self.state(tid, &any()) == State::Prepared {
            return;
        }
        self.remove(&internal_keys::lock_set(&any()), tid);
        for KeyLock { key, .. } in keys {
            self.remove(&internal_keys::exclusive_lock(&any(), key), tid);
            self.remove(&internal_keys::shared_lock(&any(), key), tid);
        }
    }
}

fn locked(owner: &str) -> Bytes {
    Bytes::from(format!("-WEFTLOCKED {owner} 1\r\n"))
}

/// Locks and records have the same names in every database of every static shard.
fn any() -> Participant {
    Participant::Shard { name: "p".into(), db: 0 }
}
