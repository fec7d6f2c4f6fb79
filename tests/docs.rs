//! Checks the documentation against the program. Its table of commands is the command table, and its figures are those of the last
//! measurement. Its configuration keys have the defaults and ranges that weft accepts, and its links lead somewhere.
//!
//! This test writes the generated tables itself: `WEFT_WRITE_README=1 make test ARGS=docs::` puts them between their marks, on
//! whichever page has these.

#[cfg(feature = "all-tests")]
mod deploy;
mod figures;
mod reference;
#[cfg(feature = "all-tests")]
mod tutorial;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use clap::Parser as _;
use weft::cli::Cli;
use weft_redis::command::{self, CommandSpec, Handling, SplitKind, Survey};
use weft_settings::config::Config;

#[test]
fn its_table_of_commands_is_the_command_table() {
    must_show("commands", &commands());
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other programs")]
#[test]
fn its_advice_is_what_weft_prints() {
    let shop = std::process::Command::new(path("benches/advise/speed.py")).args(["--lines", "20000"]).output().unwrap();
    let mut log = weft_advise::Log::default();
    log.read(&shop.stdout).unwrap();
    let report = log.report(weft_routing::slot_map::Mode::Static, None).unwrap().to_string();
    let (shown, _) = report.split_once("\nNEXT STEP").unwrap();
    must_show("lines of advice", &format!("```text\n{shown}```\n"));
}

/// Checks that one page shows `table` between the marks named `place`. With `WEFT_WRITE_README`, writes it there.
#[track_caller]
fn must_show(place: &str, table: &str) {
    static WRITING: Mutex<()> = Mutex::new(());
    let _one_at_a_time = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
    let (begin, end) = (format!("<!-- {place} -->"), format!("<!-- end of {place} -->"));
    let (page, text) = pages().into_iter().find(|(_, text)| text.contains(&begin)).unwrap_or_else(|| panic!("no page has {begin}"));
    let (before, rest) = text.split_once(&begin).unwrap();
    let (shown, after) = rest.split_once(&end).expect("the place where the table ends");
    if std::env::var_os("WEFT_WRITE_README").is_some() {
        fs::write(path(&page), format!("{before}{begin}\n{table}{end}{after}")).unwrap();
    } else {
        assert!(shown.trim() == table.trim(), "the {place} in {page} are out of date: WEFT_WRITE_README=1 make test ARGS=docs::");
    }
}

/// All pages with their texts.
pub(crate) fn pages() -> Vec<(String, String)> {
    let mut names = Vec::from(["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(str::to_owned));
    for folder in GUIDES.into_iter().chain(["docs", "docs/reference", "docs/internals"]) {
        names.extend(fs::read_dir(path(folder)).unwrap().map(|file| format!("{folder}/{}", file.unwrap().file_name().to_string_lossy())));
    }
    names.into_iter().filter(|name| name.ends_with(".md")).map(|name| (name.clone(), read(&name))).collect()
}

/// The parts of the manual that users read from top to bottom.
const GUIDES: [&str; 3] = ["docs/start", "docs/use", "docs/operate"];

#[test]
fn its_first_page_and_its_guides_are_short() {
    for (page, text) in pages().into_iter().filter(|(page, _)| page == "README.md" || GUIDES.iter().any(|part| page.starts_with(part))) {
        assert!(text.len() < 8 * 1024, "{page}: what is for looking up belongs under docs/reference");
    }
}

#[test]
fn its_contents_list_every_page() {
    let contents = read("docs/README.md");
    for page in pages().iter().filter_map(|(page, _)| page.strip_prefix("docs/")).filter(|page| *page != "README.md") {
        assert!(contents.contains(&format!("]({page})")), "docs/README.md needs a link to {page}");
    }
}

#[test]
fn it_has_every_optimization() {
    let page = read("docs/internals/optimizations.md");
    for name in weft_settings::ways::Optimization::ALL.iter().map(|optimization| optimization.name()) {
        assert!(page.contains(&format!("| `{name}` |")), "docs/internals/optimizations.md needs a row for {name}");
    }
}

#[test]
fn its_command_lines_are_understood() {
    for (page, block) in blocks("sh") {
        for line in block.lines().filter(|line| line.starts_with("weft ")) {
            let words = line.split_whitespace().take_while(|word| !["#", ">", "<", "|", "&"].contains(word));
            let parsed = Cli::try_parse_from(words.map(|word| word.trim_matches('\'')));
            assert!(parsed.is_ok(), "{page}: {line}: {:?}", parsed.err());
        }
    }
}

#[test]
fn its_configurations_are_valid() {
    let authority = crate::support::Authority::new();
    authority.issue("weft");
    ["weft.password", "shards.password"].iter().for_each(|name| fs::write(authority.file(name), "secret").unwrap());
    fs::write(authority.file("users.acl"), "").unwrap();
    for (page, block) in blocks("yaml") {
        let topology = if block.contains("topology:") { "" } else { "topology: {static: {shards: [{name: a, address: '127.0.0.1:1'}]}}" };
        fs::write(authority.file("proxy.yaml"), block + topology).unwrap();
        Config::load(&authority.file("proxy.yaml")).unwrap_or_else(|error| panic!("{page}: {error}"));
    }
}

/// The code blocks in `language`, each with the name of its page.
fn blocks(language: &str) -> Vec<(String, String)> {
    let (opening, mut blocks) = (format!("```{language}\n"), Vec::new());
    for (page, text) in pages() {
        blocks.extend(text.split(&opening).skip(1).map(|rest| (page.clone(), rest.split_once("```").unwrap().0.to_owned())));
    }
    assert!(!blocks.is_empty());
    blocks
}

#[test]
fn it_names_what_acts() {
    for (page, text) in pages() {
        for (line, number) in text.lines().zip(1..) {
            let mut words = line.split(|c: char| !c.is_alphanumeric()).map(str::to_lowercase);
            let vague = words.find(|word| ["who", "whom", "whoever", "somebody", "someone", "nobody"].contains(&&word[..]));
            assert_eq!(vague, None, "{page}:{number}: name the client, the proxy or the shard that it is");
        }
    }
}

#[test]
fn its_table_of_keys_is_the_sample_configuration() {
    let shown: BTreeSet<String> = keys().into_iter().map(|[key, ..]| key).collect();
    assert_eq!(shown.into_iter().collect::<Vec<_>>(), sample_keys().into_iter().collect::<Vec<_>>());
}

#[test]
fn its_keys_have_the_defaults_and_ranges_that_weft_accepts() {
    let mut numbers = 0;
    for [key, default, range, _] in keys() {
        let Some([least, most, usual]) = bounds(&key) else { continue };
        let is_size = key.contains("bytes");
        let written = |number: u64| if is_size { size(number) } else { number.to_string() };
        let usually = if is_size && usual > 0 { format!("{usual} ({})", size(usual)) } else { usual.to_string() };
        assert_eq!(default, usually, "the default of {key}");
        let accepted = format!("{} to {}", written(least), written(most));
        assert!(range == accepted || range == format!("0, or {accepted}"), "the range of {key} is {accepted}");
        numbers += 1;
    }
    assert!(numbers > 30, "{numbers} keys are numbers");
}

/// The rows of the tables of configuration keys: key, default, range, meaning.
fn keys() -> Vec<[String; 4]> {
    let page = read("docs/reference/configuration.md");
    let rows = page.lines().filter_map(|line| line.strip_circumfix("| `", " |")?.split_once('`'));
    rows.filter_map(|(key, rest)| {
        let cells: Vec<String> = std::iter::once(key).chain(rest.split(" | ").skip(1)).map(str::to_owned).collect();
        cells.try_into().ok()
    })
    .collect()
}

/// The least and the largest value of a numeric key, and its default. The function gives weft a number that is too large, and reads the
/// error.
fn bounds(key: &str) -> Option<[u64; 3]> {
    let (much, shards) = (u64::MAX, "shards: [{name: a, address: '127.0.0.1:1'}]");
    let text = match key {
        "topology.cluster.refresh_interval_ms" | "topology.cluster.databases" => {
            format!("topology: {{cluster: {{seeds: ['127.0.0.1:1'], {}: {much}}}}}", key.trim_start_matches("topology.cluster."))
        }
        "topology.static.databases" => format!("topology: {{static: {{databases: {much}, {shards}}}}}"),
        _ if key.starts_with("topology.") => return None,
        _ => {
            let (section, value) = match key.split_once('.') {
                Some((section, name)) => (section, format!("{{{name}: {much}}}")),
                None => (key, much.to_string()),
            };
            format!("topology: {{static: {{{shards}}}}}\n{section}: {value}")
        }
    };
    let error = Config::parse(&text, "").err()?.to_string();
    let (_, told) = error.split_once(" is not between ")?;
    let numbers = told.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse().ok());
    numbers.collect::<Vec<u64>>().try_into().ok()
}

/// A number of bytes in the largest unit that it is a multiple of.
fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let unit = units.into_iter().find(|(bits, _)| bytes > 0 && bytes.trailing_zeros() >= *bits);
    unit.map_or(bytes.to_string(), |(bits, name)| format!("{} {name}", bytes >> bits))
}

#[test]
fn what_it_points_at_is_there() {
    for (page, text) in pages() {
        for link in text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link) {
            if link.starts_with("https://") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path(&page) } else { path(&page).parent().unwrap().join(file) };
            assert!(target.exists(), "{page}: {link}");
            assert!(heading.is_empty() || headings(&target).any(|it| it == heading), "{page}: {link} names no heading");
        }
        for file in
            text.split('`').skip(1).step_by(2).filter(|word| ["src/", "crates/", "tests/"].iter().any(|folder| word.starts_with(folder)))
        {
            assert!(path(file.split(' ').next().unwrap()).exists(), "{page}: {file}");
        }
        let commands = ["`make ", "\nmake "].into_iter().flat_map(|make| text.split(make).skip(1));
        for target in commands.map(|rest| rest.split(|c: char| c != '-' && !c.is_ascii_lowercase()).next().unwrap()) {
            assert!(read("Makefile").contains(&format!("\n{target}:")), "{page}: make {target}");
        }
        for name in text.split("make bench NAME=").skip(1).map(|rest| rest.split(|c: char| !c.is_ascii_lowercase()).next().unwrap()) {
            assert!(read("benches/run.sh").contains(&format!("\n  {name} ")), "{page}: make bench NAME={name}");
        }
    }
}

/// The headings of a page, as links name them.
fn headings(page: &Path) -> impl Iterator<Item = String> {
    let text = fs::read_to_string(page).unwrap();
    let titles: Vec<String> =
        text.lines().filter_map(|line| Some(line.trim_start_matches('#').strip_prefix(' ')?.to_lowercase())).collect();
    titles.into_iter().map(|title| title.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "").replace(' ', "-"))
}

/// The keys of `proxy.yaml` by their paths, also those that are commented out.
fn sample_keys() -> BTreeSet<String> {
    let sample = read("proxy.yaml");
    let mut keys = BTreeSet::new();
    let mut parents: Vec<(usize, String)> = Vec::new();
    for line in sample
        .lines()
        .map(|line| line.replacen(if line.trim_start().starts_with("# ") { "# " } else { "#" }, "", 1))
        .map(|line| line.trim_end().to_owned())
    {
        let depth = line.len() - line.trim_start().len();
        let Some((name, rest)) = line.trim_start().trim_start_matches("# ").split_once(':') else { continue };
        let is_key = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        if !is_key || !(rest.is_empty() || rest.starts_with(' ')) || !known(name) {
            continue;
        }
        parents.retain(|(other, _)| *other < depth);
        parents.push((depth, name.to_owned()));
        let path: Vec<&str> = parents.iter().map(|(_, name)| name.as_str()).collect();
        keys.insert(path.join("."));
    }
    let sections: Vec<String> = keys.iter().filter(|key| keys.iter().any(|other| other.starts_with(&format!("{key}.")))).cloned().collect();
    sections.iter().for_each(|section| assert!(keys.remove(section)));
    keys
}

/// Whether `name` is a key, and not a word with a colon in a comment.
fn known(name: &str) -> bool {
    let source = read("crates/settings/src/config/raw.rs") + &read("crates/settings/src/config.rs");
    let is_field = source.contains(&format!(" {name}:"));
    let is_plain_setting = source.contains(&format!(" from {name} in "));
    is_field || is_plain_setting || name == "static"
}

/// The table of commands, in Markdown.
fn commands() -> String {
    let mut rows: Vec<(String, Vec<String>)> = Vec::new();
    for spec in command::all().filter(|spec| spec.subcommands.is_empty() || spec.name == "command") {
        let how = how(spec);
        let name = listed_name(spec);
        match rows.iter_mut().find(|(other, _)| *other == how) {
            Some((_, names)) if names.contains(&name) => {}
            Some((_, names)) => names.push(name),
            None => rows.push((how, vec![name])),
        }
    }
    rows.sort_by_key(|(how, _)| order(how));
    let mut table = "| Where it runs | Commands |\n|---|---|\n".to_owned();
    for (how, names) in rows {
        table.push_str(&format!("| {how} | {} |\n", names.join(", ")));
    }
    table
}

/// The name of a command in the table. Subcommands that weft handles all alike share one entry.
fn listed_name(spec: &CommandSpec) -> String {
    if let Some((container, _)) = spec.name.split_once('|') {
        let prefix = format!("{container}|");
        let mut siblings = command::all().filter(|other| other.name.starts_with(&prefix));
        if siblings.all(|other| how(other) == how(spec)) {
            return container.to_uppercase();
        }
    }
    spec.name.to_uppercase().replace('|', " ")
}

/// A short description of how weft handles a command.
fn how(spec: &CommandSpec) -> String {
    match spec.handling {
        Handling::Keyed if spec.name == "sort" || spec.name == "sort_ro" => {
            "where its keys are, and what its patterns name anywhere; as one snapshot, or one transaction with STORE".to_owned()
        }
        Handling::Keyed if spec.name == "xread" => "across shards, as one snapshot".to_owned(),
        Handling::Keyed if spec.name == "xreadgroup" => "across shards, as one transaction".to_owned(),
        Handling::Keyed if spec.name == "msetex" => "across shards, as one transaction; with NX or XX, on copies".to_owned(),
        Handling::Keyed if takes_several_keys(spec) => "where its keys are; across shards, as one transaction on copies".to_owned(),
        Handling::Keyed | Handling::Cursor => "where its key is".to_owned(),
        Handling::Split(SplitKind::Values | SplitKind::Count) if !spec.is_write() => "across shards, as one snapshot".to_owned(),
        Handling::Split(_) => "across shards, as one transaction".to_owned(),
        Handling::Move => "where its keys are; over two shards, as one transaction".to_owned(),
        Handling::Blocking => "waits in weft, never at a shard; across shards".to_owned(),
        Handling::PubSub => "publish and subscribe, across shards and proxies".to_owned(),
        Handling::Script => "a script or function: where its keys are; across shards, as one transaction on copies".to_owned(),
        Handling::Transaction => "transactions, across shards".to_owned(),
        Handling::Local if matches!(spec.name, "config|get" | "config|set") => {
            "weft itself, and every shard for settings about data".to_owned()
        }
        Handling::Local => "weft itself".to_owned(),
        Handling::AnyShard => "any shard".to_owned(),
        Handling::Everywhere if spec.name == "swapdb" => {
            "a single static shard, when nothing is prepared there; refused by several, which would have to swap at the same instant"
                .to_owned()
        }
        Handling::Everywhere if matches!(spec.name, "flushall" | "flushdb") => "every shard, between transactions".to_owned(),
        Handling::Everywhere => "every shard, one reply; not atomic".to_owned(),
        Handling::Keyspace(Survey::Size | Survey::Names | Survey::Random | Survey::Scan) => {
            "every shard, without weft's own keys; not atomic".to_owned()
        }
        Handling::Learnt(_) => "learnt from the shards".to_owned(),
        Handling::Disabled(_) => "an error, as from a server that has it switched off".to_owned(),
        Handling::Refused(reason) => format!("refused: {reason}"),
        Handling::Later(what) => format!("not supported: {what}"),
    }
}

/// Whether a command may have more than one key.
fn takes_several_keys(spec: &CommandSpec) -> bool {
    let one = |key: &command::KeySpec| matches!(key.find, command::FindKeys::Range { last_key: 0, .. });
    spec.keys.len() > 1 || spec.name == "move" || spec.keys.iter().any(|key| !one(key))
}

/// The sort order: the most common commands first, unsupported ones last.
fn order(how: &str) -> usize {
    const BEGINNINGS: [&str; 12] = [
        "where its key",
        "across",
        "waits",
        "transactions",
        "a script",
        "a function",
        "publish",
        "every shard",
        "any shard",
        "weft itself",
        "an error",
        "refused",
    ];
    BEGINNINGS.iter().position(|beginning| how.starts_with(beginning)).unwrap_or(BEGINNINGS.len())
}

fn read(name: &str) -> String {
    fs::read_to_string(path(name)).unwrap()
}

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(name)
}
