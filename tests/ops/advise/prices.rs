//! The prices of `weft advise`: that they follow the record of `make cost`, and what they make of pipelines.

use std::path::Path;

use serde_json::{Value, json};

use super::{for_users, of_text};

/// The report on `commands` of one client, whose lines are so many `micros` apart. A script's own command begins with `lua`.
fn paced(commands: &str, micros: usize) -> Value {
    let mut text = String::new();
    for (number, command) in for_users(commands).split_terminator(';').map(str::trim).enumerate() {
        let (client, command) = command.strip_prefix("lua ").map_or(("127.0.0.1:5000", command), |rest| ("lua", rest));
        let time = (number * micros) as f64 / 1e6;
        text += &format!("{time:.6} [0 {client}] \"{}\"\n", command.replace(' ', "\" \""));
    }
    of_text(&text)
}

fn cpu(report: &Value) -> f64 {
    report["verdict"]["uncured"]["cpu"]["sidecars"].as_f64().unwrap()
}

#[test]
fn order_has_a_price_only_for_requests_in_flight_together() {
    for atomic in ["EVALSHA abc 1 rate:$; lua INCR rate:$; lua EXPIRE rate:$ 1", "MULTI; INCR rate:$; EXPIRE rate:$ 1; EXEC"] {
        let commands = String::from_iter((0..9).map(|page| format!("GET page:${page};"))) + atomic;
        let together = paced(&commands, 12);
        let apart = paced(&commands, 100);
        assert!(cpu(&together) > 1.5 * cpu(&apart), "{together} {apart}");
        assert_eq!(together["config"], json!(["pipeline_order: none"]));
        assert!(!apart.to_string().contains("pipeline_order"), "{apart}");
    }
}

#[test]
fn a_pipeline_of_reads_or_of_one_tag_takes_no_locks() {
    let spread = "GET page:$; GET user:$; GET item:$; EVALSHA abc 1 rate:$; lua INCR rate:$";
    let with_locks = cpu(&paced(spread, 3));
    let of_one_tag = paced(&spread.replace(':', ":{shop}:"), 3);
    assert!(!of_one_tag["config"].to_string().contains("pipeline_order"), "{of_one_tag}");
    for report in [paced("GET page:$; GET user:$", 3), of_one_tag] {
        assert!(cpu(&report) < with_locks, "{report}");
    }
}

#[test]
fn even_a_short_script_pays_for_the_sandbox() {
    let declared = paced("EVALSHA abc 2 {$}:a {$}:b; lua GET {$}:b", 100);
    let undeclared = paced("EVALSHA abc 1 {$}:a; lua GET {$}:b", 100);
    assert!(cpu(&undeclared) > 1.5 * cpu(&declared), "{declared} {undeclared}");
}

#[test]
fn the_counts_are_those_that_make_cost_has_recorded() {
    const TOLERANCE: f64 = 0.15;
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let record: Value = serde_json::from_slice(&std::fs::read(root.join("benches/results/cost.json")).unwrap()).unwrap();
    let recorded = |name: String| {
        let is_named = |row: &&Value| row["name"].as_str().unwrap().replace(',', "").replace(' ', "_").eq_ignore_ascii_case(&name);
        let row = record["shards"].as_array().unwrap().iter().find(is_named).expect(&name);
        row["instructions"].as_u64().unwrap()
    };
    let path = root.join("crates/advise/src/cost/counts.rs");
    let table = std::fs::read_to_string(&path).unwrap();
    let (header, rows) = table.split_once("\n\n").unwrap();
    let mut new_table = format!("{header}\n\n");
    let mut outdated = Vec::new();
    for row in rows.lines() {
        let (declaration, counts) = row.trim_end_matches(';').split_once(" = ").unwrap();
        let (name, _) = declaration.trim_start_matches("pub(super) const ").split_once(':').unwrap();
        let mut counts: Vec<u64> = serde_json::from_str(counts).unwrap();
        for (count, servers) in counts.iter_mut().zip(["static", "cluster", "one_Redis"]) {
            let new = recorded(format!("{name}_{servers}"));
            if count.abs_diff(new) as f64 > TOLERANCE * new as f64 {
                outdated.push(format!("{name}, {servers}: {count}, but the record has {new}"));
            }
            *count = new;
        }
        new_table += &format!("{declaration} = {counts:?};\n");
    }
    if std::env::var_os("WEFT_WRITE_PRICES").is_some() {
        std::fs::write(path, new_table).unwrap();
    } else {
        assert!(outdated.is_empty(), "the prices are out of date: WEFT_WRITE_PRICES=1 make test ARGS=advise::prices\n{outdated:#?}");
    }
}
