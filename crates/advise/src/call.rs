//! What the analysis keeps of one command, one script's call or one whole transaction: names and counts, but no value.

use std::borrow::Cow;
use std::sync::LazyLock;
use std::time::Duration;

use weft_redis::command::{self, Access, CommandSpec, Handling, KeyRef, Keys, is_harmless_write};
use weft_redis::resp::Request;
use weft_routing::plan::{Pending, Plan, Planner, Way};
use weft_routing::slot_map::{Mode, Shard, SlotMap, share};
use weft_settings::config::{MultiKey, MultiKeys};
use weft_settings::node_addr::NodeAddr;

#[derive(Clone, Debug, Default)]
pub(super) struct Call {
    pub(super) kind: Kind,
    /// How long after the start of the log it ended.
    pub(super) at: Duration,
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
    /// How many messages it publishes from a script or a transaction.
    pub(super) messages: usize,
    pub(super) burst: Burst,
    pub(super) effects: Effects,
    pub(super) is_transaction: bool,
    pub(super) is_watched: bool,
    /// `multi_key: split` applies to it.
    pub(super) is_splittable: bool,
    pub(super) sets_expiry: bool,
}

/// What the commands of a call do, including those that its scripts have called.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Effects {
    pub(super) writes: bool,
    /// One of its writes is not a deletion.
    stores: bool,
    /// It reads a key, or has a write whose result depends on the old value.
    uses_old_value: bool,
}

/// The calls that a client had in flight together, including the one that this describes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Burst {
    pub(super) calls: u16,
    pub(super) reads: u16,
    /// Its scripts, transactions and commands of several keys.
    pub(super) atomic_calls: u16,
    /// How many round trips it takes to keep the default order without locks.
    pub(super) steps: u16,
}

/// Plans with the same price. A transaction has the last kind of any of its commands.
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
    /// It locks and reads its keys before it commits: the ways `lock-first` and `copies`, which have one measured price.
    Computed,
}

#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) name: Box<[u8]>,
    pub(super) db: u32,
    pub(super) is_declared: bool,
    /// Its script seems to build its name from an argument, so that weft can route and lock by it.
    pub(super) is_computed: bool,
    /// A script may declare a key and leave it alone.
    pub(super) is_used: bool,
    pub(super) is_written: bool,
}

impl Call {
    /// Adds a command of the client.
    pub(super) fn add(&mut self, spec: &'static CommandSpec, request: &Request, db: u32) {
        let keys = keys_of(spec, request);
        let is_script = spec.handling == Handling::Script;
        let plan_with = |setting| plan(spec, request, db, self.is_transaction, setting);
        let kind = plan_with(MultiKey::Atomic).map_or(Kind::Local, |plan| Kind::of(&plan, spec));
        self.is_splittable =
            keys.len() > 1 && kind != Kind::Watch && plan_with(MultiKey::Split).is_some_and(|plan| plan.way() == Way::Split);
        self.add_command(kind, if is_script { script_name(spec, request).into() } else { spec.name.into() });
        self.scripts += usize::from(is_script);
        self.messages += usize::from(self.is_transaction && spec.name == "publish");
        self.sets_expiry |= match spec.name {
            "set" => request.argc() > 4,
            name => matches!(name, "setex" | "psetex" | "expire" | "pexpire" | "expireat" | "pexpireat"),
        };
        if !is_script && !keys.is_empty() {
            self.effects.add(spec, request, false);
        }
        // A sharded channel belongs to one slot, so a busy one limits the shards as a hot key does.
        if spec.name == "spublish" && !self.is_transaction {
            self.add_key(Key::new(request.arg(1), 0));
        }
        for key in keys {
            let key = Key::of(request, key, db);
            self.add_key(if is_script { Key { is_used: false, is_written: false, ..key } } else { key });
        }
    }

    pub(super) fn add_command(&mut self, kind: Kind, name: Cow<'static, str>) {
        self.kind = self.kind.max(kind);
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

    /// Makes this transaction depend on the keys of `watch`.
    pub(super) fn add_watch(&mut self, watch: &Self) {
        self.is_watched = true;
        for key in &watch.keys {
            self.add_key(key.clone());
        }
    }

    /// Its commands as a report shows them, such as `MULTI SET SADD`.
    pub(super) fn title(&self) -> String {
        let mut words = Vec::from_iter(self.names.iter().map(|name| spelt(name)));
        if self.is_transaction {
            words.insert(0, if self.is_watched { "watched MULTI" } else { "MULTI" }.to_owned());
        }
        words.join(" ")
    }

    pub(super) fn declared(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().filter(|key| key.is_declared).map(|key| &*key.name)
    }

    pub(super) fn has_undeclared_keys(&self) -> bool {
        self.keys.iter().any(|key| !key.is_declared)
    }

    /// Whether it has undeclared keys, and weft computes all of them.
    pub(super) fn has_only_computed_keys(&self) -> bool {
        self.has_undeclared_keys() && self.keys.iter().all(|key| key.is_declared || key.is_computed)
    }

    /// Whether an evicted lock could make it wrong, if it crosses shards.
    pub(super) fn relies_on_locks(&self) -> bool {
        let Effects { writes, stores, uses_old_value } = self.effects;
        let is_purge = self.scripts > 0 && !stores;
        // A blocking pop changes only one of its keys, in one step.
        writes && self.kind != Kind::Blocking && (self.is_watched || uses_old_value && !is_purge)
    }

    /// About how much memory it takes.
    pub(super) fn bytes(&self) -> usize {
        let keys: usize = self.keys.iter().map(|key| size_of::<Key>() + key.name.len()).sum();
        size_of::<Self>() + self.names.len() * NAME_BYTES_MAX + keys
    }
}

impl Effects {
    /// Adds a command that has keys.
    pub(super) fn add(&mut self, spec: &CommandSpec, request: &Request, is_of_script: bool) {
        // A script commits a new expiry together with the value that it has read.
        let rewrites_value = is_of_script && (spec.name.contains("expire") || spec.name == "persist");
        self.writes |= spec.is_write();
        self.stores |= spec.is_write() && !is_harmless_write(spec, request, true);
        self.uses_old_value |= rewrites_value || !is_harmless_write(spec, request, false);
    }
}

impl Kind {
    /// The price class of `plan`, whose command is `spec`.
    fn of(plan: &Plan, spec: &CommandSpec) -> Self {
        match plan.way() {
            _ if matches!(plan, Plan::Watch(_)) => Self::Watch,
            Way::LockFirst | Way::Copies => Self::Computed,
            // A script runs on copies if its later lines show that it has left its participant.
            Way::OneShard if spec.handling == Handling::Script => Self::Computed,
            Way::Blocking => Self::Blocking,
            // One call of SCAN asks one shard.
            Way::AllShards if spec.name != "scan" => Self::Everywhere,
            Way::Proxy if spec.name == "publish" => Self::Publish,
            Way::Proxy if spec.handling != Handling::PubSub => Self::Local,
            _ if spec.is_write() => Self::Write,
            _ => Self::Read,
        }
    }
}

/// The proxy's plan for a request before any rule has joined its keys, with this `setting` for `multi_key`. `None` if weft would refuse it.
///
/// In a cluster each slot is a participant, so the plan does not depend on the number of shards.
fn plan(spec: &'static CommandSpec, request: &Request, db: u32, is_queued: bool, setting: MultiKey) -> Option<Plan> {
    static MAP: LazyLock<Option<SlotMap>> = LazyLock::new(|| even_map(Mode::Cluster, 1));
    let planner =
        Planner { map: MAP.as_ref()?, multi_key: &MultiKeys::all(setting), databases: u16::MAX, db, is_queued, is_cluster_client: false };
    match planner.plan(Pending { spec, request: request.clone() }).ok()? {
        // A pop uses one of its keys. These use all, so they cost what their non-blocking forms do.
        Plan::Blocking(pending) if matches!(spec.name, "blmove" | "brpoplpush" | "xread" | "xreadgroup") => planner.by_keys(pending).ok(),
        plan => Some(plan),
    }
}

/// A map of `count` shards with even shares of the slots.
pub(super) fn even_map(mode: Mode, count: u16) -> Option<SlotMap> {
    let mut shards = Vec::new();
    for index in 0..count {
        let shard = Shard { name: index.to_string(), address: NodeAddr::new("shard", index + 1)?, replicas: Vec::new() };
        shards.push((shard, Vec::from_iter(share(index.into(), count.into()))));
    }
    Some(SlotMap::new(mode, shards))
}

impl Key {
    /// A declared key that is only read. A long name ends in a digest instead, so that it still differs from others.
    pub(super) fn new(name: &[u8], db: u32) -> Self {
        let name = if name.len() > KEY_BYTES_MAX { [&name[..KEY_BYTES_MAX], digest(name).as_bytes()].concat().into() } else { name.into() };
        Self { name, db, is_declared: true, is_computed: false, is_used: true, is_written: false }
    }

    pub(super) fn of(request: &Request, key: KeyRef, db: u32) -> Self {
        Self { is_written: key.access == Access::Write, ..Self::new(request.arg(key.index as usize), db) }
    }
}

/// The keys of `request`, as far as they can be found.
pub fn keys_of(spec: &CommandSpec, request: &Request) -> Keys {
    let mut keys = Keys::new();
    // The keys of MIGRATE follow its password, and a word of that could pass for one.
    if !matches!(spec.handling, Handling::Refused(_) | Handling::Later(_)) {
        // After an error, the keys that were found are the best that the line tells.
        let _ = command::keys(spec, request, &mut keys);
    }
    keys
}

/// The name of a command or a function, as text.
pub fn printable(name: &[u8]) -> String {
    name.iter().flat_map(|byte| byte.to_ascii_lowercase().escape_ascii()).take(NAME_BYTES_MAX).map(char::from).collect()
}

/// A command's name as the manual spells it. A description stays as it is.
pub fn spelt(name: &str) -> String {
    if name.contains(' ') { name.to_owned() } else { name.to_uppercase().replace('|', " ") }
}

fn script_name(spec: &CommandSpec, request: &Request) -> String {
    match spec.name {
        "eval" | "eval_ro" => format!("script {:.10}", digest(request.arg(1))),
        "evalsha" | "evalsha_ro" => format!("script {:.10}", printable(request.arg(1))),
        _ => format!("function {}", printable(request.arg(1))),
    }
}

/// The name of the script `text` in EVALSHA.
pub fn digest(text: &[u8]) -> String {
    sha1_smol::Sha1::from(text).digest().to_string()
}

const NAMES_MAX: usize = 12;
const NAME_BYTES_MAX: usize = 40;
const KEYS_MAX: usize = 128;
const KEY_BYTES_MAX: usize = 256;
