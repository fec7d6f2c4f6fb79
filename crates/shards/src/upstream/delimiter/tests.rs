//! What senders get of replies with delimiters, however the bytes arrive.

#![expect(clippy::unwrap_used, reason = "tests")]

use bytes::BytesMut;
use weft_redis::resp::Request;

use super::*;

/// The frames that the sender of `commands` gets if the server sends `replies`, in which each `@` is the word of the next delimiter.
fn frames(commands: &[&str], replies: &str, step: usize) -> Vec<String> {
    let requests: Vec<Request> = commands.iter().map(|command| Request::new(&Vec::from_iter(command.split(' ')))).collect();
    let (mut plan, mut cutter) = (Plan::of(&requests), Cutter::default());
    let mut words = plan.delimiters.iter().map(|(_, delimiter)| Words::of(delimiter).last().unwrap());
    let replies: Vec<u8> =
        replies.bytes().flat_map(|byte| if byte == b'@' { words.next().unwrap().to_vec() } else { vec![byte] }).collect();
    let (mut buf, mut frames) = (BytesMut::new(), Vec::new());
    for piece in replies.chunks(step) {
        buf.extend_from_slice(piece);
        loop {
            if !cutter.has_cut() {
                cutter.expect(plan.cuts.pop_front_if(|(index, _)| *index == frames.len()).map(|(_, cut)| cut));
            }
            let Some(len) = cutter.scan(&buf).unwrap() else { break };
            frames.extend(cutter.mend(buf.split_to(len)).unwrap().map(|(frame, _)| String::from_utf8(frame.to_vec()).unwrap()));
        }
    }
    assert!(buf.is_empty());
    frames
}

#[test]
fn all_bytes_before_a_delimiter_are_one_frame() {
    let malformed = "-ERR the shard's reply is malformed\r\n";
    for (sent, mended) in [
        ("$3\r\na\r\n\r\n", "$3\r\na\r\n\r\n"),
        ("-ERR a\r\n+b\r\n", "-ERR a  +b\r\n"),
        ("+OK\r\n$999999\r\n", "+OK  $999999\r\n"),
        ("-ERR a\nb\r\n", "-ERR a b\r\n"),
        ("*1\r\n+a\r\n*2\r\n:1\r\n", malformed),
        ("#x\r\n", malformed),
    ] {
        for step in [1, 7, 1000] {
            let alone = format!("{sent}-ERR unknown command '@'\r\n:7\r\n");
            assert_eq!(frames(&["module.get a", "GET b"], &alone, step), [mended, ":7\r\n"]);
            let queued = format!("+OK\r\n{}*5\r\n:1\r\n{sent}$39\r\n@\r\n:2\r\n$39\r\n@\r\n:7\r\n", "+QUEUED\r\n".repeat(5));
            let found = frames(&["MULTI", "GET a", "module.get a", "GET b", "EXEC", "GET c"], &queued, step);
            assert_eq!(found[4..], [format!("*3\r\n:1\r\n{mended}:2\r\n"), ":7\r\n".to_owned()]);
        }
    }
}

#[test]
fn a_part_of_a_split_array_ends_with_its_own_elements() {
    let delimiters = [(1, Delimiter::new()), (3, Delimiter::new()), (6, Delimiter::new())];
    let word = str::from_utf8(&delimiters[1].1.0).unwrap();
    for (elements, trailing) in [(1..3, ""), (1..5, "$9\r\n123456789\r\n*1\r\n:2\r\n")] {
        let sent = format!(":1\r\n-ERR a\r\n+b\r\n$39\r\n{word}\r\n{trailing}");
        // The connection may give the part up after any byte.
        for kept in 0..=sent.len() {
            let mut cutter = Cutter::default();
            cutter.expect(Some(Cut::of_elements(elements.clone(), &delimiters)));
            let mut buf = BytesMut::new();
            for (at, byte) in sent.bytes().enumerate() {
                buf.extend_from_slice(&[byte]);
                let has_ended = if at < kept { cutter.scan(&buf).unwrap().is_some() } else { cutter.skip(&mut buf).unwrap() };
                assert_eq!(has_ended, at + 1 == sent.len());
            }
            if kept == sent.len() {
                assert_eq!(cutter.mend(buf).unwrap().unwrap().0, format!(":1\r\n-ERR a  +b\r\n{trailing}"));
            }
            assert_eq!(cutter.scan(b"*1\r\n:7\r\n:8\r\n").unwrap(), Some(8));
        }
    }
}

#[test]
fn an_exec_that_runs_nothing_has_no_delimiter() {
    for reply in ["*-1\r\n", "_\r\n", "-EXECABORT\r\n"] {
        let found = frames(&["MULTI", "EVAL x 0", "EXEC"], &format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n{reply}"), 1);
        assert_eq!(found, ["+OK\r\n", "+QUEUED\r\n", reply]);
    }
}

#[test]
fn values_with_line_breaks_need_no_delimiter() {
    let needs = |command: &str| needs_any(&[Request::new(&Vec::from_iter(command.split(' ')))]);
    assert!(!["SET \r\n \r\n EX 1", "HSET k \r\n \r\n", "XINFO STREAM k", "SCRIPT EXISTS a", "INFO"].into_iter().any(needs));
    assert!(["SET k v \r\n", "XINFO STREAM \r\n", "OBJECT NEW k", "FUNCTION LIST", "EVALSHA a 0", "JSON.GET k"].into_iter().all(needs));
}
