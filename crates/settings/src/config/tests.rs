//! The documented sample matches the defaults, and an error message says what to do.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;

const SAMPLE: &str = include_str!("../../../../proxy.yaml");
const SHARDS: &str = "topology: {static: {shards: [{name: a, address: h:1}]}}\n";

fn error_of(text: &str) -> String {
    Config::parse(text, "proxy.yaml").unwrap_err().to_string()
}

/// The error of `text` after a line that names the shards, so that the error is on line 2.
fn error_beside_shards(text: &str) -> String {
    error_of(&format!("{SHARDS}{text}\n"))
}

#[test]
fn the_sample_is_the_defaults_with_three_static_shards() {
    let shard = |name: &str, port| StaticShard {
        name: name.into(),
        address: NodeAddr::new("127.0.0.1", port).unwrap(),
        sentinel: None,
        slots: vec![],
    };
    let shards = vec![shard("a", 7001), shard("b", 7002), shard("c", 7003)];
    let topology = TopologyConfig::Static(StaticConfig {
        databases: StaticConfig::DATABASES,
        shards,
        affinity: vec![],
        pool: None,
        default_database: 0,
        is_shared: false,
        accepts_strays: false,
    });
    let expected = Ok(Config::with_topology(topology));
    assert_eq!(Config::parse(SAMPLE, "proxy.yaml"), expected);
    let shows_default = |line: &str| line.trim_start().starts_with('#') && !line.trim_start().starts_with("# ");
    let lines = SAMPLE.lines().map(|line| if shows_default(line) { line.replacen('#', "", 1) } else { line.to_owned() });
    assert_eq!(Config::parse(&Vec::from_iter(lines).join("\n"), "proxy.yaml"), expected);
}

#[test]
fn the_sample_sets_only_its_shards() {
    let expected = "{topology: {static: {shards: null}}, upstream: null, transactions: null, sweep: null, limits: null, log: null}";
    let mut sample: serde_yaml::Value = serde_yaml::from_str(SAMPLE).unwrap();
    sample["topology"]["static"]["shards"] = serde_yaml::Value::Null;
    assert_eq!(sample, serde_yaml::from_str::<serde_yaml::Value>(expected).unwrap());
}

#[test]
fn the_sample_shows_every_key_and_no_other() {
    // Serde lists the known keys when it finds an unknown one. So put an unknown one into each section.
    for section in ["{?: 1}", "topology: {?: 1}", "topology: {cluster: {?: 1}}", "topology: {static: {?: 1}}", "upstream: {?: 1}"]
        .into_iter()
        .chain(["topology: {static: {shards: [{?: 1}]}}", "transactions: {?: 1}", "sweep: {?: 1}", "limits: {?: 1}", "log: {?: 1}"])
    {
        let message = error_of(&section.replace('?', "no_such_key_in_any_section"));
        let (_, known) = message.split_once("known here: ").unwrap();
        for key in known.split(", ") {
            assert!(SAMPLE.contains(&format!("{key}:")), "proxy.yaml does not show `{key}` of {section}");
        }
    }
}

#[test]
fn the_commented_keys_of_the_sample_are_valid_too() {
    let uncommented = SAMPLE.replace("# cluster:", "cluster:").replace("#   seeds", "  seeds").replace("#   refresh", "  refresh");
    assert!(error_of(&uncommented).contains("both `cluster` and `static` are given"), "{}", error_of(&uncommented));
    let passwords = "password: \"a long one\"\nupstream: {username: weft, password: \"another one\"}";
    let config = Config::parse(&format!("{SHARDS}{passwords}"), "proxy.yaml").unwrap();
    assert!(config.listen.credentials.admit(b"a long one") && !config.listen.credentials.admit(b"another one"));
    assert_eq!(config.upstream.credentials.login().unwrap().username.unwrap(), "weft");
}

#[test]
fn values_may_be_written_as_people_type_them() {
    let parse = |text: &str| Config::parse(&format!("{SHARDS}{text}"), "proxy.yaml").unwrap();
    for (typed, plain) in [
        ("shutdown_delay_ms: 5s", "shutdown_delay_ms: 5000"),
        ("transactions: {lease_ms: 1.5s, wait_lag_ms: '200 ms'}", "transactions: {lease_ms: 1500, wait_lag_ms: 200}"),
        ("limits: {client_keepalive_ms: 0s, bulk_bytes_max: 64MB}", "limits: {client_keepalive_ms: 0, bulk_bytes_max: 67108864}"),
        ("allow_anonymous: Yes\nupstream: {tls: no}", "allow_anonymous: true"),
        ("affinity: [BullMQ]", "affinity: [bullmq]"),
    ] {
        assert_eq!(parse(typed), parse(plain), "{typed}");
    }
    assert!(error_beside_shards("limits: {clients_max: 1kb}").contains("not a whole number"));
}

#[test]
fn each_time_and_each_size_takes_a_unit() {
    for key in raw::keys() {
        let value = if key.contains("_ms") {
            "2s"
        } else if key.contains("_bytes") {
            "1mb"
        } else {
            continue;
        };
        let line = key.split_once('.').map_or(format!("{key}: {value}"), |(section, key)| format!("{section}: {{{key}: {value}}}"));
        assert!(Config::parse(&format!("{SHARDS}{line}"), "proxy.yaml").is_ok(), "{line}");
    }
}

#[test]
fn an_address_may_be_a_url_that_agrees_about_tls() {
    let fixed = |address: &str| format!("topology: {{static: {{shards: [{{name: a, address: '{address}'}}]}}}}");
    let parse = |text: &str| Config::parse(text, "proxy.yaml").unwrap();
    for (url, plain) in [("redis://h:1", "h:1"), ("Valkey://h/0", "h:6379"), ("REDIS://[::1]/", "[::1]:6379")] {
        assert_eq!(parse(&fixed(url)), parse(&fixed(plain)), "{url}");
    }
    assert_eq!(parse("topology: {cluster: {seeds: ['redis://h:1']}}"), parse("topology: {cluster: {seeds: ['h:1']}}"));
    for (url, problem) in [
        ("rediss://h:1", "does not fit `upstream.tls`"),
        ("redis://h:1/3", "without a database"),
        ("http://h:1", "not the URL of a server"),
        ("redis://user@h:1", "a user or a password"),
    ] {
        assert!(error_of(&fixed(url)).contains(problem), "{url}");
    }
}

#[test]
fn a_cluster_needs_only_seeds() {
    let config = Config::parse("topology: {cluster: {seeds: ['a:1', '[::1]:2']}}", "proxy.yaml").unwrap();
    let seeds = vec!["a:1".parse().unwrap(), "[::1]:2".parse().unwrap()];
    assert_eq!(config.topology, TopologyConfig::Cluster(ClusterConfig::of(seeds)));
}

#[test]
fn commands_over_several_shards_are_treated_alike_or_by_class() {
    let classes = |text: &str| {
        Config::parse(&format!("{SHARDS}transactions: {{multi_key: {text}}}"), "proxy.yaml").map(|config| config.transactions.multi_key)
    };
    let atomic = MultiKeys::all(MultiKey::Atomic);
    assert_eq!(classes("atomic"), Ok(atomic));
    assert_eq!(classes("split"), Ok(MultiKeys { reads: MultiKey::Split, writes: MultiKey::Split, deletes: MultiKey::Split, ..atomic }));
    assert_eq!(classes("reject").unwrap().scripts, MultiKey::Reject);
    let some = classes("{reads: split, scripts: reject}");
    assert_eq!(some, Ok(MultiKeys { reads: MultiKey::Split, scripts: MultiKey::Reject, ..atomic }));
    for (text, error) in [
        ("{computed: split}", "proxy.yaml:2: transactions.multi_key.computed: cannot be `split`: values go from one shard to another"),
        ("{deltes: split}", "proxy.yaml:2: transactions.multi_key.deltes: unknown key; did you mean `deletes`?"),
        ("{reads: never}", "proxy.yaml:2: transactions.multi_key.reads: an unknown word; known here: atomic, split, reject"),
        ("never", "proxy.yaml:2: transactions.multi_key: an unknown word; known here: atomic, split, reject"),
        ("7", "proxy.yaml:2: transactions.multi_key: not `atomic`, `split` or `reject`, or one of these"),
    ] {
        let shown = classes(text).unwrap_err().to_string();
        assert!(shown.starts_with(error), "{shown}");
    }
    for text in ["atomic", "split", "reject", "{reads: reject, deletes: split}"] {
        let config = Config::parse(&format!("{SHARDS}transactions: {{multi_key: {text}}}"), "proxy.yaml").unwrap();
        assert_eq!(Config::parse(&config.to_string(), "shown").unwrap().transactions, config.transactions, "{config}");
    }
}

#[test]
fn affinity_is_rules_and_presets_of_static_shards() {
    let rules = |text: &str| match Config::parse(&format!("{SHARDS}affinity: {text}"), "proxy.yaml").unwrap().topology {
        TopologyConfig::Static(fixed) => fixed.affinity.iter().map(ToString::to_string).collect::<Vec<_>>(),
        TopologyConfig::Cluster(_) => unreachable!(),
    };
    assert_eq!(rules("['app:{user}:*', dramatiq, bullmq]"), ["app:{user}:*", "dramatiq", "dramatiq:*", "bull:{queue}:*"]);
    assert_eq!(
        error_beside_shards("affinity: ['app:{user}:*', sidekiq]"),
        "proxy.yaml:2: affinity[1]: not a preset; name one of bullmq, dramatiq, channels_redis, or write a rule such as \"app:{user}:*\""
    );
    assert_eq!(
        error_beside_shards("affinity: ['{a}:{b}']"),
        "proxy.yaml:2: affinity[0]: not a rule: a rule has one capture at most, written {name}; \
         write literal text and one capture, as \"app:{user}:*\""
    );
    assert_eq!(
        error_of("topology: {cluster: {seeds: ['a:1']}}\naffinity: [bullmq]"),
        "proxy.yaml:2: affinity: a Redis Cluster says itself where keys live; remove the rules, and use hash tags in the keys"
    );
}

#[test]
fn sections_left_empty_mean_their_defaults() {
    let empty = Config::parse(&format!("{SHARDS}transactions:\nsweep:\nlimits:\nlog:\nupstream:\n"), "proxy.yaml").unwrap();
    assert_eq!(empty, Config::parse(SHARDS, "proxy.yaml").unwrap());
}

#[test]
fn a_value_out_of_bounds_is_told_with_its_line_and_default() {
    let text = format!("{SHARDS}\nisolation: strict\n\n# waits\ntransactions:\n  lease_ms: 0\n");
    assert_eq!(error_of(&text), "proxy.yaml:7: transactions.lease_ms: 0 is not between 100 and 60000; remove the line to use 2000");
    assert_eq!(
        error_beside_shards("limits: {clients_max: 99999999}"),
        "proxy.yaml:2: limits.clients_max: 99999999 is not between 1 and 1048576; remove the line to use 10000"
    );
}

#[test]
fn errors_of_shape_name_file_line_key_and_remedy() {
    for (text, expected) in [
        ("transactions:\n  leese_ms: 1", "3: transactions.leese_ms: unknown key; did you mean `lease_ms`?"),
        ("shutdown_delay: 5", "2: shutdown_delay: unknown key; did you mean `shutdown_delay_ms`?"),
        (
            "subscriber_gap: continue",
            "2: subscriber_gap: no longer a setting: a subscriber that may have missed a message always loses its connection; delete it",
        ),
        ("isolaton: strict", "2: isolaton: unknown key; did you mean `isolation`?"),
        ("log: {colour: red}", "2: log: unknown key; known here: level, format"),
        ("isolation: strickt", "2: isolation: `strickt` is not one of strict, relaxed; did you mean `strict`?"),
        ("log:\n  format: xml", "3: log.format: an unknown word; known here: text, json"),
        ("workers: many", "2: workers: not a whole number from 0 on; see the documented sample `proxy.yaml`"),
        ("workers: 1\nworkers: 2", "2: workers: given twice; keep one of the two"),
        ("upstream: {password: [secret]}", "2: upstream.password: not a text; put the password in quotes"),
    ] {
        assert_eq!(error_beside_shards(text), format!("proxy.yaml:{expected}"));
    }
    for (text, line) in [("password:Tr0ub4dor", 2), ("log:\n  level: \"info", 3)] {
        let error = error_beside_shards(text);
        assert!(error.starts_with(&format!("proxy.yaml:{line}: ")) && error.contains("write `key: value`"), "{error}");
    }
    let broken = error_beside_shards("log: {level: info");
    assert!(broken.starts_with("proxy.yaml:3: did not find expected"), "{broken}");
}

#[test]
fn waiting_for_replicas_ends_before_the_connection_is_given_up() {
    let beside = |text: &str| Config::parse(&format!("{SHARDS}{text}\n"), "proxy.yaml").map(|config| config.transactions.wait);
    let wait = WaitConfig { replicas: Some(2), fsync: WaitFsync::All, timeout: Duration::from_millis(100), ..WaitConfig::default() };
    assert_eq!(beside("transactions: {wait_replicas: 2, wait_fsync: all, wait_timeout_ms: 100}"), Ok(wait));
    assert_eq!(beside("transactions: {wait_replicas: Auto}"), Ok(WaitConfig::default()));
    let hasty = beside("upstream: {reply_timeout_ms: 100}").unwrap();
    assert!(hasty.is_auto() && !hasty.is_required() && hasty.lag == Duration::from_millis(50));
    assert!(!beside("transactions: {wait_replicas: 0}").unwrap().is_auto());
    assert!(error_beside_shards("transactions: {wait_replicas: all}").contains("`auto` or a number"));
    assert_eq!(
        error_beside_shards("upstream: {reply_timeout_ms: 1000}\ntransactions:\n  wait_replicas: 1\n  wait_timeout_ms: 1000"),
        "proxy.yaml:5: transactions.wait_timeout_ms: 1000 is not below upstream.reply_timeout_ms, 1000, when the connection is given up; \
         lower it, or raise the other"
    );
}

#[test]
fn errors_of_access_name_the_remedy() {
    for (text, expected) in [
        (
            "listen: 0.0.0.0:6380",
            "2: listen: 0.0.0.0:6380 is open to other machines and there is no password; set `password`, or listen on 127.0.0.1:6380",
        ),
        (
            "listen: localhost",
            "2: listen: not an address with a port; write it as 127.0.0.1:6380, [::1]:6380, localhost:6380 or unix:/run/weft.sock",
        ),
        ("password: ''", "2: password: the password is empty; fill it in, or remove the line to have none"),
        ("password: a\npassword_file: b", "3: password_file: `password` is given too; keep one of the two"),
        ("upstream: {username: u}", "2: upstream.username: a user without a password; set `upstream.password`"),
        (
            "password_file: /no/such/file",
            "2: password_file: the file cannot be used: No such file or directory (os error 2); \
             name a file that holds the password and nothing else",
        ),
    ] {
        assert_eq!(error_beside_shards(text), format!("proxy.yaml:{expected}"));
    }
    assert!(Config::parse(&format!("{SHARDS}listen: 0.0.0.0:6380\npassword: x\n"), "proxy.yaml").is_ok());
}

#[test]
fn errors_of_the_topology_name_the_shard() {
    let shards = |list: &str| format!("topology:\n  static:\n    shards:\n{list}\n");
    let a = "      - {name: a, address: 'h:1', slots: [0-99, 100]}\n";
    for (text, expected) in [
        (
            String::new(),
            ":1: topology: no shards are named; name a Redis Cluster under `topology.cluster`, or single servers under `topology.static`",
        ),
        ("topology: {cluster: {seeds: []}}".into(), ":1: topology.cluster.seeds: no node is named; name at least one, as [127.0.0.1:7001]"),
        (
            "topology: {cluster: {seeds: [\n'a:1',\nb]}}".into(),
            ":3: topology.cluster.seeds[1]: not an address; write it as host:port, for instance 127.0.0.1:7001",
        ),
        (
            shards("      - {name: a}"),
            ":4: topology.static.shards[0]: a shard without an address; write it as {name: a, address: 127.0.0.1:7001}",
        ),
        (
            shards("      - {name: a, address: 'h:1', sentinel: {master: m, sentinels: ['h:2']}}"),
            ":4: topology.static.shards[0]: both `address` and `sentinel` are given; keep one of the two: the sentinels name the address",
        ),
        (
            shards("      - {name: a, sentinel: {sentinels: ['h:2']}}"),
            ":4: topology.static.shards[0].sentinel.master: not the name of a primary; \
             write it as {master: mymaster, sentinels: [10.0.0.1:26379, 10.0.0.2:26379]}",
        ),
        (
            shards("      - {name: a, sentinel: {master: m}}"),
            ":4: topology.static.shards[0].sentinel.sentinels: no sentinel is named; \
             write it as {master: mymaster, sentinels: [10.0.0.1:26379, 10.0.0.2:26379]}",
        ),
        (
            shards("      - name: a\n        sentinel:\n          master: m\n          sentinels: ['h:2']\n          password:"),
            ":8: topology.static.shards[0].sentinel.password: the password is empty; fill it in, or remove the line to have none",
        ),
        (
            shards("      - name: a b\n        address: h:1"),
            ":4: topology.static.shards[0].name: not a name; use 1 to 64 letters, digits, `_`, `.` or `-`",
        ),
        (
            shards("      - {name: a, address: 'h:1'}\n      - {name: a, address: 'h:2'}"),
            ":5: topology.static.shards[1].name: `a` is another shard's name; give each shard its own name",
        ),
        (
            shards("      - {name: a, address: 'h:1'}\n      - {name: b, address: 'h:1'}"),
            ":5: topology.static.shards[1].address: `h:1` is another shard's address; give each shard its own address",
        ),
        (
            shards(&format!("{a}      - {{name: b, address: 'h:2'}}")),
            ":5: topology.static.shards[1]: this shard names no slots, others do; name the slots of every shard, or of none",
        ),
        (
            shards(&format!("{a}      - {{name: b, address: 'h:2', slots: [100-16383]}}")),
            ":5: topology.static.shards[1].slots: slot 100 is another shard's too; give each slot to one shard",
        ),
        (
            shards(&format!("{a}      - {{name: b, address: 'h:2', slots: [102-16383]}}")),
            ":3: topology.static.shards: no shard has the slots 101-101; give each slot from 0 to 16383 to one shard, or remove every `slots`",
        ),
        (
            shards("      - {name: a, address: 'h:1', slots: [0-16384]}"),
            ":4: topology.static.shards[0].slots[0]: not a slot or a range of slots; \
             write numbers from 0 to 16383, as 7 or \"0-5460\"",
        ),
    ] {
        assert_eq!(error_of(&text), format!("proxy.yaml{expected}"));
    }
}

#[test]
fn a_password_file_is_read_from_beside_the_configuration() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("secret"), "tr0ub4dor\n").unwrap();
    let path = folder.path().join("proxy.yaml");
    std::fs::write(&path, format!("{SHARDS}password_file: secret\n")).unwrap();
    let config = Config::load(&path).unwrap();
    assert!(config.listen.credentials.admit(b"tr0ub4dor") && !config.listen.credentials.admit(b"tr0ub4dor\n"));
    assert!(!format!("{config:?}").contains("tr0ub4dor"));
}

#[test]
fn a_file_that_is_not_there_is_told_by_name() {
    let error = Config::load(Path::new("/no/such/proxy.yaml")).unwrap_err().to_string();
    let expected = "/no/such/proxy.yaml: cannot be read: No such file or directory (os error 2); \
                    name a readable file with --config, or copy the documented sample `proxy.yaml`";
    assert_eq!(error, expected);
}

#[test]
fn what_check_prints_is_the_same_configuration() {
    let text = "topology: {static: {shards: [{name: a, address: 'h:1', slots: [0-9, 10-16383]}]}}\nworkers: 3\nisolation: relaxed\n";
    let sentinel = "topology: {static: {shards: [{name: a, sentinel: {master: m, sentinels: ['h:1', '[::1]:2']}}]}}\nworkers: 3\n";
    for text in [text, sentinel, "topology: {cluster: {seeds: ['h:1', '[::1]:2']}}\nworkers: 3\nlog: {level: warn, format: json}\n"] {
        let config = Config::parse(text, "proxy.yaml").unwrap();
        assert_eq!(Config::parse(&config.to_string(), "printed").unwrap(), config);
    }
    let secret = Config::parse(&format!("{SHARDS}password: tr0ub4dor\n"), "proxy.yaml").unwrap().to_string();
    assert!(secret.contains("password: \"***\"") && !secret.contains("tr0ub4dor"));
}

#[test]
fn values_may_be_written_as_people_and_templates_write_them() {
    let plain = "workers: 16\nisolation: relaxed\ntransactions: {allow_eviction: true, multi_key: split, wait_fsync: all}\n";
    let other = "workers: \"16\"\nisolation: RELAXED\ntransactions: {allow_eviction: 'True', multi_key: Split, wait_fsync: \"ALL\"}\n";
    let read = |text: &str| Config::parse(&format!("{SHARDS}{text}"), "proxy.yaml").unwrap();
    assert_eq!(read(other), read(plain));
    // Some readers of YAML take this for eight.
    assert!(error_beside_shards("workers: \"010\"").contains("not a whole number"));
}

#[test]
fn a_password_that_was_left_empty_is_refused_and_null_is_none() {
    for (text, place) in [
        ("password:", "2: password"),
        ("password: #tr0ub4dor", "2: password"),
        ("password_file: ''", "2: password_file"),
        ("upstream:\n  password:", "3: upstream.password"),
        ("upstream: {password_file: }", "2: upstream.password_file"),
    ] {
        assert_eq!(
            error_beside_shards(text),
            format!("proxy.yaml:{place}: the password is empty; fill it in, or remove the line to have none")
        );
    }
    for none in ["password: ~", "password: null\nupstream: {password: ~}"] {
        assert_eq!(Config::parse(&format!("{SHARDS}{none}"), "proxy.yaml"), Config::parse(SHARDS, "proxy.yaml"));
    }
}

#[test]
fn no_error_repeats_what_may_be_a_password() {
    const WORD: &str = "Tr0ub4dor";
    for line in [
        "password:Tr0ub4dor",
        "password:Tr0ub4dor\n  x: 1",
        "password: Tr0ub4dor: 1",
        "password: *Tr0ub4dor",
        "password: @Tr0ub4dor",
        "password: [Tr0ub4dor]",
        "password: {Tr0ub4dor: 1}",
        "password: \"Tr0ub4dor",
        "password_file: Tr0ub4dor",
        "Tr0ub4dor: 1",
        "Tr0ub4dor",
        "upstream: {username: weft, password:Tr0ub4dor}",
        "upstream: {username: weft, password: a, Tr0ub4dor}",
        "upstream: {password: a, b`Tr0ub4dor`: 1}",
        "upstream: Tr0ub4dor",
        "upstream:\n  - Tr0ub4dor",
        "upstream: {reply_timeout_ms: Tr0ub4dor}",
        "listen: Tr0ub4dor@127.0.0.1:6380",
        "admin: Tr0ub4dor",
        "workers: Tr0ub4dor",
        "isolation: Tr0ub4dor",
        "affinity: [Tr0ub4dor]",
        "affinity: ['{a}{Tr0ub4dor}']",
        "affinity: Tr0ub4dor",
        "transactions: {multi_key: Tr0ub4dor}",
        "transactions: {allow_eviction: Tr0ub4dor}",
    ] {
        let error = error_beside_shards(line);
        assert!(!error.to_lowercase().contains(&WORD.to_lowercase()), "{line}: {error}");
    }
    for shard in [
        "name: a, address: 'redis://:Tr0ub4dor@h:1'",
        "name: a, address: 'Tr0ub4dor@h:1'",
        "name: 'Tr0ub4dor!', address: 'h:1'",
        "Tr0ub4dor",
    ] {
        let error = error_of(&format!("topology: {{static: {{shards: [{{{shard}}}]}}}}"));
        assert!(!error.to_lowercase().contains(&WORD.to_lowercase()), "{shard}: {error}");
    }
}

#[test]
fn an_error_near_a_character_that_misleads_names_it() {
    for (text, expected) in [
        ("log:\n\tlevel: info", "3: a tab; YAML is indented with spaces; replace it by spaces"),
        ("workers:\u{a0}16\nisolation: strict", "2: a no-break space, U+00A0; type an ordinary one in its place"),
        ("listen: \u{201c}127.0.0.1:1\u{201d}", "2: a typographic quotation mark, U+201C; type an ordinary one in its place"),
        ("```", "2: a Markdown fence, ```, is no part of the configuration; remove this line, and the fence at the other end"),
    ] {
        assert_eq!(error_beside_shards(text), format!("proxy.yaml:{expected}"));
    }
}

#[test]
fn a_password_may_be_a_variable_and_check_names_it() {
    let read = |text: &str| Config::parse(&format!("{SHARDS}{text}\n"), "proxy.yaml");
    let config = read("password: ${PATH}\nlisten: ${CARGO_PKG_NAME}").unwrap_err().to_string();
    assert!(config.contains("listen: not an address"), "{config}");
    let config = read("password: ${PATH}").unwrap();
    assert!(config.listen.credentials.admit(std::env::var("PATH").unwrap().as_bytes()));
    assert!(config.to_string().contains("password: \"***\" # from the environment variable PATH\n"));
    assert!(read("password: 'a$${PATH}'").unwrap().listen.credentials.admit(b"a${PATH}"));
    for (key, remedy) in [("password", "the password"), ("workers", "the value"), ("admin", "the value")] {
        assert_eq!(
            error_beside_shards(&format!("{key}: ${{NO_SUCH_VARIABLE}}")),
            format!("proxy.yaml:2: {key}: there is no environment variable NO_SUCH_VARIABLE; set it, or write {remedy} itself")
        );
    }
}

#[test]
fn the_password_of_sentinels_is_not_shown_and_can_change() {
    let parse = |password: &str| {
        let shard = format!("{{name: a, sentinel: {{master: m, sentinels: ['h:1'], username: u, password: {password}}}}}");
        Config::parse(&format!("topology: {{static: {{shards: [{shard}]}}}}"), "proxy.yaml").unwrap()
    };
    let config = parse("tr0ub4dor");
    assert!(config.to_string().contains("username: \"u\", password: \"***\"}") && !format!("{config:?} {config}").contains("tr0ub4dor"));
    let (_, sentinel) = config.topology.sentinels().next().unwrap();
    assert!(sentinel.credentials.admit(b"tr0ub4dor"));
    assert_ne!(config, parse("other"));
}
