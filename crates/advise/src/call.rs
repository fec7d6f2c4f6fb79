//! What the analysis keeps of one command, one script's call or one whole transaction: names and counts, but no value.

use std::borrow::Cow;

use weft_redis::command::{self, Access, CommandSpec, Handling, KeyRef, Keys};
use weft_redis::resp::Request;

#[derive(Clone, Debug, Default)]
pub(super) struct Call {
    pub(super) kind: Kind,
    /// The names of its commands and scripts, each once.
    pub(super) names: Vec<Cow<'static, str>>,
    /// Its first keys, each once.
    pub(super) keys: Vec<Key>,
    /// How many keys it has, with those that were not kept.
    pub(super) key_count: usize,
    pub(super) commands: usize,
    pub(super) scripts: usize,
    /// How many commands its scripts have called.
    pub(super) script_commands: usize,
    /// How many calls of its client the server has read together with it, and before it.
    pub(super) pipeline_position: u16,
    pub(super) is_transaction: bool,
    pub(super) is_watched: bool,
    pub(super) sets_expiry: bool,
}

/// The ways through weft whose costs differ. A transaction has the last kind of any of its commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// weft answers it.
    #[default]
    Local,
    Everywhere,
    Watch,
    /// It reads each of its keys by itself.
    Read,
    Publish,
    /// It pops from the first of its keys that has an element, and waits for one.
    Blocking,
    /// It writes each of its keys by itself.
    Write,
    /// It needs the values of all its keys in one place.
    Computed,
}

#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) name: Box<[u8]>,
    pub(super) db: u32,
    pub(super) is_declared: bool,
    /// A script may declare a key and leave it alone.
    pub(super) is_used: bool,
    pub(super) is_written: bool,
}

impl Call {
    /// Adds a command of the client.
    pub(super) fn add(&mut self, spec: &'static CommandSpec, request: &Request, db: u32) {
        let keys = keys_of(spec, request);
        let is_script = spec.handling == Handling::Script;
        self.add_command(Kind::of(spec, keys.len()), if is_script { script_name(spec, request).into() } else { spec.name.into() });
        self.scripts += usize::from(is_script);
        self.sets_expiry |= match spec.name {
            "set" => request.argc() > 4,
            name => matches!(name, "setex" | "psetex" | "expire" | "pexpire" | "expireat" | "pexpireat"),
        };
        for key in keys {
            let key = Key::of(request, key, db);
            self.add_key(if is_script { Key { is_used: false, is_written: false, ..key } } else { key });
        }
    }

    pub(super) fn add_command(&mut self, kind: Kind, name: Cow<'static, str>) {
        self.kind = self.kind.max(if self.is_transaction && kind == Kind::Blocking { Kind::Write } else { kind });
        self.commands += 1;
        if self.names.len() < NAMES_MAX && !self.names.contains(&name) {
            self.names.push(name);
        }
    }

    pub(super) fn add_key(&mut self, key: Key) {
        if self.keys.len() == KEYS_MAX {
            self.key_count += 1;
        } else if let Some(known) = self.keys.iter_mut().find(|known| known.name == key.name && known.db == key.db) {
            known.is_used |= key.is_used;
            known.is_written |= key.is_written;
        } else {
            self.key_count += 1;
            self.keys.push(key);
        }
    }

    pub(super) fn declared(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().filter(|key| key.is_declared).map(|key| &*key.name)
    }

    pub(super) fn has_undeclared_keys(&self) -> bool {
        self.keys.iter().any(|key| !key.is_declared)
    }

    /// Whether `multi_key: split` applies to it.
    pub(super) fn is_splittable(&self) -> bool {
        !self.is_transaction && matches!(self.kind, Kind::Read | Kind::Write) && self.names != ["msetnx"]
    }

    /// About how much memory it takes.
    pub(super) fn bytes(&self) -> usize {
        let keys: usize = self.keys.iter().map(|key| size_of::<Key>() + key.name.len()).sum();
        size_of::<Self>() + self.names.len() * NAME_BYTES_MAX + keys
    }
}

impl Kind {
    fn of(spec: &CommandSpec, keys: usize) -> Self {
        match spec.handling {
            Handling::Transaction if keys > 0 => Self::Watch,
            Handling::Transaction | Handling::Local | Handling::Disabled(_) | Handling::Later(_) | Handling::Refused(_) => Self::Local,
            Handling::Everywhere | Handling::Keyspace(_) if spec.name != "scan" => Self::Everywhere,
            Handling::PubSub if spec.name == "publish" => Self::Publish,
            Handling::Script | Handling::Move => Self::Computed,
            Handling::Blocking if matches!(spec.name, "blmove" | "brpoplpush") => Self::Computed,
            Handling::Blocking => Self::Blocking,
            Handling::Keyed if keys > 1 && !spec.name.starts_with("xread") => Self::Computed,
            _ if spec.is_write() => Self::Write,
            _ => Self::Read,
        }
    }
}

impl Key {
    /// A declared key that is only read. A long name ends in a digest instead, so that it still differs from others.
    pub(super) fn new(name: &[u8], db: u32) -> Self {
        let name = if name.len() > KEY_BYTES_MAX { [&name[..KEY_BYTES_MAX], digest(name).as_bytes()].concat().into() } else { name.into() };
        Self { name, db, is_declared: true, is_used: true, is_written: false }
    }

    pub(super) fn of(request: &Request, key: KeyRef, db: u32) -> Self {
        Self { is_written: key.access == Access::Write, ..Self::new(request.arg(key.index as usize), db) }
    }
}

pub(super) fn keys_of(spec: &CommandSpec, request: &Request) -> Keys {
    let mut keys = Keys::new();
    // The keys of MIGRATE follow its password, and a word of that could pass for one.
    if !matches!(spec.handling, Handling::Refused(_) | Handling::Later(_)) {
        // After an error, the keys that were found are the best that the line tells.
        let _ = command::keys(spec, request, &mut keys);
    }
    keys
}

/// The name of a command or a function, as text.
pub(super) fn printable(name: &[u8]) -> String {
    name.iter().flat_map(|byte| byte.to_ascii_lowercase().escape_ascii()).take(NAME_BYTES_MAX).map(char::from).collect()
}

fn script_name(spec: &CommandSpec, request: &Request) -> String {
    match spec.name {
        "eval" | "eval_ro" => format!("script {:.10}", digest(request.arg(1))),
        "evalsha" | "evalsha_ro" => format!("script {:.10}", printable(request.arg(1))),
        _ => format!("function {}", printable(request.arg(1))),
    }
}

fn digest(text: &[u8]) -> String {
    sha1_smol::Sha1::from(text).digest().to_string()
}

const NAMES_MAX: usize = 12;
const NAME_BYTES_MAX: usize = 40;
const KEYS_MAX: usize = 128;
const KEY_BYTES_MAX: usize = 256;
