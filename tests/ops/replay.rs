//! `weft replay`: it finds no difference where there is none, whatever clocks and chance do.

mod faults;
mod input;

use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::advise::log;
use crate::support::{Flavor, binary, without_test_variables};

/// A folder with a log, which is also the temporary folder of the replay.
struct Recorded(TempDir);

impl Recorded {
    /// `commands` are as for [`log`], with `_` for a blank inside an argument.
    fn of(commands: &str) -> Self {
        Self::with(log(commands).replace('_', " "))
    }

    fn with(text: impl AsRef<[u8]>) -> Self {
        let this = Self(tempfile::tempdir().unwrap());
        this.write("monitor.log", text);
        std::fs::create_dir(this.0.path().join("tmp")).unwrap();
        this
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.0.path().join(name), bytes).unwrap();
    }

    fn begin(&self, args: &str) -> Child {
        let mut command = Command::new(binary());
        without_test_variables(&mut command).current_dir(self.0.path()).env("TMPDIR", self.0.path().join("tmp"));
        command.arg("replay").arg("--server").arg(Flavor::main().program()).args(args.split_whitespace());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// The standard output and the standard error of `replay`, which must exit with `code`, and leave no file.
    #[track_caller]
    fn end(&self, replay: Child, code: i32) -> [String; 2] {
        let output = replay.wait_with_output().unwrap();
        let printed = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(output.status.code(), Some(code), "{}{}", printed[0], printed[1]);
        assert_eq!(std::fs::read_dir(self.0.path().join("tmp")).unwrap().count(), 0);
        printed
    }

    #[track_caller]
    fn printed(&self, args: &str, code: i32) -> String {
        self.end(self.begin(&format!("--from monitor.log {args}")), code).concat()
    }

    #[track_caller]
    fn report(&self, args: &str, code: i32) -> Value {
        serde_json::from_str(&self.end(self.begin(&format!("--from monitor.log --json --values {args}")), code)[0]).unwrap()
    }

    /// For a replay whose verdict depends on its speed.
    fn report_of_any_verdict(&self, args: &str) -> Value {
        let output = self.begin(&format!("--from monitor.log --json --values {args}")).wait_with_output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

fn counts(equal: u64, different: u64, unjudged: u64) -> Value {
    json!({"equal": equal, "different": different, "unjudged": unjudged})
}

fn reasons(report: &Value) -> Vec<&str> {
    let mut reasons = Vec::from_iter(report["unjudged"].as_array().unwrap().iter().map(|entry| entry["reason"].as_str().unwrap()));
    reasons.sort_unstable();
    reasons.dedup();
    reasons
}

/// `commands` for each number below `count`, which stands in place of `#`.
fn repeated(count: usize, commands: &str) -> String {
    (0..count).map(|number| commands.replace('#', &number.to_string()) + ";").collect()
}

#[test]
fn transactions_watches_databases_and_functions_are_all_judged() {
    let recorded = Recorded::of(
        r"@a HELLO 3 AUTH (redacted) (redacted); @a MSET x 1 y 2 z 3; @b WATCH x y; @b MULTI; @a INCR x; @b EXEC;
          @b WATCH x; @b MULTI; @a GET z; @b INCR x; @b RENAME y w; @b LPUSH z 1; @b EXEC; @a MULTI; @a DISCARD;
          @b FUNCTION LOAD #!lua_name=lib\nredis.register\x5ffunction('add',function(k)return_redis.call('INCR',k[1])end);
          @a FCALL add 1 x; @lua INCR x; @a QUIT; @a GET x; @unix:/s MULTI; @unix:/s INCR x; @unix:/s EXEC",
    );
    let mut text = std::fs::read_to_string(recorded.0.path().join("monitor.log")).unwrap();
    text +=
        "1700000001.000000 [3 c] \"SET\" \"x\" \"of 3\"\n1700000001.000001 [0 c] \"SELECT\" \"0\"\n1700000001.000002 [0 c] \"GET\" \"x\"\n";
    recorded.write("monitor.log", text);
    let report = recorded.report("", 0);
    assert_eq!((&report["requests"], &report["keys"]), (&counts(25, 0, 0), &counts(4, 0, 0)), "{report:#}");
    assert_eq!(report["equal_errors"], 1);
}

#[test]
fn clients_that_share_keys_keep_their_order_and_the_costs_are_measured() {
    let recorded = Recorded::of(&repeated(300, "@a INCR n; @b INCR n; @c# MSET k# 1 l# 2; @a MGET k# l# n; @b DEL k#"));
    let report = recorded.report("--shards 2", 0);
    assert_eq!((&report["requests"], &report["keys"]), (&counts(1500, 0, 0), &counts(301, 0, 0)));
    assert!(report["measured"]["commands"].as_f64().unwrap() > 1.0, "{report:#}");
    assert_eq!(report["measured"]["shard_bytes"].as_array().unwrap().len(), 2);
    assert!(report["notes"].to_string().contains("tests no concurrency"));
}

#[test]
fn a_script_keeps_its_place_among_requests_for_keys_that_it_did_not_use_in_the_recording() {
    let script = "EVAL return_redis.call('INCR',KEYS[1]:upper()) 1";
    let uses = format!("@a MSET N# 10 x# 1 y# 1; @b {script} n#; @c {script} n#; @d GET z#; @e {script} m#; @f MGET M# x y");
    let report = Recorded::of(&repeated(50, &uses)).report("", 0);
    assert_eq!((&report["requests"], &report["keys"]), (&counts(300, 0, 0), &counts(200, 0, 0)), "{report:#}");
}

#[test]
fn blocking_pops_get_what_later_writes_bring_and_messages_are_compared() {
    let recorded = Recorded::of(
        "@a BLPOP p q 0; @b BLMOVE q r LEFT LEFT 0; @c BRPOP r 0; @d BLPOP q 0.001; @x XREAD BLOCK 0 STREAMS s $; PING; RPUSH q 1 2 3;
         XADD s * f v; @s SUBSCRIBE news other; @t HELLO 3; @t PSUBSCRIBE n*; PUBLISH news 1; @t LLEN q; PUBLISH other 2; @s UNSUBSCRIBE",
    );
    let report = recorded.report("", 0);
    assert_eq!((&report["requests"], &report["messages"]), (&counts(15, 0, 0), &counts(3, 0, 0)), "{report:#}");
    // Only the pop whose time was up has found nothing, and so one element is left.
    assert_eq!((&report["equal_nils"], &report["keys"]), (&json!(1), &counts(2, 0, 0)));
}

#[test]
fn chance_orders_cursors_and_stream_ids_leave_later_requests_judged() {
    let fill = repeated(200, "SADD s m#; HSET h f# long-enough-for-a-table-long-enough-for-a-table-long-enough-for-a-table");
    let draws =
        repeated(10, "SPOP s 3; SMEMBERS s; EVAL return_redis.call('XADD',KEYS[1],'*','f','#') 1 x; @lua XADD x * f #; XRANGE x - +");
    let recorded = Recorded::of(&format!(
        "{fill} {draws} EVAL return{{1,redis.call('HGETALL',KEYS[1])}} 1 h; @lua HGETALL h; HGETALL h; KEYS *; SSCAN s 0; SCAN 0 COUNT 1; EXPIRE h 1000; PTTL h; TIME"
    ));
    let report = recorded.report("", 0);
    assert_eq!((&report["requests"], &report["keys"]), (&counts(448, 0, 0), &counts(3, 0, 0)), "{report:#}");

    let script = "EVAL return_redis.call('SET',KEYS[1],table.concat(redis.call('TIME'))) 1 t; @lua TIME; @lua SET t 1; GET t";
    let recorded =
        Recorded::of(&format!("{fill} MULTI; SPOP s 50; EXEC; SMEMBERS s; SRANDMEMBER s 50; SSCAN s 17; {script}; INFO; AUTH x"));
    let report = recorded.report("", 0);
    assert_eq!((&report["requests"], &report["keys"]), (&counts(402, 0, 8), &counts(3, 0, 0)), "{report:#}");
    assert_eq!(reasons(&report), ["clock", "cursor", "not_sent", "random", "server_state"]);
}

#[test]
fn a_script_that_draws_the_name_of_its_key_raises_no_alarm() {
    let script = "EVAL local_n=redis.call('SPOP',KEYS[1])return_n..redis.call('INCR','job:'..n) 1 s; @lua SPOP s; @lua INCR job:1";
    let report = Recorded::of(&(repeated(600, "SADD s #") + &repeated(5, script))).report("", 0);
    assert_eq!((&report["differences"], reasons(&report)), (&json!([]), vec!["earlier_script", "random"]));
}

#[test]
fn keys_that_expire_during_the_replay_raise_no_alarm() {
    let uses = repeated(15, "@a INCR k; @b HSET h f# 1; @a MGET k l");
    let recorded = Recorded::of(&(repeated(1000, "PING") + &repeated(30, &format!("SET k 1 PX 3; SET l 1 PX 6; PEXPIRE h 2; {uses}"))));
    let report = recorded.report_of_any_verdict("");
    assert_eq!(report["differences"], json!([]));
    assert!(reasons(&report).iter().all(|reason| *reason == "expiry"), "{report:#}");
}

#[test]
fn a_refusal_is_a_difference_with_its_line_and_its_remedy_and_without_values() {
    let recorded = Recorded::of(r"SET a 1; SET \x5f\x5fweft:17 secret; SET \x5f\x5fweft:18 secret");
    let page = recorded.printed("", 2);
    assert!(page.starts_with("VERDICT: there are differences\n  3 requests: 1 equal, 2 different, 0 not judged"), "{page}");
    let page = page.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(page.contains("SET *:{id}: the target answers with an error (ERR). 2 requests; the first at line 2 remedy: Rename"), "{page}");
    assert!(!page.contains("secret") && !page.contains(":17"), "{page}");
    assert!(recorded.printed("--values", 2).contains(r#""SET" "__weft:17" "secret""#));
}

#[test]
fn the_shards_get_the_settings_and_rules_of_the_user() {
    let recorded = Recorded::of(&repeated(10, "SET cart:#:a 1; RENAME cart:#:a cart:#:b"));
    let shards = "[{name: a, address: '127.0.0.1:1'}, {name: b, address: '127.0.0.1:2'}]";
    recorded.write("proxy.yaml", format!("topology: {{static: {{shards: {shards}}}}}\ntransactions: {{multi_key: reject}}"));
    let report = recorded.report("--config proxy.yaml", 2);
    assert_eq!((&report["target"], &report["differences"][0]["error"]), (&json!("2 static shards behind weft"), &json!("CROSSSLOT")));
    assert_eq!(recorded.report("--config proxy.yaml --affinity cart:{id}:*", 0)["requests"], counts(20, 0, 0));
}
