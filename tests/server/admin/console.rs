//! The console: its page, its data, and what it refuses.

use std::collections::BTreeSet;

use serde_json::Value;

use super::Administered;
use crate::support::{Flavor, Mode, PATIENCE, Reply, Server, Shards, Weft, eventually, eventually_some};
use crate::txn::operators::leave;

/// `default` with the password `sesame`.
const LOGIN: &str = "Authorization: Basic ZGVmYXVsdDpzZXNhbWU=\r\n";
/// The same with another password.
const WRONG_LOGIN: &str = "Authorization: Basic ZGVmYXVsdDpvcGVu\r\n";
/// What the page sends with a request that changes something.
const CHANGES: &str = "X-Weft-Console: 1\r\n";

impl Administered {
    /// The status and the data of the answer to the page's own request.
    fn data(&self, request: &str, headers: &str) -> (u16, Value) {
        let (status, _, body) = self.answer_to(request, &format!("Host: {}\r\n{headers}", self.address));
        (status, serde_json::from_str(&body).unwrap_or_else(|error| panic!("{request}: {error}: {body}")))
    }

    #[track_caller]
    pub(super) fn overview(&self, headers: &str) -> Value {
        let (status, data) = self.data("GET /console.json", headers);
        assert_eq!(status, 200, "{data}");
        data
    }
}

#[test]
fn its_page_is_whole_and_loads_nothing_from_elsewhere() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let administered = Administered::start(&shards);
    let load = |path: &str| {
        let (status, head, text) = administered.answer_to(&format!("GET {path}"), "Host: weft\r\n");
        assert_eq!(status, 200, "{path}");
        assert!(head.contains("content-security-policy: default-src 'none';") && head.contains("frame-ancestors 'none'"), "{head}");
        assert!(head.contains("x-content-type-options: nosniff") && head.contains("cache-control: no-store"), "{head}");
        text
    };
    let quoted = |text: &str, before: &str, after: char| -> BTreeSet<String> {
        text.split(before).skip(1).filter_map(|rest| rest.split_once(after)).map(|(name, _)| name.to_owned()).collect()
    };
    let [page, style, mut script] = ["/", "/console.css", "/console/main.js"].map(load);
    assert!(page.contains("href=\"console.css\"") && page.contains("src=\"console/main.js\""));
    // Only the type checker reads `types`.
    let mut loaded = BTreeSet::from(["types.js".to_owned()]);
    while let Some(module) = quoted(&script, " from './", '\'').difference(&loaded).next().cloned() {
        script += &load(&format!("/console/{module}"));
        loaded.insert(module);
    }
    for text in [&page, &style, &script] {
        let addresses = text.split("://").skip(1).filter(|rest| !rest.starts_with("www.w3.org/2000/svg"));
        assert_eq!(addresses.count(), 0);
        assert!(!text.contains("innerHTML") && !text.contains("style=") && !text.contains("onclick"));
    }
    let there = quoted(&page, " id=\"", '"');
    let used =
        BTreeSet::from_iter(["byId('", "write('", "showRows('", "showList('"].into_iter().flat_map(|call| quoted(&script, call, '\'')));
    assert!(used.is_subset(&there) && used.len() > 20, "{:?}", used.difference(&there));
}

#[test]
fn it_shows_shards_clients_keys_and_the_counters_of_metrics() {
    for mode in Mode::ALL {
        let mut shards = Shards::start(mode, Flavor::main(), 2);
        let administered = Administered::start(&shards);
        let mut client = administered.weft.client();
        client.must_ok("CLIENT SETNAME <b>name</b>");
        (0..640).for_each(|_| drop(client.call("GET <i>hot</i>")));
        let data = administered.overview("");
        let commands = data["metrics"]["weft_commands_total"].as_u64();
        assert_eq!(commands, Some(administered.metric("weft_commands_total") as u64));
        assert_eq!((data["metrics"]["weft_slots_covered"].as_f64(), data["ready"].as_bool()), (Some(16384.0), Some(true)));
        assert_eq!(data["clients"][0]["name"], "<b>name</b>");
        assert_eq!(data["hot_keys"]["keys"][0]["key"], "<i>hot</i>");
        // weft asks the shards about themselves from time to time.
        eventually(PATIENCE, "both shards are shown with their figures", || {
            let data = administered.overview("");
            let is_whole = |shard: &serde_json::Value| {
                shard["up"] == true && shard["latency_us"].as_u64() > Some(0) && shard["used_memory"].as_u64() > Some(100_000)
            };
            data["shards"].as_array().is_some_and(|shards| shards.len() == 2 && shards.iter().all(is_whole))
        });

        let gone = shards.servers()[0].address().to_string();
        shards.server(0).process().kill();
        eventually(PATIENCE, "one shard is down", || {
            let data = administered.overview("");
            let down: Vec<_> = data["shards"].as_array().unwrap().iter().filter(|shard| shard["up"] == false).cloned().collect();
            down.len() == 1 && down[0]["address"] == gone && down[0]["latency_us"].is_null()
        });
    }
}

#[test]
fn it_resolves_a_transaction_for_a_user_with_a_password() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let keys = [shards.key_on(0, "k"), shards.key_on(1, "k")];
    leave(&shards, &keys, "before-commit");
    let administered = Administered::with(Weft::setup(&shards).set("password", "sesame").set("transactions.lease_ms", 60_000));
    let listed = eventually_some(PATIENCE, "it is listed", || {
        let list = administered.overview(LOGIN)["transactions"]["list"]["transactions"].clone();
        list.get(0).cloned()
    });
    assert_eq!(listed["decision"], "committed");
    let path = format!("/transactions/{}", listed["tid"].as_str().unwrap());
    let (status, shown) = administered.data(&format!("GET {path}"), LOGIN);
    assert_eq!((status, shown["participants"].as_array().map(Vec::len)), (200, Some(2)));
    assert!(shown.to_string().contains("APPEND") && !shown.to_string().contains("secret"));

    let resolve = format!("POST {path}");
    for (headers, refusal) in [
        ("", 403),
        (CHANGES, 401),
        (&format!("{CHANGES}{WRONG_LOGIN}"), 401),
        (LOGIN, 403),
        (&format!("{CHANGES}{LOGIN}Origin: http://example.com\r\n"), 403),
        (&format!("{CHANGES}{LOGIN}Sec-Fetch-Site: cross-site\r\n"), 403),
    ] {
        assert_eq!(administered.data(&resolve, headers).0, refusal, "{headers}");
    }
    assert_eq!(administered.data(&format!("GET {path}"), LOGIN).1["decision"], "committed", "nothing has happened");
    let own = format!("{CHANGES}{LOGIN}Origin: http://{}\r\nSec-Fetch-Site: same-origin\r\n", administered.address);
    assert_eq!(administered.data(&resolve, &own), (200, "committed".into()));
    let mut client = administered.weft.client();
    client.must_ok("AUTH sesame");
    client.must_reply(&format!("GET {}", keys[0]), "secret");
    assert_eq!(administered.data("POST /transactions/x", &own).0, 400);
}

#[test]
fn its_data_is_for_those_that_clients_data_is_for() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let open = Administered::start(&shards);
    let of_a_name = "Host: console.example.com\r\n";
    assert_eq!(open.answer_to("GET /console.json", of_a_name).0, 421);
    assert_eq!(open.answer_to("GET /metrics", of_a_name).0, 200, "which has no data of clients");
    assert_eq!(open.data("GET /console.json", "Sec-Fetch-Site: same-site\r\n").0, 403);
    let data = open.overview("");
    assert_eq!((&data["may_resolve"], &data["needs_login"]), (&false.into(), &true.into()));
    let resolve = "POST /transactions/1-1-1-1";
    assert_eq!(open.data(resolve, CHANGES).0, 403, "there is no password");
    assert_eq!(open.data(resolve, &format!("{CHANGES}{LOGIN}")).0, 403, "any password would do");
    // Users may have passwords although other clients need none.
    let mut client = open.weft.client();
    client.must_ok("ACL SETUSER viewer on >sesame +info +client|list +weft|txn");
    client.must_ok("ACL SETUSER reader on >sesame +@read ~*");
    let login = |text: &str| format!("{CHANGES}Authorization: Basic {text}\r\n");
    let (viewer, reader) = (login("dmlld2VyOnNlc2FtZQ=="), login("cmVhZGVyOnNlc2FtZQ=="));
    assert_eq!(open.overview(&viewer)["may_resolve"], true);
    assert_eq!(open.data(resolve, &viewer), (200, "unknown".into()));
    assert_eq!([open.data("GET /console.json", &reader).0, open.data(resolve, &reader).0], [403; 2]);

    let closed = Administered::with(Weft::setup(&shards).set("password", "sesame"));
    for (headers, status) in [("", 401), (WRONG_LOGIN, 401), (LOGIN, 200)] {
        assert_eq!(closed.data("GET /console.json", headers).0, status, "{headers}");
    }
    let (_, head, _) = closed.answer_to("GET /console.json", &format!("Host: {}\r\n", closed.address));
    assert!(!head.contains("www-authenticate: basic"), "the browser would keep the password: {head}");
}

#[test]
fn it_lists_only_what_holds_locks_while_a_shard_is_down() {
    let mut shards = Shards::start(Mode::Static, Flavor::main(), 2);
    leave(&shards, &[0, 1].map(|shard| shards.key_on(shard, "done")), "after-commit:2");
    leave(&shards, &[0, 1].map(|shard| shards.key_on(shard, "stuck")), "before-commit");
    shards.server(1).process().kill();
    let administered = Administered::start(&shards);
    let listed = eventually_some(PATIENCE, "the stuck one is listed", || {
        let list = administered.overview("")["transactions"]["list"]["transactions"].as_array()?.clone();
        list.iter().any(|listed| listed["decision"] == "open").then_some(list)
    });
    assert_eq!(listed.len(), 1, "{listed:?}");
}

#[test]
fn it_shows_the_replicas_of_a_static_shard() {
    let (shards, replica) = (Shards::start(Mode::Static, Flavor::main(), 1), Server::start(Flavor::main(), &[]));
    replica.client().must_ok(&format!("REPLICAOF 127.0.0.1 {}", shards.servers()[0].address().port()));
    let administered = Administered::start(&shards);
    eventually(PATIENCE, "it is shown", || administered.overview("")["shards"][0]["replicas"][0] == replica.address().to_string());
}

#[test]
fn scripts_are_counted_everywhere_and_their_keys_shown_to_who_may_read_all() {
    const SCRIPT: &str = "return redis.call('INCR', KEYS[1]) + redis.call('INCR', KEYS[2])";
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let (administered, [a, b]) = (Administered::start(&shards), [0, 1].map(|shard| shards.key_on(shard, "cart:7:<b")));
        let mut client = administered.weft.client();
        let digest = client.call(&["SCRIPT", "LOAD", SCRIPT]).text().unwrap();
        client.must_int(&["EVAL", SCRIPT, "2", &a, &b], 2);
        client.must_int(&["EVALSHA", &digest.to_uppercase(), "2", &a, &a], 5);
        let shown = administered.overview("")["scripts"][0].clone();
        let expected = serde_json::json!({
            "script": digest, "calls": 2, "spanning-calls": 1, "runs": 2, "time-us": shown["time-us"].as_u64().filter(|time| *time > 0),
            "keys": [a, b], "hash-tag": "cart:{id}", "affinity": (mode == Mode::Static).then_some("cart:{id}:*"),
            "proven": 1, "unproven-reason": null, "ungrouped-reason": null,
        });
        assert_eq!(shown, expected);
        assert_eq!(administered.metric(&format!("weft_script_spanning_calls_total{{script=\"{digest}\"}}")) as u64, 1);
        let mut tag_after = |rules: &str| {
            client.must_ok(&format!("ACL SETUSER default {rules}"));
            let reply = client.call("WEFT SCRIPTS");
            (reply.items().unwrap()[0].items().unwrap()[13].text(), administered.overview("")["scripts"].to_string().contains("cart"))
        };
        assert_eq!(tag_after("-get"), (Some("cart:{id}".to_owned()), true));
        assert_eq!(tag_after("resetkeys ~other:*"), (None, false));
        client.must_ok("ACL SETUSER default -weft|scripts");
        assert_eq!(administered.overview("")["scripts"], Value::Null);
    }
}

#[test]
fn a_user_sees_the_names_of_the_keys_that_it_may_read() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    leave(&shards, &[shards.key_on(0, "cart:"), shards.key_on(1, "wage:")], "before-commit");
    let administered = Administered::with(Weft::setup(&shards).set("sweep.interval_ms", 600_000));
    let mut client = administered.weft.client();
    let tid = client.call("WEFT TXN LIST").items().unwrap()[3].items().unwrap()[0].items().unwrap()[1].text().unwrap();
    for get in ["GET cart:hot", "GET wage:hot"] {
        (0..1000).for_each(|_| client.send(get));
        (0..1000).for_each(|_| assert_eq!(client.receive(), Reply::Nil));
    }
    let named = |text: String| ["cart", "wage"].into_iter().filter(|name| text.contains(name)).collect::<String>();
    for (rules, hot, locked) in [
        ("~*", "cartwage", "cartwage"),
        ("", "", ""),
        ("%R~cart:* %W~wage:*", "cart", "cart"),
        ("(+get ~wage:*)", "wage", "wage"),
        ("~* db=0", "", "cartwage"),
        ("~* db=1", "", ""),
    ] {
        client.must_ok(format!("ACL SETUSER default resetkeys clearselectors alldbs {rules}").trim_end());
        assert_eq!(named(administered.overview("").to_string()), hot, "{rules}");
        let shown = [
            administered.data(&format!("GET /transactions/{tid}"), "").1.to_string(),
            words(&client.call(&format!("WEFT TXN SHOW {tid}"))),
        ];
        for shown in shown {
            assert_eq!((shown.contains("hidden-keys"), &named(shown)[..]), (locked != "cartwage", locked), "{rules}");
        }
    }
}

/// All texts in `reply`.
pub(super) fn words(reply: &Reply) -> String {
    reply.items().map_or_else(|| reply.text().unwrap_or_default(), |items| items.iter().map(words).collect())
}

#[test]
fn a_weft_has_one_name_everywhere() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let mut administered = Administered::start(&shards);
        let overview = administered.overview("");
        let [id, host] = ["proxy_id", "host"].map(|name| overview[name].as_str().unwrap());
        assert_eq!(administered.metric(&format!("weft_proxy_info{{proxy_id=\"{id}\",host=\"{host}\"}}")), 1.0);
        assert!(administered.weft.process().log().contains(&format!("proxy_id={id} host={host}")));
        assert!(administered.weft.client().call("INFO weft").text().unwrap().contains(&format!("proxy_id:{id}\r")));
        administered.weft.client().must_nil(&["GET", &shards.key_on(0, "k")]);
        let list = shards.servers()[0].client().call("CLIENT LIST").text().unwrap();
        let names = list.split(' ').filter_map(|field| field.strip_prefix("name="));
        let names = names.filter(|name| !name.is_empty() && *name != format!("weft:{id}"));
        let processes = BTreeSet::from_iter(names.map(|name| name.split('-').nth(1).unwrap_or_default()));
        // Version 0.3.0 knows a proxy by the length of this word, and one that follows the layout by its beginning.
        let expected = format!("{}{id}", if mode == Mode::Static { "v2r" } else { "id:" });
        assert_eq!(Vec::from_iter(processes), [expected.as_str()]);
        assert_eq!(expected.len(), 16);
    }
}

#[test]
fn it_shows_the_memory_of_a_client_that_does_not_read() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 1);
    let administered = Administered::start(&shards);
    let memory = || administered.overview("")["clients"][0]["tot-mem"].as_str().unwrap().parse::<usize>().unwrap();
    let mut client = administered.weft.client();
    client.must_int(&format!("SETRANGE k {} x", 32 << 20), (32 << 20) + 1);
    client.send("GET k");
    eventually(PATIENCE, "the reply is counted", || memory() > 1 << 20);
    assert!(matches!(client.receive(), Reply::Bulk(_)));
    eventually(PATIENCE, "it is no longer counted", || memory() < 1 << 20);
}
