//! Commands that the table does not have: those of modules, and of servers newer than weft.
//!
//! A shard's description of a command (`COMMAND INFO`) becomes a row like those of the table, and is kept as long as the process lives. The
//! lookup asks here only if the table does not know a command, so the table's commands cost nothing extra. A shard's description is input
//! from outside. One that weft cannot interpret is not learnt, and there is room for [`ROWS_MAX`] rows.
//!
//! Modules often report fewer keys than their commands have. Known cases are in [`CORRECTED`], [`INDEXED`] and [`JOINED`].

use std::collections::HashMap;
use std::sync::{LazyLock, PoisonError, RwLock};

use super::columns::{Handling, Repeats, Scope, ScriptReply, SplitKind};
use super::keys::{self, KeyRule};
use super::lookup::{LookupError, named};
use super::row::{counted, one, range};
use super::spec::{BeginSearch, Categories, CommandSpec, FindKeys, Flags, KeyFlags, KeySpec, Output, RequestPolicy, ResponsePolicy, Tips};
use super::special::split_msetex;
use crate::resp::{Request, Value, is_option};

/// The row of a command that weft has not asked a shard about yet. It has no name.
pub static UNKNOWN: CommandSpec = CommandSpec {
    name: "",
    arity: -1,
    flags: Flags::empty(),
    own_categories: Categories::empty(),
    reported_categories: &[],
    keys: &[],
    key_rule: KeyRule::Specs,
    tips: super::row::NO_TIPS,
    handling: Handling::AnyShard,
    script_reply: ScriptReply::Native,
    repeats: Repeats::AnyText,
    subcommands: &[],
};

/// The request that asks a shard about `request`, whose lookup failed with `error`. `None` if no server can have such a command.
pub fn question(request: &Request, error: LookupError) -> Option<Request> {
    let name = match error {
        LookupError::Unknown => name(request.arg(0))?,
        LookupError::UnknownSubcommand(container) => format!("{}|{}", container.name, name(request.arg(1))?),
        LookupError::WrongArity(_) => return None,
    };
    Some(Request::new(&["COMMAND", "INFO", &name]))
}

/// Learns the commands and subcommands that weft lacks from a shard's answer to `COMMAND INFO`, such as a [`question`].
pub fn learn(answer: &Value) {
    for row in answer.items().unwrap_or_default() {
        let subcommands = row.items().and_then(|columns| columns.get(9)?.items()).unwrap_or_default();
        std::iter::once(row).chain(subcommands).for_each(learn_row);
    }
}

/// Whether the server may block the connection of `request` and serve others meanwhile, because the command runs on another thread or
/// waits for something. The requests behind it on a shared connection would have to wait too. No command blocks inside MULTI.
///
/// This is false for the blocking commands of the table, because weft sends only their non-blocking forms.
pub fn blocks_connection(spec: &CommandSpec, request: &Request) -> bool {
    if !matches!(spec.handling, Handling::Learnt(_) | Handling::Everywhere) {
        return false;
    }
    if spec.name == "vadd" {
        return request.args_from(2).any(|word| is_option(word, "CAS"));
    }
    let waits = spec.handling != Handling::Everywhere && spec.flags.contains(Flags::BLOCKING);
    waits || THREADED.contains(&spec.name)
}

impl CommandSpec {
    /// How `request` is split if its keys are on several participants. Without a way, it is computed on copies. So is JSON.MSET, which
    /// writes no key if one of its paths is wrong.
    pub fn split(&self, request: &Request) -> Option<SplitKind> {
        match (self.handling, self.name) {
            (Handling::Split(kind), _) => Some(kind),
            (_, "msetex") => split_msetex(request),
            (_, "json.mget") => Some(SplitKind::ValuesAtPath),
            (_, "ts.madd") => Some(SplitKind::Samples),
            _ => None,
        }
    }

    /// Whether no copies serve this learnt command: it waits, runs in no transaction, or ties its keys together for good.
    pub fn needs_one_shard(&self) -> bool {
        let is_bound =
            || self.flags.intersects(Flags::BLOCKING | Flags::NO_MULTI) || matches!(self.name, "ts.createrule" | "ts.deleterule");
        matches!(self.handling, Handling::Learnt(_)) && is_bound()
    }

    /// All commands and subcommands that were learnt so far, sorted by name.
    pub fn learnt() -> Vec<&'static Self> {
        let rows = ROWS.read().unwrap_or_else(PoisonError::into_inner);
        let mut all: Vec<_> = rows.values().flat_map(|spec| std::iter::once(*spec).chain(spec.subcommands)).collect();
        all.sort_unstable_by_key(|spec| spec.name);
        all
    }
}

fn learn_row(row: &Value) {
    let Some(name) = row.items().and_then(<[Value]>::first).and_then(word).filter(|name| named(name.as_bytes()).is_none()) else { return };
    let mut rows = ROWS.write().unwrap_or_else(PoisonError::into_inner);
    // A parsed row stays in memory, so parse it only if it is kept.
    if rows.len() < ROWS_MAX
        && !rows.contains_key(&name.to_ascii_lowercase()[..])
        && let Some(spec) = parse(row, None)
    {
        rows.insert(spec.name, Box::leak(Box::new(spec)));
    }
}

/// The command or subcommand called `name`, in any case.
pub(super) fn find(name: &[u8]) -> Option<&'static CommandSpec> {
    let name = std::str::from_utf8(name).ok().filter(|name| name.len() <= NAME_BYTES_MAX)?.to_ascii_lowercase();
    ROWS.read().unwrap_or_else(PoisonError::into_inner).get(&name[..]).copied()
}

/// How many commands are learnt at most.
const ROWS_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 64;
const SUBCOMMANDS_MAX: usize = 64;
const KEY_SPECS_MAX: usize = 16;
const CATEGORIES_MAX: usize = 64;

static ROWS: LazyLock<RwLock<HashMap<&'static str, &'static CommandSpec>>> = LazyLock::new(RwLock::default);

const READ: u16 = KeyFlags::RO.union(KeyFlags::ACCESS).bits();
const WRITTEN: u16 = KeyFlags::RW.union(KeyFlags::UPDATE).bits();

/// Commands with more keys than their modules report.
pub(super) const CORRECTED: &[(&str, &[KeySpec])] = &[
    ("json.mget", &[range(1, -2, 1, READ)]),
    ("ts.createrule", &[one(1, WRITTEN), one(2, WRITTEN)]),
    ("ts.deleterule", &[one(1, WRITTEN), one(2, WRITTEN)]),
    ("cms.merge", &[one(1, WRITTEN), counted(2, READ)]),
    ("tdigest.merge", &[one(1, WRITTEN), counted(2, READ)]),
];

/// Commands that begin with the first prefix, and with none of the others, work on an index of the server's keys.
const INDEXED: (&str, [&str; 4]) = ("ft.", ["ft.sug", "ft._", "ft.config", "ft.debug"]);

/// Commands that their modules may run on other threads or nodes. Their descriptions do not tell that.
const THREADED: &[&str] = &[
    "vsim",
    "ft.search",
    "ft.aggregate",
    "ft.hybrid",
    "ft.profile",
    "graph.query",
    "graph.ro_query",
    "graph.profile",
    "ts.mget",
    "ts.mrange",
    "ts.mrevrange",
    "ts.queryindex",
];

/// Commands that leave state in their connection. No server's description tells that.
const STATEFUL: &[&str] = &["himport"];

/// Commands that name no key and answer a list of what they find. The answer for all shards is their lists joined.
const JOINED: &[&str] = &["ts.mget", "ts.queryindex"];

const NO_KNOWN_KEYS: Handling = Handling::Refused("the shards do not say what its keys are");
const KEEPS_STATE: Handling = Handling::Refused("it keeps state in its connection, and clients share the connections to the shards");
const ADMINISTRATION: Handling = Handling::Refused("it is for administrators of one server; ask the shard itself");

/// A name that a command may have, in lower case.
fn name(text: &[u8]) -> Option<String> {
    let is_name = (1..=NAME_BYTES_MAX).contains(&text.len()) && text.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'|');
    is_name.then(|| String::from_utf8_lossy(text).to_ascii_lowercase())
}

/// The row that a server describes; with `container`, the row of a subcommand. If there is none, no memory is leaked.
fn parse(row: &Value, container: Option<&str>) -> Option<CommandSpec> {
    let column = |index: usize| row.items()?.get(index);
    let list = |index: usize| column(index).and_then(Value::items).unwrap_or_default();
    let full = word(column(0)?)?.to_ascii_lowercase();
    let (parent, own) = full.split_once('|').map_or((None, &full[..]), |(parent, own)| (Some(parent), own));
    if name(own.as_bytes()).is_none() || parent.is_some_and(|parent| name(parent.as_bytes()).is_none()) {
        return None;
    }
    let arity = i16::try_from(column(1)?.integer()?).ok()?;
    let mut flags: Flags = list(2).iter().filter_map(word).filter_map(|word| Flags::from_name(&constant(&word))).collect();
    let mut specs = Vec::new();
    for spec in list(8).iter().take(KEY_SPECS_MAX) {
        specs.push(key_spec(spec, flags));
    }
    let corrected = CORRECTED.iter().find(|(name, _)| *name == full).map(|(_, keys)| *keys);
    let keys: Option<Vec<KeySpec>> = corrected.map(<[KeySpec]>::to_vec).or_else(|| specs.into_iter().collect());
    let mut tips = tips(list(7));
    if JOINED.contains(&&full[..]) {
        tips.request_policy = RequestPolicy::AllShards;
    }
    let handling = match &keys {
        _ if STATEFUL.contains(&parent.unwrap_or(own)) => KEEPS_STATE,
        Some(_) if full.starts_with(INDEXED.0) && !INDEXED.1.iter().any(|other| full.starts_with(other)) => Handling::Learnt(Scope::Index),
        None => NO_KNOWN_KEYS,
        Some(keys) if keys.iter().any(|key| !key.flags.contains(KeyFlags::NOT_KEY)) => Handling::Learnt(Scope::Keys),
        Some(_) if flags.contains(Flags::MOVABLEKEYS) => NO_KNOWN_KEYS,
        Some(_) if matches!(tips.request_policy, RequestPolicy::AllNodes | RequestPolicy::AllShards) => {
            flags -= Flags::BLOCKING;
            Handling::Everywhere
        }
        Some(_) if flags.contains(Flags::ADMIN) => ADMINISTRATION,
        Some(_) => Handling::Learnt(Scope::Shard),
    };
    let subcommands = if container.is_none() { subcommands(list(9), &full) } else { Vec::new() };
    let keys: &'static [KeySpec] = keys.unwrap_or_default().leak();
    Some(CommandSpec {
        name: full.leak(),
        arity,
        flags,
        own_categories: Categories::empty(),
        reported_categories: categories(list(6)),
        keys,
        // The arity ensures that the first argument exists, but many modules do not report it.
        key_rule: if arity.unsigned_abs() > 1 { keys::rule(keys) } else { KeyRule::Specs },
        tips,
        handling,
        script_reply: ScriptReply::Native,
        repeats: Repeats::AnyText,
        subcommands: subcommands.leak(),
    })
}

/// The names of the categories in `words`.
fn categories(words: &[Value]) -> &'static [&'static str] {
    let names = words.iter().take(CATEGORIES_MAX).filter_map(|word| name(word.text()?.strip_prefix(b"@")?));
    names.map(|name| &*name.leak()).collect::<Vec<_>>().leak()
}

/// The subcommands of `container`. If there are too many, the rest are learnt one by one.
fn subcommands(rows: &[Value], container: &str) -> Vec<CommandSpec> {
    let mut specs: Vec<CommandSpec> = rows.iter().take(SUBCOMMANDS_MAX).filter_map(|row| parse(row, Some(container))).collect();
    specs.retain(|spec| spec.name.strip_prefix(container).is_some_and(|rest| rest.starts_with('|')));
    specs.sort_unstable_by_key(|spec| spec.name);
    specs
}

/// One key spec of a command with `flags`. `None` if it does not cover all keys.
fn key_spec(value: &Value, flags: Flags) -> Option<KeySpec> {
    let mut key_flags: KeyFlags =
        field(value, "flags")?.items()?.iter().filter_map(word).filter_map(|word| KeyFlags::from_name(&constant(&word))).collect();
    if key_flags.contains(KeyFlags::INCOMPLETE) {
        return None;
    }
    // Servers report all keys of modules' commands as written.
    if flags.contains(Flags::READONLY) && !flags.contains(Flags::WRITE) {
        key_flags = (key_flags & KeyFlags::NOT_KEY) | KeyFlags::RO | KeyFlags::ACCESS;
    }
    let part = |name: &str| Some((word(field(field(value, name)?, "type")?)?, field(field(value, name)?, "spec")?));
    let ((begin, begin_spec), (find, find_spec)) = (part("begin_search")?, part("find_keys")?);
    let begin_number = |name| field(begin_spec, name)?.integer();
    let find_number = |name| field(find_spec, name)?.integer();
    let begin = match &begin[..] {
        "index" => BeginSearch::Index(begin_number("index")?.try_into().ok()?),
        "keyword" => BeginSearch::Keyword {
            word: name(word(field(begin_spec, "keyword")?)?.as_bytes())?.to_ascii_uppercase().leak(),
            start_from: begin_number("startfrom")?.try_into().ok()?,
        },
        _ => return None,
    };
    let step = u8::try_from(find_number("keystep")?).ok().filter(|step| *step > 0)?;
    let find = match &find[..] {
        "range" => {
            FindKeys::Range { last_key: find_number("lastkey")?.try_into().ok()?, step, limit: find_number("limit")?.try_into().ok()? }
        }
        "keynum" => {
            FindKeys::KeyNum { index: find_number("keynumidx")?.try_into().ok()?, first: find_number("firstkey")?.try_into().ok()?, step }
        }
        _ => return None,
    };
    Some(KeySpec { flags: key_flags, begin, find })
}

fn tips(words: &[Value]) -> Tips {
    let mut tips = super::row::NO_TIPS;
    for tip in words.iter().filter_map(word) {
        match &tip[..] {
            "request_policy:all_nodes" => tips.request_policy = RequestPolicy::AllNodes,
            "request_policy:all_shards" => tips.request_policy = RequestPolicy::AllShards,
            "request_policy:multi_shard" => tips.request_policy = RequestPolicy::MultiShard,
            "response_policy:one_succeeded" => tips.response_policy = ResponsePolicy::OneSucceeded,
            "response_policy:all_succeeded" => tips.response_policy = ResponsePolicy::AllSucceeded,
            "response_policy:agg_logical_and" => tips.response_policy = ResponsePolicy::AggLogicalAnd,
            "response_policy:agg_logical_or" => tips.response_policy = ResponsePolicy::AggLogicalOr,
            "response_policy:agg_min" => tips.response_policy = ResponsePolicy::AggMin,
            "response_policy:agg_max" => tips.response_policy = ResponsePolicy::AggMax,
            "response_policy:agg_sum" => tips.response_policy = ResponsePolicy::AggSum,
            "nondeterministic_output" => tips.output = Output::Nondeterministic,
            "nondeterministic_output_order" => tips.output = Output::NondeterministicOrder,
            _ if tip.starts_with("request_policy:") => tips.request_policy = RequestPolicy::Special,
            _ if tip.starts_with("response_policy:") => tips.response_policy = ResponsePolicy::Special,
            _ => {}
        }
    }
    tips
}

/// The value of `name` in a map, or in a list of names and values.
fn field<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    let is_named = |key: &Value| key.text().is_some_and(|text| text.as_ref() == name.as_bytes());
    value.pairs()?.into_iter().find(|(key, _)| is_named(key)).map(|(_, value)| value)
}

fn word(value: &Value) -> Option<String> {
    String::from_utf8(value.text()?.to_vec()).ok()
}

/// A server's word for a flag as the name of a constant.
fn constant(word: &str) -> String {
    word.to_ascii_uppercase().replace('-', "_")
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::command::{Keys, lookup};

    /// A server's reply, from a line in which brackets stand for arrays.
    fn reply(text: &str) -> Value {
        let mut stack: Vec<Vec<Value>> = vec![Vec::new()];
        for word in text.split_whitespace() {
            let value = match word {
                "[" => {
                    stack.push(Vec::new());
                    continue;
                }
                "]" => Value::Array(stack.pop().unwrap()),
                word => match word.parse() {
                    Ok(number) => Value::Integer(number),
                    Err(_) => Value::Bulk(Bytes::copy_from_slice(word.as_bytes())),
                },
            };
            stack.last_mut().unwrap().push(value);
        }
        Value::Array(stack.pop().unwrap())
    }

    fn at(index: i64, last: i64, step: i64) -> String {
        format!(
            "[ flags [ RW access update ] begin_search [ type index spec [ index {index} ] ] \
             find_keys [ type range spec [ lastkey {last} keystep {step} limit 0 ] ] ]"
        )
    }

    fn learnt(row: &str, request: &str) -> (Handling, Vec<(u32, crate::command::Access)>) {
        learn(&reply(row));
        let request = Request::new(&request.split(' ').collect::<Vec<_>>());
        let spec = lookup(&request).unwrap();
        let mut found = Keys::new();
        let _ = crate::command::keys(spec, &request, &mut found);
        (spec.handling, found.iter().map(|key| (key.index, key.access)).collect())
    }

    #[test]
    fn a_modules_command_is_found_with_its_keys() {
        use crate::command::Access::{Read, Write};
        let row = format!("[ T1.ADD -1 [ write denyoom module ] 1 1 1 [ ] [ ] [ {} ] [ ] ]", at(1, 0, 1));
        assert_eq!(learnt(&row, "t1.add k v"), (Handling::Learnt(Scope::Keys), vec![(1, Write)]));
        assert_eq!(learnt(&row, "T1.Add"), (Handling::Learnt(Scope::Keys), vec![]));
        let row = format!("[ t1.get -2 [ readonly module ] 1 1 1 [ ] [ ] [ {} ] [ ] ]", at(1, -1, 2));
        assert_eq!(learnt(&row, "t1.get k v l v"), (Handling::Learnt(Scope::Keys), vec![(1, Read), (3, Read)]));
        let row = format!("[ json.mget -1 [ readonly module ] 1 1 1 [ ] [ ] [ {} ] [ ] ]", at(1, 0, 1));
        assert_eq!(learnt(&row, "json.mget a b $").1.len(), 2);
    }

    #[test]
    fn what_has_no_keys_is_told_apart() {
        assert_eq!(learnt("[ t2.list -1 [ readonly ] 0 0 0 [ ] [ ] [ ] [ ] ]", "t2.list").0, Handling::Learnt(Scope::Shard));
        assert_eq!(learnt("[ t2.stop -1 [ admin ] 0 0 0 [ ] [ ] [ ] [ ] ]", "t2.stop").0, ADMINISTRATION);
        let row = "[ t2.all -1 [ write ] 0 0 0 [ ] [ request_policy:all_shards response_policy:agg_sum ] [ ] [ ] ]";
        assert_eq!(learnt(row, "t2.all").0, Handling::Everywhere);
        assert_eq!(lookup(&Request::new(&["t2.all"])).unwrap().tips.response_policy, ResponsePolicy::AggSum);
        assert_eq!(learnt("[ t2.some -1 [ write movablekeys ] 0 0 0 [ ] [ ] [ ] [ ] ]", "t2.some").0, NO_KNOWN_KEYS);
        assert_eq!(learnt(&format!("[ t2.far -1 [ write ] 1 1 1 [ ] [ ] [ {} ] [ ] ]", at(1, 0, 0)), "t2.far k").0, NO_KNOWN_KEYS);
    }

    #[test]
    fn subcommands_are_learnt_with_their_container_and_apart_from_it() {
        let sub = format!("[ t3|of -3 [ readonly ] 2 2 1 [ ] [ ] [ {} ] [ ] ]", at(2, 0, 1));
        assert_eq!(learnt(&format!("[ t3 -2 [ ] 0 0 0 [ ] [ ] [ ] [ {sub} [ other|of -3 [ ] ] ] ]"), "T3 OF k").1.len(), 1);
        let found = lookup(&Request::new(&["t3", "nothing"]));
        assert!(matches!(found, Err(LookupError::UnknownSubcommand(_))));
        let row = format!("[ object|t3 3 [ readonly ] 2 2 1 [ ] [ ] [ {} ] [ ] ]", at(2, 0, 1));
        assert_eq!(learnt(&row, "OBJECT T3 k").1.len(), 1);
    }

    #[test]
    fn nonsense_is_not_learnt() {
        for row in ["", "[ ]", "x", "[ t4|a|b -1 [ ] ]", "[ t4 many [ ] ]", "[ t4 99999 [ ] ]", "[ [ t4 ] 1 ]"] {
            learn(&reply(row));
        }
        assert!(matches!(lookup(&Request::new(&["t4"])), Err(LookupError::Unknown)));
        let asked = |args: &[&str]| question(&Request::new(args), LookupError::Unknown).is_some();
        assert!(asked(&["JSON.GET", "k"]) && !asked(&["client|id"]) && !asked(&["a b"]) && !asked(&[""]) && !asked(&[&"x".repeat(65)]));
    }
}
