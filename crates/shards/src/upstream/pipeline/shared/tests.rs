//! Which requests leave together, seen at what is still buffered when another task runs.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use tokio::io::AsyncReadExt;
use tokio::task::{LocalSet, spawn_local};
use weft_metrics::WorkerMetrics;
use weft_redis::resp::Proto;
use weft_settings::config::UpstreamConfig;

use super::*;
use crate::upstream::{Handshake, Node, call};

/// Counts its replies.
#[derive(Default)]
struct Replies(Cell<u32>, Cell<Option<Waker>>);

impl ReplySink for Replies {
    fn frame(&self, _ticket: u64, _frame: &[u8]) {
        self.0.set(self.0.get() + 1);
        self.1.take().into_iter().for_each(Waker::wake);
    }
    fn failed(&self, _ticket: u64, error: UpstreamError) {
        unreachable!("{error}");
    }
    fn declined(&self, _ticket: u64) {
        unreachable!();
    }
}

impl Replies {
    async fn are(&self, count: u32) {
        poll_fn(|cx| {
            self.1.set(Some(cx.waker().clone()));
            if self.0.get() < count { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }
}

/// A server that answers each request with PONG, the handshake included, on one connection after the other.
fn pongs() -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut buf = [0; 4096];
            while let Ok(received @ 1..) = client.read(&mut buf) {
                let requests = buf[..received].iter().filter(|byte| **byte == b'*').count();
                client.write_all(&b"+PONG\r\n".repeat(requests)).unwrap();
            }
        }
    });
    address
}

/// Runs `first`, and `second` from a task whose socket had data before that.
pub(in crate::upstream) async fn beside<T: 'static>(first: impl FnOnce(), second: impl FnOnce() -> T + 'static) -> T {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (socket, _) = listener.accept().unwrap();
    socket.set_nonblocking(true).unwrap();
    let mut socket = tokio::net::TcpStream::from_std(socket).unwrap();
    let session = spawn_local(async move {
        socket.read_u8().await.unwrap();
        second()
    });
    tokio::task::yield_now().await;
    client.write_all(b"x").unwrap();
    first();
    session.await.unwrap()
}

/// How many bytes of the first `requests` are still buffered when another request comes from a socket that had data before they were made.
fn waiting_behind(pace: FlushPolicy, requests: usize) -> usize {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async move {
        let address = pongs().to_string().parse().unwrap();
        let node = Node::new(address, None, Handshake::default(), UpstreamConfig::default(), Arc::new(WorkerMetrics::default()));
        let (conn, replies) = (SharedConn::open(node.link(0, Proto::Resp2), pace), Rc::new(Replies::default()));
        let ping = |conn: &SharedConn, replies: &Rc<Replies>| {
            assert!(conn.send(Rc::<Replies>::clone(replies), 0, 1, |out| out.extend_from_slice(PING)));
        };
        ping(&conn, &replies);
        replies.are(1).await;

        let waiting = beside(|| (0..requests).for_each(|_| ping(&conn, &replies)), {
            let (conn, replies) = (Rc::clone(&conn), Rc::clone(&replies));
            move || {
                let waiting = conn.state.borrow().out.len();
                ping(&conn, &replies);
                waiting
            }
        });
        let waiting = waiting.await;
        replies.are(requests as u32 + 2).await;
        conn.close();
        waiting
    })
}

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

#[test]
fn a_few_requests_wait_for_those_whose_sockets_have_something_and_many_do_not() {
    assert_eq!(waiting_behind(FlushPolicy::Coalesce, 2), 2 * PING.len());
    assert_eq!(waiting_behind(FlushPolicy::Coalesce, 80), 0);
    assert_eq!(waiting_behind(FlushPolicy::Immediate, 2), 0);
}

/// Runs `test` with a connection to a server that answers PONG.
fn with_conn(test: impl AsyncFnOnce(Rc<SharedConn>)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let address = pongs().to_string().parse().unwrap();
        let node = Node::new(address, None, Handshake::default(), UpstreamConfig::default(), Arc::new(WorkerMetrics::default()));
        tokio::time::timeout(std::time::Duration::from_secs(20), test(node.shared(0, Proto::Resp2))).await.unwrap();
    });
}

#[test]
fn a_call_without_requests_takes_no_reply() {
    with_conn(async |conn| {
        assert_eq!(call(&conn, &[] as &[Request]).await, Ok(Vec::new()));
        assert_eq!(call(&conn, &[Request::new(&["PING"])]).await.unwrap(), ["+PONG\r\n"]);
    });
}

#[test]
fn a_count_that_overflows_ends_the_connection_and_the_next_request_makes_another() {
    with_conn(async |conn| {
        let ping = [Request::new(&["PING"])];
        conn.state.borrow_mut().answered = u64::MAX;
        assert_eq!(call(&conn, &ping).await, Err(UpstreamError::MaybeApplied));
        conn.state.borrow_mut().answered = 0;
        assert_eq!(call(&conn, &ping).await.unwrap(), ["+PONG\r\n"]);
    });
}

#[test]
fn a_node_that_was_left_gives_a_late_call_back_at_once() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let (address, vacant) = (pongs().to_string().parse().unwrap(), PrimaryTerm::new(None, None, Arc::default()));
        let node = Node::new(address, Some(vacant), Handshake::default(), UpstreamConfig::default(), Arc::default());
        node.close();
        let (conn, ping) = (node.shared(0, Proto::Resp2), [Request::new(&["PING"])]);
        assert_eq!(futures::FutureExt::now_or_never(call(&conn, &ping)), Some(Err(UpstreamError::NotSent)));
    });
}
