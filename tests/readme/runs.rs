//! The tables of the long runs: the soak, and a reshard at full load.

use serde_json::Value;

use super::{must_show, read};

#[test]
fn its_proof_is_the_last_long_run() {
    must_show("soak", &proof());
}

#[test]
fn its_waits_are_those_of_the_last_long_run() {
    let results: Value = serde_json::from_str(&read("benches/results/soak.json")).unwrap();
    let mut table = "| event | times | through weft | redis-py's cluster client |\n|---|---|---|---|\n".to_owned();
    for (event, figures) in results["runs"].as_array().unwrap().iter().flat_map(|run| run["moves"].as_object().unwrap()) {
        let [weft, direct] = [0, 1].map(|client| figures[1][client].as_f64().map_or("—".to_owned(), |seconds| format!("{seconds:.2} s")));
        table += &format!("| {event} | {} | {weft} | {direct} |\n", figures[0]);
    }
    must_show("waits", &table);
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

/// The last results of `make soak`, in Markdown.
fn proof() -> String {
    let results: Value = serde_json::from_str(&read("benches/results/soak.json")).unwrap();
    let runs = results["runs"].as_array().unwrap();
    let row = |name: &str, cell: &dyn Fn(&Value) -> String| {
        let cells: Vec<String> = runs.iter().map(cell).collect();
        format!("| {name} | {} |\n", cells.join(" | "))
    };
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let length = |value: &Value| value.as_array().unwrap().len().to_string();
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    let seconds = |value: &Value| format!("{:.1} s", value.as_f64().unwrap() / 1000.0);
    let faults = |run: &Value| run["faults"].as_object().unwrap().clone();
    let mut kinds: Vec<String> = runs.iter().flat_map(|run| faults(run).into_iter().map(|(name, _)| name)).collect();
    kinds.sort_unstable();
    kinds.dedup();

    let date = results["date"].as_str().unwrap().split('T').next().unwrap().to_owned();
    let mut table = format!("Taken {date} on {} cores, with {} clients:\n\n", results["cores"], results["clients"]);
    table += &row("", &|run| text(&run["mode"]));
    table += &format!("|---|{}\n", "---|".repeat(runs.len()));
    table += &row("time under load and faults", &|run| format!("{:.1} min", run["seconds"].as_f64().unwrap() / 60.0));
    table += &row("operations", &|run| run["outcomes"].as_object().unwrap().values().map(count).sum::<u64>().to_string());
    table += &row("of which their clients were told that they happened", &|run| {
        (count(&run["outcomes"]["ok"]) + count(&run["outcomes"]["committed"])).to_string()
    });
    table += &row("transactions that committed on several shards", &|run| text(&run["transactions_across_shards"]));
    table += &row("faults", &|run| faults(run).values().map(count).sum::<u64>().to_string());
    for kind in &kinds {
        table += &row(&format!("· {kind}"), &|run| run["faults"].get(kind).map_or("—".to_owned(), Value::to_string));
    }
    table += &row("**anomalies**", &|run| format!("**{}**", length(&run["anomalies"])));
    table += &row("replies that no server may give", &|run| length(&run["surprises"]));
    table += &row("locks and records left at the end", &|run| length(&run["unresolved"]));
    table += &row("from a coordinator's death to its last lock's end, at most", &|run| seconds(&run["slowest_recovery_ms"]));
    table += &row("longest that a client waited", &|run| seconds(&run["longest_stall_ms"]));
    table
}
