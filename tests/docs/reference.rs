//! The reference pages that the program itself writes: every flag, problem and metric.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Arg, Command, CommandFactory as _};
use weft::cli::Cli;
use weft_doctor::problems::{self, Problem};

use super::{must_show, read};
use crate::support::{Administered, Authority, Flavor, Mode, Shards, Weft, reserved_port};

#[test]
fn it_has_every_flag() {
    let mut weft = Cli::command().disable_help_subcommand(true);
    weft.build();
    let mut sections = section("weft", &weft);
    for command in weft.get_subcommands().filter(|command| command.get_name() != "outbox") {
        sections += &section(&format!("weft {}", command.get_name()), command);
    }
    must_show("flags", &sections);
    must_show("flags of the outbox", &subcommands(weft.find_subcommand("outbox").unwrap()));
}

fn section(title: &str, command: &Command) -> String {
    // The options that all commands share are listed once.
    let is_own = |flag: &&Arg| title == "weft" || flag.get_help_heading() != Some("Configuration");
    let rows = String::from_iter(visible_flags(command).filter(is_own).map(flag));
    format!("## {title}\n\n{}.\n\n| Option | Meaning |\n|---|---|\n{rows}\n", command.get_about().unwrap())
}

/// A table of the subcommands of `parent`, and one that lists each of their options once.
fn subcommands(parent: &Command) -> String {
    let mut commands = "| Command | Effect |\n|---|---|\n".to_owned();
    let mut options = "| Commands | Option | Meaning |\n|---|---|---|\n".to_owned();
    let mut listed = BTreeSet::new();
    for command in parent.get_subcommands() {
        commands += &format!("| `weft {} {}` | {} |\n", parent.get_name(), command.get_name(), command.get_about().unwrap());
        for row in visible_flags(command).map(flag) {
            if listed.insert(row.clone()) {
                let users = parent.get_subcommands().filter(|other| visible_flags(other).any(|it| flag(it) == row));
                let names = Vec::from_iter(users.map(Command::get_name));
                options += &format!("| {} {row}", names.join(", "));
            }
        }
    }
    format!("{commands}\n{options}")
}

fn visible_flags(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|flag| flag.get_id() != "help" && !flag.is_hide_set())
}

fn flag(flag: &Arg) -> String {
    let (mut words, mut help) = (Vec::from_iter(flag.get_long().map(|name| format!("--{name}"))), flag.get_help().unwrap().to_string());
    if flag.get_action().takes_values() {
        words.extend(flag.get_value_names().unwrap().iter().map(ToString::to_string));
        let values = Vec::from_iter(flag.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())));
        if !values.is_empty() {
            help += &format!(": {}", values.join(", "));
        }
        help.extend(flag.get_default_values().iter().map(|value| format!(" [default: {}]", value.to_string_lossy())));
    }
    format!("| `{}` | {} |\n", words.join(" ").replace('|', "\\|"), help.replace('|', "\\|"))
}

#[test]
fn it_has_every_problem() {
    let mut tables = BTreeMap::new();
    for Problem { name, check, severity, kind, summary, remedy, .. } in problems::ALL {
        let title = format!("Severity `{}`, kind `{}`", severity.label(), kind.label());
        let head = format!("## {title}\n\n| Name | Check | Problem | Remedy |\n|---|---|---|---|\n");
        let table = tables.entry(title).or_insert(head);
        *table += &format!("| `{name}` | `{check}` | {summary} | {remedy} |\n");
    }
    must_show("problems", &Vec::from_iter(tables.into_values()).join("\n"));
}

#[test]
fn it_has_every_metric() {
    let rows = BTreeSet::from_iter(all_metrics().split("# HELP ").skip(1).map(metric));
    for name in read("crates/proxy/src/server/admin/exposition.rs").split('"').filter(|literal| literal.starts_with("weft_")) {
        assert!(rows.iter().any(|row| row.starts_with(&format!("| `{name}` |"))), "all_metrics() must do what makes {name} appear");
    }
    let rows = String::from_iter(rows);
    must_show("metrics", &format!("| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n{rows}"));
}

/// `/metrics` of a weft that has a certificate, and has timed a transaction, run a script and waited for a lock.
fn all_metrics() -> String {
    let (shards, authority, (port, _reservation)) = (Shards::start(Mode::Static, Flavor::main(), 2), Authority::new(), reserved_port());
    authority.issue("weft");
    let setup = Weft::setup(&shards)
        .also_listening_on(&format!("tls:127.0.0.1:{port}"))
        .set("tls_auth_clients", "no")
        .set("tls_cert_file", authority.file("weft.crt").display())
        .set("tls_key_file", authority.file("weft.key").display())
        .set("transactions.lock_wait_timeout_ms", 2000);
    let administered = Administered::with(setup);
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = administered.weft.client();
    (0..64).for_each(|_| client.must_int(&format!("DEL {one} {other}"), 0));
    // Commands that run alone are timed by chance, but plain ones by their number.
    (0..64).for_each(|_| client.must_int(&format!("DEL {one}"), 0));
    client.must_int(&format!("EVAL return(1) 2 {one} {other}"), 1);
    let locked = shards.key_on(0, "locked");
    shards.lock(&locked, "1-1-1-1", 9_999_999_999_999);
    client.must_err(&format!("GET {locked}"), "LOCKWAIT");
    administered.answer("GET /metrics").1
}

/// The row of one metric, from its help, its type and its samples.
fn metric(text: &str) -> String {
    let mut lines = text.lines();
    let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
    let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
    let pairs = lines.filter_map(|sample| sample.split(['{', '}']).nth(1)).flat_map(|labels| labels.split(','));
    let pairs = Vec::from_iter(pairs.filter_map(|pair| pair.split_once('=')).filter(|(label, _)| *label != "le"));
    let labels = BTreeSet::from_iter(pairs.iter().map(|(label, _)| {
        let values = BTreeSet::from_iter(pairs.iter().filter(|pair| pair.0 == *label).map(|pair| pair.1.trim_matches('"')));
        if ENUMERATED.contains(label) { format!("`{label}` ({})", Vec::from_iter(values).join(", ")) } else { format!("`{label}`") }
    }));
    format!("| `{name}` | {kind} | {} | {help} |\n", Vec::from_iter(labels).join(", "))
}

/// The labels with a few values, all of which weft always reports.
const ENUMERATED: [&str; 7] = ["direction", "event", "kind", "outcome", "reason", "severity", "state"];
