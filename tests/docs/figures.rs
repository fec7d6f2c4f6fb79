//! The tables of figures, which are written from `benches/results`.

use serde_json::Value;

use super::{must_show, read};

#[test]
fn its_headline_is_of_one_run() {
    let record = Record::read("one-connection");
    let seconds = record.0["settings"]["seconds"].as_f64().unwrap();
    assert!(seconds >= 2.0, "rounds of {seconds} s are too short for the headline");
    let titles =
        ["GET", "SET", "script of one key", "MGET on three shards", "transfer in MULTI", "GET, pipelines of 16", "SET, pipelines of 16"];
    let rows = titles.map(|title| line(title, ["direct", "twemproxy", "all", "none"].map(|column| record.thousands(title, false, column))));
    let intro = "Thousands of requests per second from 48 clients:";
    let rates = table(intro, &line("", ["One Redis", "twemproxy", "weft", "weft with `pipeline_order: none`"]), rows);
    must_show("headline", &format!("{rates}\n{}, by `make bench ARGS=one-connection`.\n", record.measured()));
}

#[test]
fn its_plot_of_capacity_names_its_run() {
    let plot = "![The capacity of 2 to 8 shards with 0 to 5 % transfers](benches/results/capacity.svg)";
    must_show("capacity plot", &format!("{plot}\n\n{}, by `make bench NAME=capacity`.\n", Record::read("capacity").measured()));
}

#[test]
fn its_comparison_is_that_on_record() {
    let record = Record::read("latest");
    let (cells, settings) = (record.0["cells"].as_array().unwrap(), &record.0["settings"]);
    let targets = ["direct", "twemproxy", "envoy", "weft-strict", "weft-relaxed"];
    let cell = |work: &str, target: &str| {
        let figures = &cells.iter().find(|cell| cell["workload"] == work && cell["target"] == target)?["figures"];
        let shown = [("operations_per_s", 1e3), ("p99_us", 1e3), ("proxy_cpu_us_per_operation", 1.0)];
        let shown = shown.iter().map(|(name, unit)| figures[*name]["median"].as_f64().map(|figure| number(Some(figure / unit))));
        Some(shown.collect::<Option<Vec<_>>>()?.join(" · "))
    };
    let works = [
        ("get-p1", "GET"),
        ("set-p1", "SET"),
        ("get-p16", "GET, pipelines of 16"),
        ("set-p16", "SET, pipelines of 16"),
        ("multi-1", "MULTI of two SETs, one shard"),
        ("multi-2", "MULTI of two SETs, two shards"),
    ];
    let rows = works.map(|(work, title)| line(title, targets.map(|target| cell(work, target).unwrap_or_else(|| number(None)))));
    let [rounds, seconds, clients, bytes] = ["rounds", "seconds", "clients", "value_bytes"].map(|name| &settings[name]);
    let intro = format!(
        "{}, by `make bench ARGS='--rounds {rounds} --seconds {seconds}'`.\n\nThousands of operations per second · p99 in ms · the proxy's \
         CPU time per operation in µs, for {clients} clients and {bytes}-byte values:",
        record.measured()
    );
    must_show("bench", &table(&intro, &line("", targets), rows));
}

#[test]
fn its_sidecars_are_those_on_record() {
    let record = Record::read("sidecars");
    let of_works = |intro: &str, cell: &dyn Fn(&str, Place) -> String| {
        let rows = record.works().map(|(work, title)| line(title, PLACES.map(|(_, place)| cell(work, place))));
        table(intro, &line("", PLACES.map(|(title, _)| title)), rows)
    };
    let rates = of_works("Thousands of operations per second, and in brackets weft's rate ÷ that of as many peers:", &|work, place| {
        let ratio = record.figure(work, place, "/versus_peer/median").map(|ratio| format!(" ({ratio:.2})"));
        number(record.figure(work, place, RATE).map(|rate| rate / 1e3)) + &ratio.unwrap_or_default()
    });
    let costs = of_works("For each operation, the wefts' CPU time in µs · the shards' · the commands at the shards:", &|work, place| {
        ["/proxy_cpu_us", SHARD_CPU, "/commands"].map(|figure| number(record.figure(work, place, figure))).join(" · ")
    });
    must_show("sidecars", &format!("{}\n\n{rates}\n{costs}", record.origin("bench ARGS='sidecars ")));
}

#[test]
fn its_rates_of_one_connection_are_those_on_record() {
    let record = Record::read("one-connection");
    let columns = ["direct", "twemproxy", "envoy", "all", "none"];
    let titles =
        record.rows().filter(|row| row["column"] == "direct" && row["is_pipelined"] == true).map(|row| row["title"].as_str().unwrap());
    let rows = titles.map(|title| line(title, columns.map(|column| record.thousands(title, true, column))));
    let head = line("thousands per second", ["one server", "twemproxy", "Envoy", "`all`, the default", "`none`"]);
    must_show("one connection", &table(&record.origin("bench ARGS='one-connection "), &head, rows));
}

#[test]
fn its_prices_of_order_are_those_on_record() {
    let record = Record::read("order");
    let rows = record.rows().map(|row| {
        let base = row["base"].as_str().map_or_else(|| number(None), str::to_owned);
        let [ratio, p50, p99] =
            ["/ratio/median", "/p50_trips", "/p99_trips"].map(|figure| number(row.pointer(figure).and_then(Value::as_f64)));
        line(row["title"].as_str().unwrap(), [base, ratio, p50, p99])
    });
    let head = line("", ["Base", "Rate ÷ the base's", "p50 in round trips", "p99"]);
    must_show("order", &table(&record.origin("bench ARGS='order "), &head, rows));
}

#[test]
fn its_idle_wefts_are_those_on_record() {
    let record = Record::read("idle");
    let figures = [
        ("start: seconds until all wefts serve", "/start/seconds"),
        ("start: longest PING at a shard, in ms", "/start/ping_ms"),
        ("idle: % of a shard's core, for all wefts", "/shard_cpu_percent"),
        ("idle: connections of a weft at a shard", "/connections_per_weft"),
        ("idle: its commands there per second", "/commands_per_weft_and_s"),
        ("idle: its RSS in MB", "/rss_mb"),
        ("idle: its PSS in MB", "/pss_mb"),
        ("outage: % of another shard's core", "/outage/shard_cpu_percent"),
        ("outage: longest PING at another shard, in ms", "/outage/ping_ms"),
        ("seconds from the shard's return until all wefts serve", "/outage/return_seconds"),
    ];
    let rows = figures.map(|(title, figure)| line(title, record.rows().map(|row| number(row.pointer(figure).unwrap().as_f64()))));
    let head = line("", record.rows().map(|row| row["setup"].as_str().unwrap()));
    must_show("idle", &table(&record.origin("bench NAME=idle ARGS='"), &head, rows));
}

#[test]
fn its_capacities_are_those_on_record() {
    let record = Record::read("capacity");
    let shard_counts = [2, 4, 8];
    let mut lines = Vec::new();
    for (deployment, wefts) in [("shared tier", 1), ("sidecars", 16)] {
        for percent in [0, 1, 5] {
            let capacities = shard_counts.map(|shards| {
                let row = record.rows().find(|row| row["wefts"] == wefts && row["transfer_percent"] == percent && row["shards"] == shards);
                number(row.unwrap()["capacity"]["median"].as_f64())
            });
            lines.push(line(&format!("{deployment}, {percent} % transfers"), capacities));
        }
    }
    let head = line("Capacity, if one Redis has 1", shard_counts.map(|count| format!("{count} shards")));
    must_show("capacities", &table(&record.origin("bench NAME=capacity ARGS='"), &head, lines));
}

#[test]
fn its_gains_are_those_on_record() {
    let record = Record::read("ways");
    let mut lines = Vec::new();
    for name in weft_settings::ways::Optimization::ALL.iter().map(|optimization| optimization.name()) {
        let rows = Vec::from_iter(record.rows().filter(|row| row["optimization"] == name));
        assert!(!rows.is_empty(), "{name} is not measured: make bench NAME=ways ARGS='--only {name}'");
        for row in rows {
            let shards = if row["is_cluster"] == true { ", in a cluster" } else { "" };
            let work = format!("{}{shards}", row["work"].as_str().unwrap());
            let [median, min, max] = ["median", "min", "max"].map(|key| row["gain"][key].as_f64().unwrap());
            let gain = format!("**{median:.2}** ({min:.2} to {max:.2})");
            let unit = row["unit"].as_str().unwrap().to_owned();
            lines.push(line(name, [work, row["wefts"].to_string(), row["clients"].to_string(), gain, unit]));
        }
    }
    let first = record.rows().next().unwrap();
    let intro = format!(
        "{}, by `make bench NAME=ways`.\nEach gain is the median of {} rounds of {} s on three shards, with the lowest and the highest.",
        record.measured(),
        first["rounds"],
        first["seconds"]
    );
    must_show("gains", &table(&intro, &line("Switch", ["Work", "wefts", "Clients", "Gain", "Of"]), lines));
}

#[test]
fn its_costs_are_those_on_record() {
    must_show("cost", &costs());
}

/// The last counts of `make cost ARGS=--record`, in Markdown.
fn costs() -> String {
    let record: Value = serde_json::from_str(&read("benches/results/cost.json")).unwrap();
    let tools = &record["tools"];
    let mut table = format!("Counted with {} and {}:\n\n", tools["rustc"].as_str().unwrap(), tools["valgrind"].as_str().unwrap());
    table += "| | instructions |\n|---|---|\n";
    for subject in record["subjects"].as_array().unwrap() {
        let title = subject["title"].as_str().unwrap();
        table += &format!("| {title} | {} |\n", subject["instructions"]);
    }
    table + "\n" + &costs_at_shards(&record)
}

fn costs_at_shards(record: &Value) -> String {
    let costs = record["shards"].as_array().unwrap();
    let cell = |operation: &str, setup: &str| match costs.iter().find(|cost| cost["name"] == format!("{operation}, {setup}")) {
        Some(cost) => number(cost["instructions"].as_f64().map(|count| count / 1e3)),
        None => number(None),
    };
    let mut operations = Vec::from_iter(costs.iter().filter_map(|cost| cost["name"].as_str()?.strip_suffix(", static")));
    operations.sort_by_key(|operation| operation.to_lowercase());
    let rows =
        operations.into_iter().map(|operation| line(operation, ["one Redis", "static", "cluster"].map(|setup| cell(operation, setup))));
    let intro = format!("Thousands of instructions in Redis {}, on all servers together:", record["tools"]["redis"].as_str().unwrap());
    table(&intro, &line("", ["one Redis, no weft", "two static shards", "a cluster of two"]), rows)
}

/// The kind of shards, and the number of wefts before them.
type Place = (&'static str, u64);

struct Record(Value);

impl Record {
    fn read(name: &str) -> Self {
        Self(serde_json::from_str(&read(&format!("benches/results/{name}.json"))).unwrap())
    }

    /// When and how it was taken. `command` ends where the options begin.
    fn origin(&self, command: &str) -> String {
        let settings = self.0["settings"].as_object().unwrap();
        let options: Vec<String> = settings.iter().map(|(name, value)| format!("--{} {value}", name.replace('_', "-"))).collect();
        format!("{}, by `make {command}{}'`.", self.measured(), options.join(" "))
    }

    fn measured(&self) -> String {
        let [date, cpu] = ["date", "cpu"].map(|key| self.0["machine"][key].as_str().unwrap());
        format!("Measured {date:.10} with {} on {} cores ({cpu})", self.build(), self.0["machine"]["cores"])
    }

    /// What the measured program has printed for `--version`.
    fn build(&self) -> String {
        format!("`{}`", self.0["machine"]["versions"]["weft-strict"].as_str().unwrap())
    }

    /// A rate of one pipelined connection, or of many clients.
    fn thousands(&self, title: &str, is_pipelined: bool, column: &str) -> String {
        thousands(self.rows().find(|row| row["title"] == title && row["is_pipelined"] == is_pipelined && row["column"] == column))
    }

    fn rows(&self) -> impl Iterator<Item = &Value> {
        self.0["rows"].as_array().unwrap().iter()
    }

    /// The name and the title of each work.
    fn works(&self) -> impl Iterator<Item = (&str, &str)> {
        let is_first = |row: &&Value| row["shards"] == "static" && row["proxies"] == 1;
        self.rows()
            .filter(is_first)
            .filter(|row| row["target"] == "weft-strict")
            .map(|row| (row["work"].as_str().unwrap(), row["title"].as_str().unwrap()))
    }

    /// Null if there is none: a plain server has no conditions.
    fn cell(&self, work: &str, (shards, wefts): Place) -> &Value {
        let mut ours = self.rows().filter(|row| row["target"] == "direct" || row["target"] == "weft-strict");
        ours.find(|row| row["work"] == work && row["shards"] == shards && row["proxies"] == wefts).unwrap_or(&Value::Null)
    }

    fn figure(&self, work: &str, place: Place, pointer: &str) -> Option<f64> {
        self.cell(work, place).pointer(pointer)?.as_f64()
    }
}

fn table(intro: &str, head: &str, rows: impl IntoIterator<Item = String>) -> String {
    format!("{intro}\n\n{head}|{}\n{}", "---|".repeat(head.matches('|').count() - 1), String::from_iter(rows))
}

fn line(title: &str, cells: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    cells.into_iter().fold(format!("| {title} |"), |line, cell| format!("{line} {cell} |")) + "\n"
}

/// The rate of a `row`, or a dash.
fn thousands(row: Option<&Value>) -> String {
    number(row.and_then(|row| row.pointer(RATE)?.as_f64()).map(|rate| rate / 1e3))
}

/// At least two digits, or a dash.
fn number(figure: Option<f64>) -> String {
    let decimals = |figure: f64| [0.995, 9.95].iter().filter(|bound| figure > 0.0 && figure < **bound).count();
    figure.map_or("—".to_owned(), |figure| format!("{figure:.*}", decimals(figure)))
}

const PLACES: [(&str, Place); 5] = [
    ("one server, no weft", ("server", 0)),
    ("static shards, 1 weft", ("static", 1)),
    ("static shards, 16 wefts", ("static", 16)),
    ("a cluster, 1 weft", ("cluster", 1)),
    ("a cluster, 16 wefts", ("cluster", 16)),
];

const RATE: &str = "/rate/median";
const SHARD_CPU: &str = "/shard_cpu_us";
