//! `weft advise`: what it finds in logs, and how it listens.

mod eviction;
mod memory;
mod next_steps;
mod prices;
mod rules;
mod saved;
mod sources;
mod verdict;

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use weft_advise::{Log, Report, ScriptCalls};
use weft_routing::slot_map::Mode;

use crate::support::{Flavor, Operator, PATIENCE, Server, Shards, Weft, binary, eventually, without_test_variables};

/// The log of `commands`, which semicolons separate. One that begins with `@name` is of that client.
pub(super) fn log(commands: &str) -> String {
    let mut text = String::new();
    for (number, command) in commands.split(';').map(str::trim).filter(|command| !command.is_empty()).enumerate() {
        let (client, command) = command.strip_prefix('@').and_then(|rest| rest.split_once(' ')).unwrap_or(("[::1]:5000", command));
        text += &format!("{}.{:03}000 [0 {client}] \"{}\"\n", 1_700_000_000 + number / 1000, number % 1000, command.replace(' ', "\" \""));
    }
    text
}

/// `commands` for 300 users, with the user in place of `$` and another in place of `%`.
fn for_users(commands: &str) -> String {
    (0..300).map(|user| commands.replace('$', &user.to_string()).replace('%', &((user * 7 + 1) % 300).to_string()) + ";").collect()
}

fn analysed(text: &[u8], mode: Mode) -> Result<Report, String> {
    let mut log = Log::default();
    for piece in text.chunks(61) {
        log.read(piece).map_err(|error| error.to_string())?;
    }
    log.report(mode, None).map_err(|error| error.to_string())
}

fn of_text(text: &str) -> Value {
    json!(analysed(text.as_bytes(), Mode::Static).unwrap())
}

fn advice(commands: &str) -> Value {
    of_text(&log(commands))
}

#[track_caller]
fn must_note(report: &Value, words: &str) {
    assert!(report["notes"].to_string().contains(words), "no note says `{words}`: {}", report["notes"]);
}

const CART: &str = "MULTI; HSET cart:$:items a 1; INCR cart:$:total; EXEC";
const BANK: &str = "MULTI; DECR account:$; INCR account:%; EXEC";

#[test]
fn a_rule_cures_ids_of_every_form() {
    let forms: [fn(u64) -> String; 5] = [
        |user| user.to_string(),
        |user| format!("{:012x}", user * 0x9e37_79b9_7f4a),
        |user| format!("{user:08x}-aaaa-4bbb-8ccc-0123456789ab"),
        |user| [user % 26, user / 26, 20].map(|letter| char::from(b'a' + letter as u8)).iter().collect(),
        |user| format!("\\xff\\x{:02x}", 128 + user),
    ];
    for form in forms {
        for separator in [":", ".", "/", "_", "-", "|"] {
            let report = advice(&String::from_iter((1..40).map(|user| CART.replace(':', separator).replace('$', &form(user)) + ";")));
            assert_eq!(report["cures"][0]["affinity"], json!(["cart:{id}:*".replace(':', separator)]), "{} {report}", form(1));
            assert_eq!(report["shapes"][0]["keys"][0], "cart:{id}:items".replace(':', separator));
            assert_eq!(report["verdict"]["cured"]["crossing"], 0.0);
        }
    }
    for (id, rule) in [("10.0.$.1", "cart:{id}:*"), ("user$", "cart:user{id}:*"), ("1:$", "cart:1:{id}:*"), ("v2:$", "cart:v2:{id}:*")] {
        assert_eq!(advice(&for_users(&CART.replace('$', id)))["cures"][0]["affinity"], json!([rule]));
    }
}

#[test]
fn an_id_may_contain_separators() {
    let report = advice(&for_users("MULTI; INCR user:a$a.b%b@mail.org; INCR user:a$a.b%b@mail.org:cart; EXEC"));
    assert_eq!(report["cures"][0]["affinity"], json!(["user:{id}:*"]));
    let report = advice(&for_users(r"GET session:x$x-y%y_z; GET session:-x$x; GET session:\xff:$\x00"));
    assert_eq!(report["shapes"][0]["keys"], json!(["session:{id}"]));
    assert_eq!(report["shapes"][0]["request_share"], 1.0);
}

#[test]
fn no_rule_crowds_a_shard() {
    let among_others = format!("{BANK}; {}", "GET page:$;".repeat(10));
    let one_tenant = BANK.replace("account", "tenant:12:account");
    for commands in [BANK, &among_others, &one_tenant, "MULTI; SET user:$ a; INCR user:count; EXEC"] {
        let report = advice(&for_users(commands));
        assert_eq!(report["cures"], json!([]), "{commands}");
        assert!(report["rejected"][0]["affinity"][0].is_string(), "{report}");
    }
}

#[test]
fn tags_do_what_no_rule_can() {
    let report = json!(analysed(log(&for_users(CART)).as_bytes(), Mode::Cluster).unwrap());
    assert_eq!(report["cures"][0]["hash_tags"], json!(["cart:{id}"]));
    assert_eq!(report["config"], json!([]));
    let report = advice(&for_users("MULTI; INCR user:$; DEL cart:$:items; EXEC"));
    assert_eq!(report["cures"][0]["hash_tags"], json!(["cart:{id}", "user:{id}"]));
    assert_eq!(report["verdict"]["choice"], "cluster_with_tags");
}

#[test]
fn a_queue_gets_its_preset_but_cannot_be_spread() {
    let report = advice(&for_users("EVALSHA ABC 2 bull:mail:id bull:mail:wait; @lua INCR bull:mail:id; @lua HSET bull:mail:$ a 1"));
    assert_eq!(report["config"], json!(["affinity: [\"bullmq\"]"]));
    assert_eq!(report["shapes"][0]["undeclared_keys"], json!(["bull:{id}:{id}"]));
    assert_eq!(report["verdict"]["busiest"], json!({"name": "bull:mail", "group": true, "share": 1.0}));
    assert_eq!(report["verdict"]["choice"], "one_server");
}

#[test]
fn only_a_cache_is_split() {
    let config = |commands: &str| advice(&for_users(commands))["config"].clone();
    assert_eq!(config("MGET p:$ p:%; MGET p:% p:$; MSET p:$ a p:% b"), json!(["transactions: {multi_key: split}"]));
    assert_eq!(config("MGET p:$ p:%; MSET p:$ a p:% b"), json!([]));
    assert_eq!(config(&format!("{} {BANK}", "MGET account:$ account:%;".repeat(5))), json!([]));
}

#[test]
fn commands_find_their_transaction_and_their_script() {
    let report = advice("WATCH w; MULTI; @other GET x; EVAL text 1 a; @lua GET b; SET c 1; EXEC; MULTI; DISCARD");
    assert_eq!(report["requests"], 3);
    assert_eq!(report["shapes"][0]["keys"], json!(["a", "c", "w"]));
    assert_eq!(report["shapes"][0]["undeclared_keys"], json!(["b"]));
    let of_weft = advice(&for_users("EVAL text 1 hits:$; @other EVAL text 1 hits:%; @lua INCR hits:$; @lua INCR hits:%"));
    assert_eq!(of_weft["shapes"][0]["undeclared_keys"], json!([]));
}

#[test]
fn it_names_refusals_but_no_value() {
    let commands = r"AUTH secret; HELLO 3 AUTH u secret; SET k\x1b\xff\n secret; EVAL secret 0 secret; MIGRATE h 1 k 0 5 AUTH secret;
                     SWAPDB 0 1; KEYS secret; FT.SEARCH secret secret; PUBLISH secret secret";
    let report = analysed(log(commands).as_bytes(), Mode::Static).unwrap();
    let page = report.to_string();
    assert!(!format!("{page}{}", json!(report)).to_lowercase().contains("secret"), "{page}");
    for part in [r"k\x1b\xff\n", "refused: SWAPDB (1 call)", "refused: FT.SEARCH", "differs: KEYS"] {
        assert!(page.contains(part), "{part}: {page}");
    }
}

#[test]
fn a_token_without_digits_is_not_shown() {
    let report = advice("GET userProfileSettings:qXbTzKwmRfYcHdLs");
    assert_eq!(report["shapes"][0]["keys"][0], "userProfileSettings:{id}");
    assert!(!report.to_string().contains("qXbT"), "{report}");
}

#[test]
fn any_command_with_any_arguments_is_counted() {
    let mut random = fastrand::Rng::with_seed(1);
    let words =
        ["", "0", "1", "2", "-1", "99", "STREAMS", "STORE", "NX", "{", "a:1:{", "a:1:*", "a:1", ":", r"\xff:1:b", "bull::", "{id}:1"];
    let mut commands = String::new();
    for spec in weft_redis::command::all() {
        for count in 0..7 {
            let arguments = String::from_iter((0..count).map(|_| format!(" {}", random.choice(words).unwrap())));
            commands += &format!("@{} {}{arguments};", random.choice(["a", "b", "lua"]).unwrap(), spec.name.replace('|', " "));
        }
    }
    let report = advice(&commands);
    let shares: f64 = report["shapes"].as_array().unwrap().iter().map(|shape| shape["request_share"].as_f64().unwrap()).sum();
    assert!((shares - 1.0).abs() < 1e-9, "{report}");
}

#[test]
fn a_sample_keeps_the_shares_and_the_rate_sets_the_shards() {
    let line = |number: u32| {
        let command = if number.is_multiple_of(4) { "INCR" } else { "GET" };
        format!("1.{:06} [0 client:{number}] \"{command}\" \"k:{}\"\n", number * 2, number % 500)
    };
    let report = of_text(&String::from_iter((0..60_000).map(line)));
    assert_eq!(report["requests"], 60_000);
    assert!((report["shapes"][0]["request_share"].as_f64().unwrap() - 0.75).abs() < 0.01, "{report}");
    assert!(report["shards"].as_u64().unwrap() > 3, "{report}");
}

#[test]
fn a_script_gets_the_same_advice_or_none() {
    let rule = |keys: &str| {
        let mut calls = ScriptCalls::default();
        for call in for_users(keys).split_terminator(';') {
            calls.note(call.split(' ').map(str::as_bytes), 2);
        }
        calls.advice().and_then(|advice| advice.affinity)
    };
    assert_eq!(rule("rate:$:count rate:$:meta").as_deref(), Some("rate:{id}:*"));
    assert_eq!(rule("bull:mail:id bull:mail:wait bull:mail:$").as_deref(), Some("bullmq"));
    assert_eq!(rule("account:$ account:%"), None);
    assert_eq!(rule("bank:1:account:$ bank:1:account:%"), None);
}

#[test]
fn it_reads_a_file_and_names_a_wrong_one() {
    let operator = Operator::with("listen: 6380");
    std::fs::write(operator.path("monitor.log"), log(&for_users(CART))).unwrap();
    std::fs::write(operator.path("quiet.log"), "OK\n").unwrap();
    let page = operator.must_run("advise --from monitor.log --shards 5");
    assert!(page.contains("on 5 static shards\n") && page.contains("weft reshard --affinity 'cart:{id}:*'"), "{page}");
    operator.must_fail("advise --from proxy.yaml", "proxy.yaml: line 1 ");
    operator.must_fail("advise --from quiet.log", "no request was seen");
}

fn listening(server: SocketAddr, password: Option<&str>) -> Child {
    let mut command = Command::new(binary());
    without_test_variables(&mut command);
    command.args(["advise", "--json", "--seconds", "60", "--upstream", &format!("redis://{server}")]);
    command.envs(password.map(|password| ("WEFT_UPSTREAM_PASSWORD", password)));
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn printed(advise: Child) -> Value {
    let output = advise.wait_with_output().unwrap();
    assert!(output.status.success() && output.stderr.starts_with(b"MONITOR costs"), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn it_listens_to_a_server_with_a_password() {
    let server = Server::start(Flavor::main(), &[]);
    let mut client = server.client();
    client.must_ok("CONFIG SET requirepass secret");
    for (password, error) in [(None, "set WEFT_UPSTREAM_PASSWORD"), (Some("wrong"), "refuses the user or the password")] {
        let output = listening(server.address(), password).wait_with_output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(error), "{output:?}");
    }
    let advise = listening(server.address(), Some("secret"));
    eventually(PATIENCE, "it listens", || client.call("CLIENT LIST").text().unwrap().contains("flags=O"));
    client.must_int("EXISTS a b", 0);
    client.must_int("DBSIZE", 0);
    client.call("CLIENT KILL TYPE normal");
    let report = printed(advise);
    assert_eq!(report["requests"], 2);
    assert_eq!(report["notes"][0], "The server closed the connection early.");
}

#[test]
fn it_listens_to_a_weft_until_ctrl_c() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let advise = listening(weft.address(), None);
    eventually(PATIENCE, "it listens", || client.call("CLIENT LIST").text().unwrap().contains("flags=O"));
    for user in 0..200 {
        client.must_int(&["EVAL", "return redis.call('INCR', KEYS[1] .. ':n')", "1", &format!("rate:{user}:hits")], 1);
    }
    kill_process(Pid::from_child(&advise), Signal::INT).unwrap();
    assert_eq!(printed(advise)["cures"][0]["affinity"], json!(["rate:{id}:*"]));
}

#[test]
fn it_leaves_when_it_falls_behind() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let advise = listening(listener.local_addr().unwrap(), None);
    let (mut stream, _) = listener.accept().unwrap();
    drop(listener);
    stream.write_all(b"+OK\r\n").unwrap();
    // Lines that the server wrote a microsecond apart arrive ever later.
    let mut micros = 0;
    while write!(stream, "+1.{micros:06} [0 a] \"GET\" \"k\"\r\n").is_ok() {
        micros += 1;
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(printed(advise)["notes"][0].as_str().unwrap().contains("fell behind"));
}
