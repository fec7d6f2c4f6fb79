//! Which writes go in one batch.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::cell::RefCell;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::thread;

use bytes::BytesMut;
use tokio::runtime::{Builder, LocalOptions};
use weft_redis::resp::{Limits, Proto, Request, RequestDecoder};
use weft_settings::config::UpstreamConfig;

use super::*;
use crate::upstream::pipeline::shared::tests::beside;
use crate::upstream::{Handshake, Node};

/// Records what it is told.
#[derive(Default)]
struct Recorder(RefCell<(Vec<String>, Option<Waker>)>);

impl ReplySink for Recorder {
    fn frame(&self, _ticket: u64, frame: &[u8]) {
        let mut told = self.0.borrow_mut();
        told.0.push(String::from_utf8(frame.to_vec()).unwrap());
        told.1.take().into_iter().for_each(Waker::wake);
    }
    fn failed(&self, _ticket: u64, error: UpstreamError) {
        unreachable!("{error}");
    }
    fn declined(&self, _ticket: u64) {
        unreachable!();
    }
}

/// A shard whose lock set is empty. It answers each write with the size of its batch.
fn shard() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        let (mut decoder, mut input, mut buf, mut queued) = (RequestDecoder::new(), BytesMut::new(), [0; 4096], 0);
        while let Ok(received @ 1..) = client.read(&mut buf) {
            input.extend_from_slice(&buf[..received]);
            while let Some(request) = decoder.decode(&mut input, &Limits::default()).unwrap() {
                let reply = match request.arg(0) {
                    b"INCR" => {
                        queued += 1;
                        "+QUEUED\r\n".to_owned()
                    }
                    b"EXEC" => {
                        let batch = std::mem::take(&mut queued);
                        format!("*{batch}\r\n{}", format!(":{batch}\r\n").repeat(batch))
                    }
                    b"EXISTS" => ":0\r\n".to_owned(),
                    _ => "+OK\r\n".to_owned(),
                };
                client.write_all(reply.as_bytes()).unwrap();
            }
        }
    });
    address
}

#[test]
fn a_write_waits_for_those_whose_sockets_have_something() {
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();
    runtime.block_on(async {
        let address = shard().to_string().parse().unwrap();
        let node = Node::new(address, None, Handshake::default(), UpstreamConfig::default(), Arc::new(WorkerMetrics::default()));
        let tail =
            [Request::new(&["WATCH", "lock_set"]), Request::new(&["EXISTS", "lock_set"])].map(|request| request.bytes().to_vec()).concat();
        let (conn, recorder) = (WriteBatcher::open(node.link(0, Proto::Resp2), tail.into()), Rc::new(Recorder::default()));
        while !conn.is_ready() {
            tokio::task::yield_now().await;
        }
        let write = {
            let (conn, recorder) = (Rc::clone(&conn), Rc::clone(&recorder));
            move || conn.send(Rc::<Recorder>::clone(&recorder), 0, 1, |out| out.extend_from_slice(Request::new(&["INCR", "key"]).bytes()))
        };
        beside(write.clone(), write).await;
        poll_fn(|cx| {
            let mut told = recorder.0.borrow_mut();
            told.1 = Some(cx.waker().clone());
            if told.0.len() < 2 { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        assert_eq!(recorder.0.borrow().0, [":2\r\n", ":2\r\n"]);
        conn.close();
    });
}
