//! The project's own rules that a compiler does not check, as a test: which module may import which, what pure code may not use, and how
//! long a file may be. A finding names the file, the line and the remedy.
//!
//! The test reads lines, not syntax. That is enough to catch accidents, and keeps the test short.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

#[test]
fn the_source_is_tidy() {
    let mut flaws = Vec::new();
    for folder in FOLDERS {
        visit(Path::new(env!("CARGO_MANIFEST_DIR")), folder, &mut |path, text| flaws.extend(check(path, text)));
    }
    assert!(flaws.is_empty(), "\n{}\n", flaws.join("\n"));
}

#[test]
fn no_type_of_the_proxy_has_its_methods_in_a_dozen_files() {
    let mut files: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    visit(Path::new(env!("CARGO_MANIFEST_DIR")), PROXY.trim_end_matches('/'), &mut |path, text| {
        for name in text.lines().filter_map(implemented_type) {
            files.entry(name.to_owned()).or_default().insert(path.to_owned());
        }
    });
    assert!(files["Session"].len() <= 4, "a session only connects its parts: {:#?}", files["Session"]);
    files.retain(|_, paths| paths.len() > IMPL_FILES_MAX);
    assert!(files.is_empty(), "give a part of the state, with its methods, to a type of its own: {files:#?}");
}

const FOLDERS: [&str; 4] = ["src", "crates", "tests", "benches"];

/// Files, and folders of files, that contain only plain functions over values.
const PURE: &[&str] = &[
    "crates/redis/",
    "crates/advise/",
    "crates/ops/src/replay/compare.rs",
    "crates/ops/src/replay/step.rs",
    "crates/outbox/src/cursor.rs",
    "crates/outbox/src/row.rs",
    "crates/settings/src/affinity.rs",
    "crates/settings/src/affinity/edit.rs",
    "crates/settings/src/node_addr.rs",
    "crates/settings/src/ring.rs",
    "crates/settings/src/ring/",
    "crates/routing/src/slot_map.rs",
    "crates/shards/src/topology/layout/placement.rs",
    "crates/shards/src/topology/layout.rs",
    "crates/shards/src/topology/layout/location.rs",
    "crates/shards/src/topology/layout/migration.rs",
    "crates/shards/src/topology/layout/plan.rs",
    "crates/shards/src/topology/layout/sample.rs",
    "crates/shards/src/topology/layout/stored.rs",
    "crates/shards/src/topology/cluster/discovery.rs",
    "crates/routing/src/order.rs",
    "crates/routing/src/order/",
    "crates/routing/src/plan.rs",
    "crates/routing/src/plan/",
    "crates/routing/src/route.rs",
    "crates/routing/src/route/",
    "crates/scripts/src/plan.rs",
    "crates/scripts/src/plan/",
    "crates/txn/src/watch/way.rs",
    "crates/txn/src/policy.rs",
    "crates/txn/src/state.rs",
    "crates/txn/src/state/",
    "crates/txn/src/wait/waiter.rs",
    "tests/swarm/histories/checker.rs",
    "tests/swarm/histories/checker/",
    "tests/swarm/histories/flushes.rs",
    "tests/swarm/histories/nils.rs",
    "tests/swarm/histories/queues.rs",
    "tests/swarm/histories/expiry.rs",
    "crates/txn/src/protocol.rs",
    "crates/txn/src/protocol/",
];

/// The layers inside a crate or a module, lowest first. Each may import only those before it. A file belongs to the longest path that
/// leads to it. Between crates, the compiler enforces the layers.
const LAYERS: &[(&str, &str)] = &[
    ("crates/redis/src/", "slot glob invisible client_list resp dump command acl"),
    ("crates/settings/src/", "calendar units encoding platform affinity node_addr ring ways threshold tls config"),
    ("crates/routing/src/", "digest primary_term slot_map route plan order"),
    ("crates/shards/src/", "transport topology upstream sampler"),
    ("crates/outbox/src/", "cursor row schema database target batch locate admin operator relay"),
    ("crates/ops/src/", "job listen copier fleet diagnose reshard declare_lost migrate backup replay"),
    (
        "crates/shards/src/topology/",
        "proxy_id rights output_limit layout cluster::discovery replication::report facts inquiry anonymous replication \
         published abilities standalone replication::inquest layout::register standalone::primaries cluster layout::follower refresh",
    ),
    (
        "crates/shards/src/upstream/",
        "error contain give_way overload reply_room delimiter conn overflow feed pipeline node catalogue rerouted set replicas",
    ),
    (
        "crates/txn/src/",
        "protocol send state policy outcome failpoint shards one_phase watch::connection watch::protection watch::prepare step recovery wait \
         single chain coordinator group watch hold pop snapshot watch::exec keyspace engine",
    ),
    ("crates/scripts/src/", "sandbox script plan"),
    ("crates/scripts/src/plan/", "call ungrouped proof computed on_copies tests"),
    ("crates/scripts/src/sandbox/", "options form token source meter text link runner demand"),
    (
        "crates/copies/src/",
        "room copy copy::image profile command computed round partial_copy::hint partial_copy::wanted sent notes sandboxed worked \
         computations budget call effects partial_copy search as_sent heard copy::written replay copy::trial copy::compute_shard copy::fetch group \
         sort steps runs compute",
    ),
    (
        PROXY,
        "clients errors catalogue weight queue writer window barrier departed paused pubsub monitor scripts tracking blocking execute \
         commands session server",
    ),
    // Only the modules after the type `Session` may see it.
    (
        "crates/proxy/src/session/",
        "closing placement pace replica_reads schedule::contention schedule::load context client socket transaction schedule intake local direct exclusive \
         Session dispatch ending waiting",
    ),
    ("crates/proxy/src/session/schedule/", "contention load turn share planned job unit held retry rounds"),
];

const PROXY: &str = "crates/proxy/src/";

/// In how many files a type of the proxy may have methods. With more, the type holds the state of too many features.
const IMPL_FILES_MAX: usize = 11;

/// The only file with methods of the engine. Otherwise modules could call each other through it, in a circle.
const ENGINE: &str = "crates/txn/src/engine.rs";

/// How connections are opened, and where: to shards only by `transport`, to weft's admin port, from the outbox's relay, to the servers
/// of `weft dev`, and in tests.
const CONNECTS: &[&str] = &["TcpStream::connect", "TcpSocket::", "Client::open"];
const MAY_CONNECT: &[&str] = &[
    "crates/shards/src/transport.rs",
    "crates/ops/src/diagnose.rs",
    "crates/outbox/src/target.rs",
    "crates/proxy/src/server/sockets.rs",
    "src/dev.rs",
    "src/dev/",
    "tests/",
    "benches/",
];

/// How host names are resolved.
const LOOKUPS: &[&str] = &["dns_lookup", "lookup_host", "to_socket_addrs"];

/// What pure files may not use.
const IMPURE: &[&str] = &["tokio", "Instant", "SystemTime", "TcpStream", "SharedConn", "std::fs", "std::thread", "std::env"];

/// Tables may be as long as their content needs.
const MAY_BE_LONG: &[&str] = &["crates/redis/src/command/table.rs"];
const LINES_MAX: usize = 800;

/// Vague names, which would attract unrelated code.
const VAGUE: &[&str] = &["util", "utils", "common", "helper", "helpers", "misc", "mod"];

/// Returns what is wrong with the file at `path` with the content `text`.
fn check(path: &str, text: &str) -> Vec<String> {
    let mut flaws = Vec::new();
    let mut flaw = |line: usize, problem: &str, remedy: &str| flaws.push(format!("{path}:{line}: {problem}; {remedy}"));

    let stem = path.rsplit('/').next().and_then(|name| name.strip_suffix(".rs")).unwrap_or_default();
    if VAGUE.contains(&stem) {
        flaw(1, "the name says nothing", "name the file after what it holds; the face of `foo/` is `foo.rs`");
    }
    if !text.starts_with("//!") {
        flaw(1, "no `//!` header", "begin with what this module guarantees, and why this way");
    }
    let length = text.lines().count();
    if length > LINES_MAX && !MAY_BE_LONG.contains(&path) {
        flaw(length, &format!("more than {LINES_MAX} lines"), "split it by subject into a folder beside it");
    }

    let is_program = path.starts_with("src/") || path.starts_with("crates/");
    let pure = PURE.iter().any(|place| path == *place || place.ends_with('/') && path.starts_with(place)) && stem != "tests";
    // A module of tests that has its own file may be declared above the code.
    let ends_code = |(line, next): &(&str, &str)| line.starts_with("#[cfg(test)]") && !next.ends_with("mod tests;");
    let code = text.lines().zip(text.lines().skip(1).chain([""])).take_while(|pair| !ends_code(pair)).map(|(line, _)| line).zip(1..);
    for (line, number) in code.filter(|(line, _)| !line.trim_start().starts_with("//")) {
        for word in IMPURE.iter().filter(|word| pure && contains_word(line, word)) {
            flaw(number, &format!("`{word}` in a pure file"), "take the value as an argument, or move the code to where things happen");
        }
        if !stem.ends_with("tests")
            && !MAY_CONNECT.iter().any(|place| path.starts_with(place))
            && CONNECTS.iter().any(|call| line.contains(call))
        {
            flaw(number, "a connection that TLS does not protect", "open it with `transport::dial`");
        }
        if is_program && path != "crates/shards/src/transport/dns.rs" && LOOKUPS.iter().any(|call| line.contains(call)) {
            flaw(number, "a lookup that depends on the name server", "ask `transport::dns`");
        }
        if stem != "tests" && !line.ends_with("super::*;") {
            check_layers(path, line, |problem, remedy| flaw(number, problem, remedy));
        }
        if line.starts_with("impl") && contains_word(line, "Engine") && is_program && path != ENGINE {
            flaw(number, "methods of `Engine` outside its file", "give them to the part that owns the state");
        }
        if path == "crates/proxy/src/session.rs" && (line.starts_with("    pub") || line.contains(" struct Session ")) {
            flaw(number, "a part of `Session` that other modules can reach", "keep it private, and pass them the value that they need");
        }
        if is_program && line.contains("super::super::") {
            flaw(number, "a path that climbs", "write it from the top, as `crate::…`");
        }
    }
    flaws
}

/// Reports a line of the file at `path` that uses a higher one of [`LAYERS`], or hides which one it uses.
fn check_layers(path: &str, line: &str, mut flaw: impl FnMut(&str, &str)) {
    for (folder, layers) in LAYERS {
        let Some(file) = path.strip_prefix(folder).filter(|file| *file != "lib.rs") else { continue };
        let layer = |path: &str| {
            let leading = layers.split(' ').enumerate().filter(|(_, layer)| format!("{path}::").starts_with(&format!("{layer}::")));
            leading.max_by_key(|(_, layer)| layer.len())
        };
        let module = file.trim_end_matches(".rs").replace('/', "::");
        let Some((rank, own)) = layer(&module) else {
            return flaw(&format!("`{module}` is in no layer of {folder}"), "add it to LAYERS in tests/tidy.rs");
        };
        let top = folder.split_once("src/").unwrap().1.replace('/', "::");
        let root = format!("crate::{top}");
        let parent = module.trim_end_matches(|c| c != ':');
        for (start, base) in [(&root[..], ""), ("super::", parent), ("self::", &format!("{module}::"))] {
            for used in line.split(start).skip(1).flat_map(paths).map(|rest| format!("{base}{rest}")) {
                if layer(&used).is_none_or(|(other, _)| other > rank) {
                    flaw(&format!("`{own}` may not use `{top}{used}`"), "name a lower module, or hand the value down as an argument");
                }
            }
        }
    }
}

/// The path with which `text` begins, or those of its group: `a::{b, c}`.
fn paths(text: &str) -> Vec<String> {
    let (head, rest) = text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && !"_:".contains(c)).unwrap_or(text.len()));
    rest.strip_prefix('{').unwrap_or_default().split(',').map(|name| format!("{head}{}", identifier(name.trim_start()))).collect()
}

/// The type whose `impl` block begins in `line`.
fn implemented_type(line: &str) -> Option<&str> {
    let header = line.strip_prefix("impl")?;
    let before_type = if header.starts_with('<') { "> " } else { " " };
    let (_, path) = header.split_once(" for ").or(header.split_once(before_type))?;
    let name = path.split(['<', ' ']).next()?.rsplit("::").next()?;
    Some(name.trim_start_matches('&'))
}

fn identifier(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    &text[..end]
}

fn contains_word(line: &str, word: &str) -> bool {
    let part_of_name = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric() || c == '_');
    line.match_indices(word)
        .any(|(at, _)| !part_of_name(line[..at].chars().next_back()) && !part_of_name(line[at + word.len()..].chars().next()))
}

/// Calls `file` for every Rust file under `top/folder`, with its path from `top` and its text.
fn visit(top: &Path, folder: &str, file: &mut impl FnMut(&str, &str)) {
    let Ok(entries) = fs::read_dir(top.join(folder)) else { return };
    for entry in entries.map(Result::unwrap) {
        let path = format!("{folder}/{}", entry.file_name().to_string_lossy());
        if entry.path().is_dir() && !path.contains("/.") {
            visit(top, &path, file);
        } else if path.ends_with(".rs") {
            file(&path, &fs::read_to_string(entry.path()).unwrap());
        }
    }
}

#[test]
fn every_file_that_is_named_is_there() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut missing: Vec<String> =
        PURE.iter().chain(MAY_BE_LONG).filter(|path| !top.join(path).exists()).map(ToString::to_string).collect();
    let is_path = |word: &&str| {
        let of_path = |c: char| c.is_ascii_alphanumeric() || "/_.-".contains(c);
        word.contains('/') && [".rs", ".lua", ".md", ".sh", ".py"].iter().any(|end| word.ends_with(end)) && word.chars().all(of_path)
    };
    let mut look = |path: &str, text: &str| {
        let source_folder = top.join(path.split_inclusive("src/").next().unwrap());
        // A comment may name a file from the top, from its crate's `src`, or from its own folder or that of its module.
        let places = [top.to_owned(), source_folder, top.join(path).with_file_name(""), top.join(path).with_extension("")];
        let words = text
            .lines()
            .filter(|line| path.ends_with(".md") || line.trim_start().starts_with("//"))
            .flat_map(|line| line.split('`').skip(1).step_by(2));
        let gone = words.filter(is_path).filter(|word| !places.iter().any(|place| place.join(word).exists()));
        missing.extend(gone.map(|word| format!("{path}: {word}")));
    };
    for folder in FOLDERS {
        visit(top, folder, &mut look);
    }
    crate::docs::pages().iter().for_each(|(page, text)| look(page, text));
    assert!(missing.is_empty(), "not there:\n{}", missing.join("\n"));
}

#[test]
fn every_rule_can_be_broken() {
    let long = format!("//! Long.\n{}", "\n".repeat(LINES_MAX));
    let broken = [
        ("crates/redis/src/slot.rs", "use std::fmt;\n", "no `//!` header"),
        ("crates/routing/src/route/utils.rs", "//! Things.\n", "the name says nothing"),
        ("tests/long.rs", &long, "more than 800 lines"),
        ("crates/routing/src/route/plan.rs", "//! Plans.\nuse std::time::Instant;\n", "`Instant` in a pure file"),
        ("crates/routing/src/route/plan.rs", "//! Plans.\nuse crate::plan::Way;\n", "`route` may not use `plan::Way`"),
        ("crates/txn/src/hold/bundles.rs", "//! Locks.\nuse super::super::session;\n", "a path that climbs"),
        (
            "crates/shards/src/topology/inquiry.rs",
            "//! Asks.\nlet stream = TcpStream::connect(address);\n",
            "a connection that TLS does not protect",
        ),
        ("crates/txn/src/protocol/lock.rs", "//! Locks.\nuse crate::engine::Engine;\n", "`protocol` may not use `engine::Engine`"),
        ("crates/txn/src/wait.rs", "//! Waits.\nuse crate::{step, group};\n", "`wait` may not use `group`"),
        ("crates/txn/src/wait.rs", "//! Waits.\nuse super::group;\n", "`wait` may not use `group`"),
        ("crates/shards/src/upstream/conn/link.rs", "//! Links.\nuse crate::upstream::Node;\n", "`conn` may not use `upstream::Node`"),
        (
            "crates/shards/src/upstream/conn.rs",
            "//! Links.\n#[cfg(test)]\nmod tests;\nuse super::node;\n",
            "`conn` may not use `upstream::node`",
        ),
        (
            "crates/shards/src/topology/layout/plan.rs",
            "//! Plans.\nuse super::{Layout, register};\n",
            "`layout` may not use `topology::layout::register`",
        ),
        ("crates/proxy/src/pubsub.rs", "//! Channels.\nuse crate::session::Context;\n", "`pubsub` may not use `session::Context`"),
        ("crates/proxy/src/session/placement.rs", "//! Workers.\nuse super::Session;\n", "`placement` may not use `session::Session`"),
        ("crates/proxy/src/session.rs", "//! Clients.\n    pub(crate) mode: Mode,\n", "a part of `Session`"),
        ("crates/txn/src/turbo.rs", "//! New.\nmod boost;\n", "in no layer"),
        ("crates/txn/src/hold.rs", "//! Locks.\nimpl Engine {\n", "methods of `Engine`"),
    ];
    for (path, text, problem) in broken {
        let flaws = check(path, text);
        assert!(flaws.len() == 1 && flaws[0].contains(problem), "{path}: {flaws:?}");
    }
    for line in ["impl Window {", "impl super::Window {", "impl<'a, T: Eq> Window<'a, T> {", "impl<T> From<T> for &Window {"] {
        assert_eq!(implemented_type(line), Some("Window"), "{line}");
    }
    let fine = "//! Fine.\n// Instant\nuse weft_redis::slot::Slot;\nstruct InstantSlot;\n#[cfg(test)]\nuse tokio::time::Instant;\n";
    assert!(check("crates/routing/src/route/plan.rs", fine).is_empty());
}
