//! The tables about many wefts: their rates, their cost while idle, and the sizes that follow from both.

use serde_json::Value;

use super::{must_show, read};

#[test]
fn its_headline_has_both_kinds_of_shards_and_the_transfer() {
    let record = Record::read("sidecars");
    let row = |(title, place): (&str, Place)| {
        line(title, ["get", "set", "mget", "transfer"].map(|work| number(record.figure(work, place, RATE).map(|rate| rate / 1e3))))
    };
    let cores = &record.0["machine"]["cores"];
    let intro = format!("Thousands of operations in a second, with 48 clients and all processes on {cores} cores, by `make bench`:");
    must_show("headline", &table(&intro, &line("", ["GET", "SET", "MGET of ten keys", "the transfer above"]), PLACES.map(row)));
}

#[test]
fn its_sidecars_are_those_on_record() {
    let record = Record::read("sidecars");
    let of_works = |intro: &str, cell: &dyn Fn(&str, Place) -> String| {
        let rows = record.works(false).map(|(work, title)| line(title, PLACES.map(|(_, place)| cell(work, place))));
        table(intro, &line("", PLACES.map(|(title, _)| title)), rows)
    };
    let rates = of_works("Thousands of operations in a second, and in brackets weft's rate ÷ that of as many peers:", &|work, place| {
        let ratio = record.figure(work, place, "/versus_peer/median").map(|ratio| format!(" ({ratio:.2})"));
        number(record.figure(work, place, RATE).map(|rate| rate / 1e3)) + &ratio.unwrap_or_default()
    });
    let costs = of_works("For each operation, the wefts' CPU time in µs · the shards' · the commands at the shards:", &|work, place| {
        ["/proxy_cpu_us", SHARD_CPU, "/commands"].map(|figure| number(record.figure(work, place, figure))).join(" · ")
    });
    let places = [PLACES[0], PLACES[1], PLACES[3]];
    let latency = |work, place| number(record.cell(work, place, true)["p50_us"].as_f64().map(|time| time / 1e3));
    let rows = record.works(true).map(|(work, title)| line(title, places.map(|(_, place)| latency(work, place))));
    let intro = "The median latency of one client in ms, with a relay that adds at least 1 ms to each round trip to a server:";
    let latencies = table(intro, &line("", places.map(|(title, _)| title)), rows);
    must_show("sidecars", &format!("{}\n\n{rates}\n{costs}\n{latencies}", record.origin("bench ARGS='sidecars ")));
}

#[test]
fn its_rates_of_one_connection_are_those_on_record() {
    let record = Record::read("one-connection");
    let rate =
        |title: &str, column: &str| record.rows().find(|row| row["title"] == title && row["column"] == column)?.pointer(RATE)?.as_f64();
    let columns = ["direct", "twemproxy", "envoy", "earlier", "transactions", "all", "none"];
    let titles = record.rows().filter(|row| row["column"] == "direct").map(|row| row["title"].as_str().unwrap());
    let rows = titles.map(|title| line(title, columns.map(|column| number(rate(title, column).map(|rate| rate / 1e3)))));
    let head = line("thousands in a second", ["one server", "twemproxy", "Envoy", "weft 0.2.0", "`transactions`", "`all`", "`none`"]);
    must_show("one connection", &table(&record.origin("bench ARGS='one-connection "), &head, rows));
}

#[test]
fn its_idle_wefts_are_those_on_record() {
    let record = Record::read("idle");
    let figures = [
        ("start: seconds until all wefts serve", "/start/seconds"),
        ("start: longest PING at a shard, in ms", "/start/ping_ms"),
        ("idle: % of a shard's core, for all wefts", "/shard_cpu_percent"),
        ("idle: connections of a weft at a shard", "/connections_per_weft"),
        ("idle: its commands there in a second", "/commands_per_weft_and_s"),
        ("idle: its RSS in MB", "/rss_mb"),
        ("idle: its PSS in MB", "/pss_mb"),
        ("outage: % of another shard's core", "/outage/shard_cpu_percent"),
        ("outage: longest PING at another shard, in ms", "/outage/ping_ms"),
        ("seconds from the shard's return until all wefts serve", "/outage/return_seconds"),
    ];
    let rows = figures.map(|(title, figure)| line(title, record.rows().map(|row| number(row.pointer(figure).unwrap().as_f64()))));
    let head = line("", record.rows().map(|row| row["setup"].as_str().unwrap()));
    must_show("idle", &table(&record.origin("bench-idle ARGS='"), &head, rows));
}

#[test]
fn its_numbers_of_shards_follow_from_their_cpu_time() {
    let record = Record::read("sidecars");
    let cpu = |work, place| record.figure(work, place, SHARD_CPU);
    let row = |title: &str, cost: &dyn Fn(Place) -> Option<f64>| {
        line(title, PLACES[1..].iter().map(|(_, place)| number(cost(*place).zip(cost(PLACES[0].1)).map(|(ours, alone)| ours / alone))))
    };
    let [none, some, all] = [(0.0, "mix-0"), (5.0, "mix-5"), (100.0, "transfer")];
    let measured = |(percent, work): (f64, _)| row(&format!("{percent} %, measured"), &|place| cpu(work, place));
    let between = |percent: f64, (low, below): (f64, _), (high, above): (f64, _)| {
        let cost = |place| Some(((high - percent) * cpu(below, place)? + (percent - low) * cpu(above, place)?) / (high - low));
        row(&format!("{percent} %, interpolated"), &cost)
    };
    let rows =
        [measured(none), between(1.0, none, some), measured(some), between(20.0, some, all), between(50.0, some, all), measured(all)];
    let head = line("transfers among the operations", PLACES[1..].iter().map(|(title, _)| *title));
    must_show("shards needed", &table("The shards' CPU time for an operation ÷ that of one server:", &head, rows));
}

#[test]
fn its_price_of_sidecars_follows_from_their_cpu_time() {
    let record = Record::read("sidecars");
    let row = |(work, title)| {
        let ratio = |shards, figure| Some(record.figure(work, (shards, 16), figure)? / record.figure(work, (shards, 1), figure)?);
        line(title, ["static", "cluster"].into_iter().flat_map(|shards| ["/proxy_cpu_us", SHARD_CPU].map(|of| number(ratio(shards, of)))))
    };
    let rows = record.works(false).filter(|(work, _)| !work.ends_with("-split")).map(row);
    let head = line("", ["static: wefts", "static: shards", "cluster: wefts", "cluster: shards"]);
    must_show("sidecar or tier", &table("The CPU time for an operation through 16 wefts ÷ that through one:", &head, rows));
}

#[test]
fn its_connections_and_memory_follow_from_those_of_one_weft() {
    let (idle, busy) = (Record::read("idle"), Record::read("sidecars"));
    let wefts = idle.0["settings"]["wefts"].as_f64().unwrap();
    let most = |figure: &str| idle.rows().map(|row| row[figure].as_f64().unwrap()).fold(0.0, f64::max);
    let connections = |work| ["static", "cluster"].iter().filter_map(|of| busy.figure(work, (of, 16), "/connections")).fold(0.0, f64::max);
    let figures = [
        ("connections at each shard, idle", most("connections_per_weft")),
        ("the same with GETs and SETs", connections("mix-0")),
        ("the same with 5 % transfers", connections("mix-5")),
        ("the same with WATCH loops", connections("watch")),
        ("% of each shard's core, idle", most("shard_cpu_percent") / wefts),
        ("MB of idle wefts, each on its own host (RSS)", most("rss_mb")),
        ("MB of idle wefts that share a host (PSS)", most("pss_mb")),
    ];
    let rows = figures.map(|(title, one)| line(title, [10.0, 100.0, 1000.0].map(|count| number(Some(one * count)))));
    let intro = format!(
        "Extrapolated in proportion from [{wefts} idle wefts](performance.md#idle-wefts), and from [16 busy ones](performance.md#sidecars) \
         with three clients each.\nEach row uses the highest figure of the measured setups."
    );
    must_show("many wefts", &table(&intro, &line("", ["10 wefts", "100 wefts", "1,000 wefts"]), rows));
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
        let (machine, settings) = (&self.0["machine"], self.0["settings"].as_object().unwrap());
        let options: Vec<String> = settings.iter().map(|(name, value)| format!("--{} {value}", name.replace('_', "-"))).collect();
        let [date, cpu] = ["date", "cpu"].map(|key| machine[key].as_str().unwrap());
        format!("Taken {date:.10} on {} cores ({cpu}), by `make {command}{}'`.", machine["cores"], options.join(" "))
    }

    fn rows(&self) -> impl Iterator<Item = &Value> {
        self.0["rows"].as_array().unwrap().iter()
    }

    /// The name and the title of each work.
    fn works(&self, is_distant: bool) -> impl Iterator<Item = (&str, &str)> {
        let direct = self.rows().filter(move |row| row["target"] == "direct" && row["is_distant"] == is_distant);
        direct.map(|row| (row["work"].as_str().unwrap(), row["title"].as_str().unwrap()))
    }

    fn cell(&self, work: &str, (shards, wefts): Place, is_distant: bool) -> &Value {
        let mut ours = self.rows().filter(|row| row["target"] == "direct" || row["target"] == "weft-strict");
        ours.find(|row| row["work"] == work && row["shards"] == shards && row["proxies"] == wefts && row["is_distant"] == is_distant)
            .unwrap()
    }

    fn figure(&self, work: &str, place: Place, pointer: &str) -> Option<f64> {
        self.cell(work, place, false).pointer(pointer)?.as_f64()
    }
}

fn table(intro: &str, head: &str, rows: impl IntoIterator<Item = String>) -> String {
    format!("{intro}\n\n{head}|{}\n{}", "---|".repeat(head.matches('|').count() - 1), String::from_iter(rows))
}

fn line(title: &str, cells: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    cells.into_iter().fold(format!("| {title} |"), |line, cell| format!("{line} {cell} |")) + "\n"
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
