//! Consumer groups of streams on several shards.

use std::collections::BTreeSet;
use std::thread;

use crate::support::{Reply, on_each};

#[test]
fn a_read_for_a_group_over_shards_takes_from_all_streams_or_from_none() {
    on_each(|stage| {
        stage.must_agree(
            "XADD X 1-0 f v; XADD Y 1-0 f v; XGROUP CREATE X g 0; XREADGROUP GROUP g c STREAMS X Y > >; XPENDING X g; XREADGROUP GROUP g c \
             STREAMS X Z > >; XPENDING X g; XGROUP CREATE Y g 0; XREADGROUP GROUP g c COUNT 1 STREAMS X Y > >; XPENDING X g; XPENDING Y g; \
             XREADGROUP GROUP g c STREAMS X Y > >; XREADGROUP GROUP g c STREAMS X Y 0 0",
        );
    });
}

#[test]
fn such_a_read_without_a_group_gets_the_error_of_a_server() {
    on_each(|stage| {
        stage.must_agree(
            "XADD X 1-0 f v; XREADGROUP COUNT 1 NOACK STREAMS X Y > >; XREADGROUP COUNT 1 BLOCK 1 STREAMS X Y > >; \
             XREADGROUP GRUOP g c STREAMS X Y > >; XREADGROUP COUNT 1 STREAMS X Y > >",
        );
    });
}

#[test]
fn such_a_read_breaks_no_watch_of_a_stream_that_expires_soon() {
    on_each(|stage| {
        stage.must_agree(
            "XADD X 1-0 f v; XADD Y 1-0 f v; XGROUP CREATE X g 0; XGROUP CREATE Y g 0; EXPIRE X 14; WATCH X Y; \
             XREADGROUP GROUP g c BLOCK 1 STREAMS X Y > >; MULTI; XLEN X; XLEN Y; EXEC; PERSIST X",
        );
    });
}

#[test]
fn what_a_group_has_done_outlasts_commands_that_compute_on_copies() {
    const ENTRIES: usize = 60;
    on_each(|stage| {
        let [stream, copy, other] = stage.keys();
        let mut client = stage.client();
        client.must_ok(&format!("XGROUP CREATE {stream} g 0 MKSTREAM"));
        for n in 1..=ENTRIES {
            client.must_bulk(&format!("XADD {stream} {n}-0 f v"), &format!("{n}-0"));
        }
        let mut reader = stage.client();
        let taken = thread::scope(|scope| {
            let reading = scope.spawn(|| {
                let mut taken = BTreeSet::new();
                while taken.len() < ENTRIES {
                    let Reply::Array(streams) = reader.call(&format!("XREADGROUP GROUP g c COUNT 1 STREAMS {stream} >")) else { break };
                    let Some(Reply::Array(pair)) = streams.first() else { panic!("{streams:?}") };
                    let Some(Reply::Array(entries)) = pair.get(1) else { panic!("{pair:?}") };
                    let Some(Reply::Array(entry)) = entries.first() else { panic!("{entries:?}") };
                    let Some(Reply::Bulk(id)) = entry.first() else { panic!("{entry:?}") };
                    let id = String::from_utf8_lossy(id).into_owned();
                    reader.must_int(&format!("XACK {stream} g {id}"), 1);
                    assert!(taken.insert(id.clone()), "{id} came twice");
                }
                taken.len()
            });
            while !reading.is_finished() {
                client.must_int(&format!("COPY {stream} {copy} REPLACE"), 1);
                // A script may write the stream, so weft writes back the stream's new state.
                client.must_int(
                    &format!("EVAL redis.call('SET',KEYS[2],1)return(redis.call('XDEL',KEYS[1],'9999-0')) 2 {stream} {other}"),
                    0,
                );
            }
            reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        assert_eq!(taken, ENTRIES);
        let nothing = Reply::Array(vec![Reply::Integer(0), Reply::Nil, Reply::Nil, Reply::NilArray]);
        client.must_reply(&format!("XPENDING {stream} g"), nothing);
    });
}
