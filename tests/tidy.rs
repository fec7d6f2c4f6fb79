//! The project's own rules that a compiler does not check, as a test: which module may import which, what pure code may not use, and how
//! long a file may be. A finding names the file, the line and the remedy.
//!
//! The test reads lines, not syntax. That is enough to catch accidents, and keeps the test short.

use std::fs;
use std::path::Path;

#[test]
fn the_source_is_tidy() {
    let mut flaws = Vec::new();
    for folder in ["src", "tests", "benches"] {
        visit(Path::new(env!("CARGO_MANIFEST_DIR")), folder, &mut |path, text| flaws.extend(check(path, text)));
    }
    assert!(flaws.is_empty(), "\n{}\n", flaws.join("\n"));
}

/// The modules of the library, lowest first, each with the modules that it may import.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("slot", &[]),
    ("affinity", &["slot"]),
    ("node_addr", &[]),
    ("glob", &[]),
    ("ring", &[]),
    ("resp", &[]),
    ("dump", &[]),
    ("job", &[]),
    ("metrics", &[]),
    ("ways", &[]),
    ("threshold", &[]),
    ("tls", &[]),
    ("config", &["glob", "slot", "ring", "affinity", "node_addr", "tls"]),
    ("transport", &["node_addr", "config"]),
    ("telemetry", &["config", "metrics"]),
    ("command", &["resp", "slot"]),
    ("acl", &["command", "glob", "resp"]),
    ("topology", &["command", "slot", "ring", "affinity", "node_addr", "resp", "config", "transport"]),
    ("route", &["command", "topology", "slot", "affinity", "resp"]),
    ("upstream", &["command", "topology", "slot", "node_addr", "resp", "config", "metrics", "ways", "threshold", "transport"]),
    (
        "txn",
        &[
            "command",
            "glob",
            "route",
            "topology",
            "slot",
            "affinity",
            "resp",
            "upstream",
            "node_addr",
            "config",
            "dump",
            "metrics",
            "ways",
            "threshold",
        ],
    ),
    ("advise", &["command", "route", "topology", "affinity", "slot", "resp"]),
    ("listen", &["advise", "transport", "node_addr", "resp", "config"]),
    ("clients", &["advise", "txn", "upstream", "acl", "command", "route", "topology", "affinity", "resp", "config"]),
    (
        "session",
        &[
            "clients",
            "txn",
            "acl",
            "command",
            "route",
            "topology",
            "slot",
            "affinity",
            "node_addr",
            "glob",
            "resp",
            "upstream",
            "config",
            "metrics",
            "ways",
            "threshold",
            "tls",
        ],
    ),
    ("doctor", &["topology", "transport", "command", "node_addr", "slot", "config"]),
    (
        "server",
        &[
            "doctor",
            "session",
            "clients",
            "txn",
            "upstream",
            "acl",
            "transport",
            "topology",
            "node_addr",
            "resp",
            "config",
            "metrics",
            "threshold",
            "tls",
        ],
    ),
    ("dev", &["server", "telemetry", "topology", "node_addr", "slot", "config"]),
    (
        "copier",
        &["job", "dump", "command", "transport", "node_addr", "txn", "upstream", "route", "topology", "slot", "resp", "config", "metrics"],
    ),
    ("fleet", &["copier", "job", "doctor", "txn", "upstream", "topology", "resp", "config", "metrics"]),
    ("reshard", &["affinity", "fleet", "copier", "job", "doctor", "txn", "transport", "route", "topology", "resp", "config"]),
    ("declare_lost", &["fleet", "job", "txn", "transport", "topology", "resp", "config"]),
    ("migrate", &["affinity", "fleet", "copier", "job", "doctor", "dump", "route", "topology", "slot", "resp", "config"]),
    (
        "backup",
        &[
            "fleet",
            "copier",
            "job",
            "server",
            "doctor",
            "dump",
            "glob",
            "txn",
            "route",
            "topology",
            "command",
            "slot",
            "node_addr",
            "resp",
            "config",
        ],
    ),
    (
        "cli",
        &[
            "advise",
            "listen",
            "backup",
            "declare_lost",
            "affinity",
            "migrate",
            "dev",
            "doctor",
            "reshard",
            "node_addr",
            "server",
            "telemetry",
            "topology",
            "config",
            "ways",
        ],
    ),
];

/// Files, and folders of files, that contain only plain functions over values.
const PURE: &[&str] = &[
    "crates/redis/src/slot.rs",
    "crates/shards/src/affinity.rs",
    "crates/shards/src/affinity/edit.rs",
    "crates/shards/src/node_addr.rs",
    "crates/redis/src/glob.rs",
    "crates/shards/src/ring.rs",
    "crates/shards/src/ring/",
    "crates/redis/src/dump.rs",
    "crates/redis/src/dump/",
    "crates/redis/src/resp.rs",
    "crates/redis/src/resp/",
    "crates/redis/src/command.rs",
    "crates/redis/src/command/",
    "crates/advise/src/lib.rs",
    "crates/advise/src/",
    "crates/redis/src/acl.rs",
    "crates/redis/src/acl/",
    "crates/shards/src/topology/slot_map.rs",
    "crates/shards/src/topology/layout/placement.rs",
    "crates/shards/src/topology/layout.rs",
    "crates/shards/src/topology/layout/location.rs",
    "crates/shards/src/topology/layout/migration.rs",
    "crates/shards/src/topology/layout/plan.rs",
    "crates/shards/src/topology/layout/sample.rs",
    "crates/shards/src/topology/layout/stored.rs",
    "crates/shards/src/topology/cluster/discovery.rs",
    "crates/shards/src/route.rs",
    "crates/shards/src/route/",
    "crates/shards/src/upstream/pipeline/free_slots.rs",
    "crates/txn/src/plan.rs",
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

/// The layers inside a module, lowest first. Each may import only those before it. A file belongs to the longest path that leads to it.
const LAYERS: &[(&str, &str)] = &[
    (
        "topology",
        "proxy_id rights output_limit standalone::tenure slot_map layout cluster::discovery replication::report facts inquiry replication \
         published abilities standalone replication::inquest layout::register standalone::primaries cluster layout::follower refresh",
    ),
    ("upstream", "error contain give_way overload reply_room delimiter conn overflow feed pipeline node catalogue rerouted set replicas"),
    (
        "txn",
        "protocol state policy plan outcome failpoint shards one_phase watching step recovery wait single chain coordinator group watch \
         hold snapshot exec compute keyspace engine",
    ),
];

/// The only file with methods of the engine. Otherwise modules could call each other through it, in a circle.
const ENGINE: &str = "crates/txn/src/engine.rs";

/// How connections are opened, and where: to shards only by `transport`, in tests, and to the servers that `weft dev` has started itself.
const CONNECTS: &[&str] = &["TcpStream::connect", "TcpSocket::", "Client::open"];
const MAY_CONNECT: &[&str] = &["crates/shards/src/transport.rs", "src/dev/", "tests/", "benches/"];

/// How host names are resolved.
const LOOKUPS: &[&str] = &["lookup_host", "to_socket_addrs"];

/// What pure files may not use.
const IMPURE: &[&str] = &["tokio", "Instant", "SystemTime", "TcpStream", "std::fs", "std::thread", "std::env"];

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
        if path.starts_with("src/") && path != "crates/shards/src/transport/dns.rs" && LOOKUPS.iter().any(|call| line.contains(call)) {
            flaw(number, "a lookup that depends on the name server", "ask `transport::dns`");
        }
        if let Some(inner) = path.strip_prefix("crates/proxy/src/session/") {
            check_session_layers(inner, line, |problem, remedy| flaw(number, problem, remedy));
        }
        if stem != "tests" && !line.ends_with("super::*;") {
            check_layers(path, line, |problem, remedy| flaw(number, problem, remedy));
        }
        if line.starts_with("impl") && contains_word(line, "Engine") && path.starts_with("src/") && path != ENGINE {
            flaw(number, "methods of `Engine` outside its file", "give them to the part that owns the state");
        }
        if let Some(module) = module_of(path) {
            // Each module of `ops` has a row of its own.
            check_imports(module, &line.replace("crate::ops::", "crate::"), |problem, remedy| flaw(number, problem, remedy));
        }
    }
    flaws
}

/// Reports an import in a line of `module` that the table does not allow, or that is written so that this test cannot see it.
fn check_imports(module: &str, line: &str, mut flaw: impl FnMut(&str, &str)) {
    if line.contains("crate::{") {
        flaw("a grouped import of several modules", "write one `use crate::…` for each module");
    }
    if line.contains("super::super::") {
        flaw("a path that climbs", "write it from the top, as `crate::…`");
    }
    let row = |wanted: &str| MAY_IMPORT.iter().find(|(name, _)| *name == wanted);
    for imported in line.split("crate::").skip(1).map(identifier).filter(|name| *name != module && row(name).is_some()) {
        match row(module) {
            Some((_, allowed)) if allowed.contains(&imported) => {}
            Some(_) => flaw(
                &format!("`{module}` may not import `{imported}`"),
                "hand the value down as an argument, or move the shared type to a lower module",
            ),
            None => flaw(
                &format!("`{module}` is not in the import table"),
                "add it to MAY_IMPORT in tests/tidy.rs, at its layer, with what it may import",
            ),
        }
    }
}

/// Reports a line of the file at `path` that uses a higher one of [`LAYERS`], or hides which one it uses.
fn check_layers(path: &str, line: &str, mut flaw: impl FnMut(&str, &str)) {
    let Some((top, inner)) = path.strip_prefix("src/").and_then(|path| path.strip_suffix(".rs")?.split_once('/')) else { return };
    let Some((_, layers)) = LAYERS.iter().find(|(name, _)| *name == top) else { return };
    let layer = |path: &str| {
        let leading = layers.split(' ').enumerate().filter(|(_, layer)| format!("{path}::").starts_with(&format!("{layer}::")));
        leading.max_by_key(|(_, layer)| layer.len())
    };
    let module = inner.replace('/', "::");
    let Some((rank, own)) = layer(&module) else {
        return flaw(&format!("`{module}` is in no layer of `{top}`"), "add it to LAYERS in tests/tidy.rs");
    };
    let (root, parent) = (format!("crate::{top}::"), module.trim_end_matches(|c| c != ':'));
    for (start, base) in [(&root[..], ""), ("super::", parent), ("self::", &format!("{module}::"))] {
        for used in line.split(start).skip(1).flat_map(paths).map(|rest| format!("{base}{rest}")) {
            if layer(&used).is_none_or(|(other, _)| other > rank) {
                flaw(&format!("`{own}` may not use `{top}::{used}`"), "name a lower module, or hand the value down as an argument");
            }
        }
    }
}

/// The path with which `text` begins, or those of its group: `a::{b, c}`.
fn paths(text: &str) -> Vec<String> {
    let (head, rest) = text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && !"_:".contains(c)).unwrap_or(text.len()));
    rest.strip_prefix('{').unwrap_or_default().split(',').map(|name| format!("{head}{}", identifier(name.trim_start()))).collect()
}

/// The modules of `session` that never see a session, the lowest first. All others stand above them.
const SESSION_LAYERS: &str = "order rescue local weight split wake queue window hub barrier paused executor publish script cross_shard keyed \
    subscriptions tracking blocking schedule";

/// Reports a line of `crates/proxy/src/session/<inner>` that uses a higher layer of `session`.
fn check_session_layers(inner: &str, line: &str, mut flaw: impl FnMut(&str, &str)) {
    let layer = |name: &str| SESSION_LAYERS.split(' ').position(|layer| layer == name);
    let Some(own) = layer(identifier(inner)) else { return };
    if contains_word(line, "Session") {
        flaw("a lower layer that sees the session", "take what it needs as an argument, or from an `Executor`");
    }
    let from_parent = line.strip_prefix("use super::").filter(|_| !inner.contains('/'));
    for rest in line.split("crate::session::").skip(1).chain(from_parent) {
        let names = rest.strip_prefix('{').map_or(rest.split(',').take(1), |names| names.split(',').take(usize::MAX));
        let modules = names.map(|name| identifier(name.trim_start())).filter(|name| name.starts_with(char::is_lowercase));
        for used in modules.filter(|used| layer(used).is_none_or(|used| used > own)) {
            flaw(&format!("`{}` may not use `session::{used}`", identifier(inner)), "name a lower module, or hand the value down");
        }
    }
}

/// The module of the library that a file belongs to. The crate's roots, models, tests and benches are outside the layers.
fn module_of(path: &str) -> Option<&str> {
    let name = identifier(path.strip_prefix("crates/ops/src/").or(path.strip_prefix("src/"))?);
    (!["lib", "main", "models"].contains(&name)).then_some(name)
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
        // A comment may name a file from the top, from `src`, or from its own folder or that of its module.
        let places = [top.to_owned(), top.join("src"), top.join(path).with_file_name(""), top.join(path).with_extension("")];
        let words = text
            .lines()
            .filter(|line| path.ends_with(".md") || line.trim_start().starts_with("//"))
            .flat_map(|line| line.split('`').skip(1).step_by(2));
        let gone = words.filter(is_path).filter(|word| !places.iter().any(|place| place.join(word).exists()));
        missing.extend(gone.map(|word| format!("{path}: {word}")));
    };
    for folder in ["src", "tests", "benches"] {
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
        ("src/route/utils.rs", "//! Things.\n", "the name says nothing"),
        ("tests/long.rs", &long, "more than 800 lines"),
        ("src/route/plan.rs", "//! Plans.\nuse std::time::Instant;\n", "`Instant` in a pure file"),
        ("src/route/plan.rs", "//! Plans.\nuse crate::upstream::Pool;\n", "`route` may not import `upstream`"),
        ("src/extra.rs", "//! New.\nuse crate::resp::Request;\n", "`extra` is not in the import table"),
        ("crates/txn/src/state.rs", "//! States.\nuse crate::{resp, slot};\n", "a grouped import"),
        ("crates/txn/src/hold/bundles.rs", "//! Locks.\nuse super::super::session;\n", "a path that climbs"),
        ("crates/shards/src/topology/inquiry.rs", "//! Asks.\nlet stream = TcpStream::connect(address);\n", "a connection that TLS does not protect"),
        ("crates/txn/src/protocol/lock.rs", "//! Locks.\nuse crate::txn::engine::Engine;\n", "`protocol` may not use `txn::engine::Engine`"),
        ("crates/txn/src/wait.rs", "//! Waits.\nuse crate::txn::{step, group};\n", "`wait` may not use `txn::group`"),
        ("crates/txn/src/wait.rs", "//! Waits.\nuse super::group;\n", "`wait` may not use `txn::group`"),
        ("crates/shards/src/upstream/conn/link.rs", "//! Links.\nuse crate::upstream::Node;\n", "`conn` may not use `upstream::Node`"),
        ("crates/shards/src/upstream/conn.rs", "//! Links.\n#[cfg(test)]\nmod tests;\nuse super::node;\n", "`conn` may not use `upstream::node`"),
        (
            "crates/shards/src/topology/layout/plan.rs",
            "//! Plans.\nuse super::{Layout, register};\n",
            "`layout` may not use `topology::layout::register`",
        ),
        ("src/txn/turbo.rs", "//! New.\nmod boost;\n", "in no layer"),
        ("crates/txn/src/hold.rs", "//! Locks.\nimpl Engine {\n", "methods of `Engine`"),
    ];
    for (path, text, problem) in broken {
        let flaws = check(path, text);
        assert!(flaws.len() == 1 && flaws[0].contains(problem), "{path}: {flaws:?}");
    }
    let fine = "//! Fine.\n// Instant\nuse crate::slot::Slot;\nstruct InstantSlot;\n#[cfg(test)]\nuse tokio::time::Instant;\n";
    assert!(check("src/route/plan.rs", fine).is_empty());
}
