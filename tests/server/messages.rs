//! The mistakes of a new user, and what weft says about them.

use std::fs;

use clap::{CommandFactory as _, Parser as _};
use weft::cli::Cli;
use weft_settings::calendar::date_time;

use crate::support::{Authority, Client, Flavor, Operator, PATIENCE, Reply, Shards, Weft, eventually, eventually_some, reserved_port};

const SHARDS: &str = "topology: {static: {shards: [{name: a, address: 'unix:/missing/redis.sock'}]}}";
const CHECK: &str = "check --config proxy.yaml";

#[track_caller]
fn must_refuse(operator: &Operator, args: &str, told: &str) {
    let mut run = operator.begin(args);
    let code = run.must_exit().code();
    let log = run.log();
    assert!(code == Some(64) && log.contains(told) && !log.contains("sesame"), "{code:?}, and not `{told}`: {log}");
}

#[test]
fn an_error_in_the_file_says_how_to_write_it() {
    for (line, told) in [
        ("transactions.lease_ms: 3000", "transactions: {lease_ms: …}"),
        ("lease_ms: 3000", "transactions: {lease_ms: …}"),
        ("transactions: {multi_key.reads: split}", "transactions: {multi_key: {reads: …}}"),
        ("limits: {workers: 1}", "set `workers`"),
        ("upstream.sesame: 1", "unknown key with a dot"),
        ("transactions: {lease_ms: 2mb}", "not a whole number of milliseconds or a duration such as 5s"),
        ("replica_lag_ms_max: 1.5", "not a whole number of milliseconds"),
        ("limits: {bulk_bytes_max: 512s}", "not a whole number of bytes or a size such as 64mb"),
        ("affinity: [cart:{user}:*]", "quote it"),
        ("affinity:\n  - {user}:*", "quote it"),
        ("listen: [::1]:6380", "quote it"),
        ("password: *sesame", "quote it"),
        ("admin: 6380", "proxy.yaml:2: admin: it overlaps 127.0.0.1:6380 of `listen`"),
        ("listen: localhost:7\nadmin: 0.0.0.0:7", "admin: it overlaps"),
        ("listen: [7, localhost:7]", "localhost:7 overlaps 127.0.0.1:7"),
        ("listen: /a\nhand_over: /a", "hand_over: it overlaps"),
    ] {
        must_refuse(&Operator::with(&format!("{SHARDS}\n{line}\n")), CHECK, told);
    }
}

#[test]
fn listen_and_admin_take_the_same_forms() {
    for (lines, shown) in [
        ("listen: 7000", "127.0.0.1:7000"),
        ("admin: localhost:7000", "127.0.0.1:7000"),
        ("listen: [7000, '[::]:7000']\npassword: p", "[::]:7000"),
        ("listen: 7000\nadmin: 127.0.0.2:7000", "127.0.0.2:7000"),
    ] {
        assert!(Operator::with(&format!("{SHARDS}\n{lines}")).must_run(CHECK).contains(shown), "{lines}");
    }
}

#[test]
fn a_wrong_acl_rule_is_named_unless_it_may_be_a_password() {
    let operator = Operator::with(&format!("{SHARDS}\nacl_file: users.acl"));
    for (rules, told) in [
        ("on >sesame alkeys", "users.acl:1: Error in applying operation 'alkeys': Syntax error"),
        ("on cart:*", "'cart:*'"),
        ("allkeys ~a", "'~a'"),
        ("(+get %X~a)", "'(+get %X~a)'"),
        ("on sesame", "rule 2 after the user's name: Syntax error"),
        ("(+get >sesame)", "rule 1 after"),
    ] {
        fs::write(operator.path("users.acl"), format!("user app {rules}")).unwrap();
        must_refuse(&operator, CHECK, told);
    }
}

#[test]
fn a_value_without_its_option_gets_a_tip() {
    let operator = Operator::with("");
    must_refuse(&operator, "proxy.yaml", "use '--config proxy.yaml'");
    must_refuse(&operator, "--config proxy.yaml doctor", "a command comes before its options");
    must_refuse(&operator, "check proxy.yaml", "use '--config proxy.yaml'");
    must_refuse(&operator, "redis://:sesame@host", "use '--upstream redis://***@host'");
}

#[test]
fn each_help_has_examples_that_are_understood() {
    let weft = Cli::command();
    for command in weft.get_subcommands().chain([&weft]) {
        let examples = command.get_after_help().unwrap_or_else(|| panic!("{} has no example", command.get_name())).to_string();
        for line in examples.lines().skip(1) {
            assert!(Cli::try_parse_from(line.split_whitespace().take_while(|word| *word != ">")).is_ok(), "{line}");
        }
    }
}

#[test]
fn a_compressed_file_is_not_called_damaged() {
    let operator = Operator::with(SHARDS);
    fs::write(operator.path("dump.rdb.gz"), b"\x1f\x8b\x08\0").unwrap();
    operator.must_fail("restore --from dump.rdb.gz", "dump.rdb.gz is compressed; unpack it with `gzip -dc`");
    fs::write(operator.path("dump.zst"), zstd::encode_all(&b"REDIS0010"[..], 1).unwrap()).unwrap();
    operator.must_fail("backup --verify dump.zst", "`zstd -dc`");
}

#[test]
fn the_file_and_config_set_know_the_same_log_levels() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    for (own, of_redis) in [("error", "nothing"), ("warn", "warning"), ("info", "notice")] {
        client.must_ok(&format!("CONFIG SET loglevel {own}"));
        client.must_reply("CONFIG GET loglevel", Reply::array(["loglevel", of_redis]));
        let shown = Operator::with(&format!("{SHARDS}\nlog: {{level: {of_redis}}}")).must_run(CHECK);
        assert!(shown.contains(&format!("level: {own}\n")), "{shown}");
    }
}

#[test]
fn an_option_for_a_time_takes_a_unit() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let operator = Operator::of(&shards);
    operator.must_run("backup --hold-ms 5s --to b");
    must_refuse(&operator, "backup --hold-ms 2m --to c", "120000 milliseconds is not between 10 and 60000");
    must_refuse(&operator, "advise --seconds 1500ms", "not a whole number of seconds");
}

#[test]
fn the_doctor_fails_for_an_acl_file_with_which_weft_would_not_start() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let operator = Operator::with(&format!("topology: {}\nacl_file: users.acl", shards.topology()));
    fs::write(operator.path("users.acl"), "user app on >sesame +@all\n").unwrap();
    operator.must_run("doctor --config proxy.yaml");
    fs::write(operator.path("users.acl"), "user app on >sesame +@nonsense\n").unwrap();
    must_refuse(&operator, "doctor --config proxy.yaml", "users.acl");
}

#[test]
fn acl_and_pem_files_from_windows_are_read() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let authority = Authority::new();
    let (certificate, key) = authority.certificate();
    let operator = Operator::with(&format!(
        "topology: {}\nacl_file: users.acl\nupstream: {{tls: true, tls_cert_file: pem, tls_ca_cert_file: pem}}",
        shards.topology()
    ));
    let encodings: [fn(&str) -> Vec<u8>; 3] = [
        |text| text.into(),
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    for encode in encodings {
        fs::write(operator.path("users.acl"), encode("\u{feff}user app on >Zürich +@all\r\n")).unwrap();
        fs::write(operator.path("pem"), encode(&format!("\u{feff}{certificate}{key}"))).unwrap();
        operator.must_run(CHECK);
        let weft = Weft::setup(&shards).set("acl_file", operator.path("users.acl")).start();
        weft.client().must_ok("AUTH app Zürich");
    }
    fs::write(operator.path("users.acl"), b"user app on ~binary\xFF*").unwrap();
    operator.must_run(CHECK);
    fs::write(operator.path("users.acl"), b"\xFF\xFE\0\0u\0\0\0").unwrap();
    must_refuse(&operator, CHECK, "UTF-32; save it as UTF-8");
}

#[test]
fn options_override_the_file_and_pass_the_same_checks() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let operator = Operator::with(&format!("topology: {}\nlisten: 7\nadmin: 8", shards.topology()));
    must_refuse(&operator, &format!("{CHECK} --listen 9,0.0.0.0:10"), "--listen: 0.0.0.0:10 is open to other machines");
    must_refuse(&operator, &format!("{CHECK} --admin 7"), "--admin: it overlaps");
    must_refuse(&operator, &format!("{CHECK} --admin sesame"), "--admin: not an IP address");

    let (listen, _listen_reservation) = reserved_port();
    let (admin, _admin_reservation) = reserved_port();
    let weft = operator.begin(&format!("--config proxy.yaml --listen {listen} --admin {admin}"));
    let mut client = eventually_some(PATIENCE, "weft listens", || Client::try_connect(([127, 0, 0, 1], listen).into()).ok());
    client.call("WEFT RELOAD");
    assert!(weft.log().contains("was reloaded") && !weft.log().contains("need a restart"), "{}", weft.log());
    assert_eq!(crate::support::answer_at(([127, 0, 0, 1], admin).into(), "GET /metrics", "Host: weft\r\n").0, 200);
}

#[test]
fn the_rules_that_a_reshard_prints_can_be_copied_into_the_file() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let _weft = Weft::start(&shards);
    let operator = Operator::of(&shards);
    for (option, line) in [("--affinity", r#"affinity: ["cart:{id}:*"]"#), ("--remove-affinity", "affinity: []")] {
        let printed = operator.must_run(&format!("reshard --hold-ms 5000 {option} cart:{{id}}:*"));
        assert_eq!(printed.lines().last(), Some(line));
        fs::write(operator.path("proxy.yaml"), format!("topology: {}\n{line}", shards.topology())).unwrap();
        assert!(!operator.must_run(&format!("{CHECK} --shards")).contains("other rules"));
    }
}

#[test]
fn a_guessed_command_for_serving_is_not_taken_for_restore() {
    let operator = Operator::with("");
    for args in ["serve", "start --config proxy.yaml", "--config proxy.yaml run"] {
        let mut run = operator.until(args, "weft serves without a command");
        assert_eq!(run.must_exit().code(), Some(64));
        assert!(!run.log().contains("restore"), "{}", run.log());
    }
}

#[test]
fn a_backup_tells_its_time_as_a_date() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let operator = Operator::of(&shards);
    operator.must_run("backup --hold-ms 5000 --to b");
    let printed = operator.must_run("backup --verify b");
    assert!(printed.contains("it shows the data as of 20") && printed.contains(" UTC. "), "{printed}");
    assert_eq!(date_time(951_868_799).unwrap(), "2000-02-29 23:59:59 UTC");
    assert_eq!(date_time(u64::MAX), None);
}

#[test]
fn an_invisible_character_in_any_password_is_named() {
    let sentinel = "topology: {static: {shards: [{name: a, sentinel: {master: m, sentinels: ['127.0.0.1:1'], password_file: secret}}]}}";
    for (file, key) in [
        (format!("{SHARDS}\npassword_file: secret"), "`"),
        (format!("{SHARDS}\nupstream: {{password_file: secret}}"), "upstream."),
        (format!("{SHARDS}\npassword: own\nupstream: {{overrides: [{{addresses: ['new:*'], password_file: secret}}]}}"), "overrides[0]."),
        (sentinel.to_owned(), "sentinel."),
    ] {
        let operator = Operator::with(&file);
        for (text, told) in [
            ("sesame \r\n", "ends with a space"),
            (" sesame", "begins with a space"),
            ("sesame\n  \n", "has a second line"),
            ("sesame\t\n", "has a tab"),
            ("sesame\u{200b}", "has an invisible character, U+200B"),
            ("sesame\u{fe0f}", "has an invisible character, U+FE0F"),
            ("\u{3164}sesame", "has an invisible character, U+3164"),
        ] {
            fs::write(operator.path("secret"), text).unwrap();
            let log = operator.must_run(CHECK);
            assert!(log.contains(&format!("{key}password_file`: the password {told}")) && !log.contains("sesame"), "{log}");
        }
        fs::write(operator.path("secret"), "open sesame\r\n\n").unwrap();
        assert!(!operator.must_run(CHECK).contains("the password"));
    }
}

#[test]
fn a_password_keeps_its_invisible_character_and_the_log_says_so() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "sesame ").unwrap();
    let mut weft = Weft::setup(&shards).set("password_file", file.path().display()).start();
    weft.client().must_ok(&["AUTH", "sesame "]);
    fs::write(&file, "sesame\t").unwrap();
    for told in ["ends with a space", "has a tab"] {
        weft.client().call("AUTH sesame");
        eventually(PATIENCE, told, || weft.process().log().contains(told));
    }
}

#[test]
fn acl_load_warns_of_an_invisible_character() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut weft = Weft::setup(&shards).set("acl_file", file.path().display()).start();
    fs::write(&file, "user a on >sesame\u{a0} ~* +@all\n").unwrap();
    weft.client().must_ok("ACL LOAD");
    weft.client().must_ok(&["AUTH", "a", "sesame\u{a0}"]);
    eventually(PATIENCE, "weft warns", || weft.process().log().contains(":1: a name, password or pattern has a no-break space"));
}

#[test]
fn an_invisible_character_in_an_acl_file_is_named() {
    let operator = Operator::with(&format!("{SHARDS}\nacl_file: users.acl"));
    for line in ["user_a on", "_", "user a on_>sesame", "user a on_", "user a (+get)_"] {
        fs::write(operator.path("users.acl"), line.replace('_', "\u{a0}")).unwrap();
        must_refuse(&operator, CHECK, "(it has a no-break space, U+00A0)");
    }
    fs::write(operator.path("users.acl"), "# \u{a0}\nuser a\ton >sesame\u{a0}~*\r\n").unwrap();
    let log = operator.must_run(CHECK);
    assert!(log.contains("users.acl:2: a name, password or pattern has a no-break space"), "{log}");
    assert!(!log.contains("users.acl:1") && !log.contains("sesame"), "{log}");
}
