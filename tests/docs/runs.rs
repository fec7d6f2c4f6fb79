//! The tables of the long runs: the soak, a reshard at full load, and the gains of the optimizations.

use serde_json::Value;
use weft::ways::Optimization;

use super::{must_show, read};

#[test]
fn its_proof_is_the_last_long_run() {
    must_show("soak", &proof());
}

#[test]
fn its_reshard_is_that_on_record() {
    let results: Value = serde_json::from_str(&read("benches/results/reshard.json")).unwrap();
    let (machine, seconds) = (&results["machine"], results["phases"][1]["seconds"].as_f64().unwrap());
    let mut table = format!("Taken {:.10} on {} cores: ", machine["date"].as_str().unwrap(), machine["cores"]);
    table += &format!("{} of {} keys moved in {seconds:.0} s.\n\n", results["moved"], results["keys"]);
    table += "| | SETs in a second | p99 in ms | longest wait in ms |\n|---|---|---|---|\n";
    for phase in results["phases"].as_array().unwrap() {
        let [rate, p99, longest] = ["rate", "p99_ms", "longest_ms"].map(|figure| phase[figure].as_f64().unwrap());
        table += &format!("| {} | {rate:.0} | {p99:.1} | {longest:.0} |\n", phase["name"].as_str().unwrap());
    }
    must_show("reshard", &table);
}

#[test]
fn its_gains_are_those_on_record() {
    let results: Value = serde_json::from_str(&read("benches/results/ways.json")).unwrap();
    let (machine, rows) = (&results["machine"], results["rows"].as_array().unwrap());
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let mut table = format!("Taken {:.10} on {} cores ({}), ", text(&machine["date"]), machine["cores"], text(&machine["cpu"]));
    table += "by `make bench-ways`, which builds with the profile `cost`.\n\n";
    table += "| optimization | work | shards | one or two wefts | 16 wefts |\n|---|---|---|---|---|\n";
    for few in rows.iter().filter(|row| row["wefts"] != 16) {
        let is_same = |row: &Value| ["optimization", "work", "is_cluster"].iter().all(|key| row[key] == few[key]);
        let gains = [few, rows.iter().find(|row| row["wefts"] == 16 && is_same(row)).unwrap()].map(gain);
        if gains != [NOT_TAKEN; 2] {
            let shards = if few["is_cluster"] == true { "cluster" } else { "static" };
            table += &format!("| `{}` | {} | {shards} | {} |\n", text(&few["optimization"]), text(&few["work"]), gains.join(" | "));
        }
    }
    must_show("ways", &table);

    let page = read("docs/optimizations.md");
    for name in Optimization::ALL.iter().map(|optimization| optimization.name()) {
        let taken = rows.iter().filter(|row| row["optimization"] == name && row["taken"][0] != 0);
        let best = taken.filter_map(|row| row["gain"]["median"].as_f64()).fold(0.0, f64::max);
        assert!(page.contains(&format!("| {best:.2} | `{name}` |")), "docs/optimizations.md needs a row for {name}, which gains {best:.2}");
    }
}

/// The gain of a `row` of `make bench-ways`, with its lowest and highest value.
fn gain(row: &Value) -> String {
    let [median, min, max] = ["median", "min", "max"].map(|figure| row["gain"][figure].as_f64().unwrap_or_default());
    match row["failure"].as_str() {
        Some(failure) => failure.to_owned(),
        None if row["taken"][0] == 0 => NOT_TAKEN.to_owned(),
        None if row["rounds"] == 1 => format!("{median:.2}"),
        None => format!("{median:.2} ({min:.2} to {max:.2})"),
    }
}

const NOT_TAKEN: &str = "not taken";

/// The last results of `make soak`, in Markdown.
fn proof() -> String {
    let results: Value = serde_json::from_str(&read("benches/results/soak.json")).unwrap();
    let (tally, minutes) = (&results["tally"], results["seconds"].as_u64().unwrap() / 60);
    let [worlds, abandoned, operations, unknown, programs, given_up] =
        ["Worlds", "Abandoned", "Operations", "Unknown", "Programs", "GivenUp"].map(|name| tally["counts"][name].as_u64().unwrap_or(0));
    let (date, cores, seed) = (results["date"].as_str().unwrap(), &results["cores"], &results["first_seed"]);
    let mut text = format!("Taken {date} on {cores} cores by `make soak MINUTES={minutes} SEED={seed}`, without a finding.\n\n");
    text += &format!("- It ran {worlds} worlds, and abandoned {abandoned} of them because their servers failed.\n");
    text += &format!("- Clients sent {operations} commands and transactions, {unknown} of them with an unknown outcome.\n");
    text += &format!("- The search was given up for {given_up} of {programs} programs.\n\n");
    text += "| event | times | longest request in its rounds |\n|---|---|---|\n";
    for event in tally["events"].as_array().unwrap() {
        let seconds = event["longest_ms"].as_f64().unwrap() / 1000.0;
        text += &format!("| {} | {} | {seconds:.1} s |\n", event["name"].as_str().unwrap(), event["times"]);
    }
    text
}
