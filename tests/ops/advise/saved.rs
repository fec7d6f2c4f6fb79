//! Logs as people save, pack and paste them.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use weft_routing::slot_map::Mode;

use super::{CART, advice, analysed, for_users, log, must_note, of_text};
use crate::support::Operator;

const COMMANDS: &str = r#"GET a; MULTI; SET b \x00\"\\; SET c 1; EXEC; GET d"#;

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn of_file(bytes: &[u8]) -> Value {
    let operator = Operator::with("listen: 6380");
    std::fs::write(operator.path("saved"), bytes).unwrap();
    serde_json::from_str(&operator.must_run("advise --json --from saved")).unwrap()
}

#[test]
fn what_tools_put_around_each_line_changes_nothing() {
    let text = log(COMMANDS);
    let forms: [fn(&str) -> String; 10] = [
        |line| format!("+{line}\r"),
        |line| format!("\u{feff}{line}"),
        |line| format!("{line}^C$ "),
        |line| format!("2024-05-01T10:00:00.123456789Z {line}"),
        |line| format!("\x1b[36mredis-1  |\x1b[0m {line}\x1b[0m"),
        |line| format!("10:00:00.123 [pod/redis-0 main] {line}"),
        |line| format!("monitor.log:17:{line}"),
        |line| line.replace("GET", "\x1b[01;31m\x1b[KGET\x1b[m\x1b[K"),
        |line| line.replace("\"GET\" ", "\u{201c}GET\u{201d}\u{a0}"),
        |line| json!({"log": format!("{line}\n"), "stream": "stdout"}).to_string(),
    ];
    for form in forms {
        let saved = String::from_iter(text.lines().map(|line| form(line) + "\n"));
        assert_eq!(of_text(&format!("OK\n{saved}\n^C")), of_text(&text), "{saved}");
    }
    assert_eq!(of_text(text.trim_end()), of_text(&text));
}

#[test]
fn a_file_may_be_compressed_or_in_utf_16() {
    let text = format!("\u{feff}OK\n{}", log(COMMANDS)).replace('\n', "\r\n");
    let expected = of_file(text.as_bytes());
    let little = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    let big = Vec::from_iter(text.encode_utf16().flat_map(u16::to_be_bytes));
    let (head, tail) = text.as_bytes().split_at(100);
    for bytes in [[gzip(head), gzip(tail)].concat(), zstd::encode_all(text.as_bytes(), 1).unwrap(), gzip(&little), little, big] {
        assert_eq!(of_file(&bytes), expected);
    }
}

#[test]
fn an_interrupted_gzip_is_read_as_far_as_it_goes() {
    let packed = gzip(log(&for_users(CART)).as_bytes());
    let report = of_file(&packed[..packed.len() * 3 / 4]);
    assert!((100..300).contains(&report["requests"].as_u64().unwrap()), "{report}");
    must_note(&report, "The compressed file is incomplete");
}

#[test]
fn other_lines_are_skipped_and_counted() {
    let text = log(COMMANDS);
    let report = of_file(format!("$ redis-cli monitor\nOK\n{text}command terminated with exit code 124\n").as_bytes());
    assert_eq!(report["requests"], 3);
    must_note(&report, "Skipped 2 lines");
    for wrong in ["secret", "1.5 [0 a] \"GET\" \"secret", "1.5 [0 a] \"GET\" secret", "1.5 \"secret\"", "1.5 [0 a] \"\\secret\""] {
        let report = of_text(&format!("OK\r\n{text}{wrong}\n{text}"));
        assert_eq!(report["requests"], 6);
        must_note(&report, "not from MONITOR: line 8.");
        assert!(!report.to_string().contains("secret"), "{report}");
    }
}

#[test]
fn a_log_may_be_cut_anywhere() {
    let text = log(COMMANDS);
    for cut in text.find('\n').unwrap()..text.trim_end().rfind('\n').unwrap() {
        assert_eq!(of_text(&text[..cut])["requests"], 1, "{}", &text[..cut]);
        assert!(of_text(&text[cut..])["shapes"].to_string().contains(r#"["d"]"#), "{}", &text[cut..]);
    }
    assert_eq!(advice(&format!("SET large {} EX 5; GET large", "x".repeat(3 << 20)))["requests"], 2);
    let shortened = of_text(&log("SET a long; SET b long; GET a").replace("long\"", "lo..."));
    assert_eq!(shortened["requests"], 3);
    must_note(&shortened, "2 of the lines ended inside a value");
    assert_eq!(advice("MULTI; SET a 1; MULTI; SET b 1; EXEC")["shapes"][0]["keys"], json!(["b"]));
}

#[test]
fn a_log_may_lack_clients_or_microseconds() {
    let old = of_text(&log(COMMANDS).replace("[0 [::1]:5000] ", ""));
    assert_eq!(old["requests"], 3);
    must_note(&old, "does not tell some clients apart");
    let coarse = of_text(&"10:00:00.123 [0 10.0.0.1:5000] \"SET\" \"a\" \"1\"\n".repeat(9));
    assert_eq!(coarse["differences"], json!([]));
    must_note(&coarse, "lack microseconds");
}

#[test]
fn a_refusal_names_the_remedy() {
    let error = analysed((log("GET a") + "secret\nsecret\n").as_bytes(), Mode::Static).unwrap_err();
    assert!(error.starts_with("line 2 ") && error.contains("redis-cli monitor > FILE") && !error.contains("secret"), "{error}");
    let error = weft_ops::read_log(&b"PK\x03\x04"[..]).err().unwrap();
    assert!(error.to_string().contains("unzip -p FILE"), "{error}");
}

#[test]
fn no_damage_to_a_line_costs_the_report() {
    let mut random = fastrand::Rng::with_seed(1);
    let good = log(COMMANDS);
    let mut text = good.repeat(400).into_bytes();
    for _ in 0..300 {
        let mut damaged = good.clone().into_bytes();
        for _ in 0..12 {
            let at = random.usize(..damaged.len());
            damaged[at] = *random.choice(b" []\"\\.9x\x1b\xff\0").unwrap();
        }
        text.extend(damaged);
    }
    assert!(json!(analysed(&text, Mode::Static).unwrap())["requests"].as_u64().unwrap() >= 1200);
}

#[test]
fn a_csv_export_gives_the_same_report() {
    let plain = log(&for_users(r#"MSET cart:$:items  cart:$:note a,\"b\""#));
    let export = String::from_iter(plain.lines().map(|line| format!("\"redis\",\"{}\",\"stdout\"\r\n", line.replace('"', "\"\""))));
    assert_eq!(of_text(&export), of_text(&plain));
}
