//! Hot path: reads from a client's socket.

use std::io;
use std::task::{Context, Poll, ready};

use bytes::BufMut;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::task::coop;

/// Appends what has arrived to `into`. If there is nothing, the task of `cx` is woken when something arrives.
///
/// This does what [`TcpStream::poll_read`](tokio::io::AsyncRead) does, in fewer instructions. A task that runs because input has arrived
/// need not first register for it.
#[inline(always)]
pub(super) fn poll_receive(stream: &TcpStream, into: &mut impl BufMut, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
    // A session that always has something to read must not starve the others.
    let budget = ready!(coop::poll_proceed(cx));
    let room = into.chunk_mut().len();
    loop {
        let mut received = 0;
        let read = stream.try_io(Interest::READABLE, || {
            received = stream.try_read_buf(into)?;
            // A read that does not fill the buffer has emptied the socket (epoll(7)). `WouldBlock` tells tokio so.
            if received > 0 && received < room { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        });
        match read {
            Err(error) if received == 0 && error.kind() == io::ErrorKind::WouldBlock => ready!(stream.poll_read_ready(cx))?,
            Err(error) if received == 0 => return Poll::Ready(Err(error)),
            Ok(()) | Err(_) => {
                budget.made_progress();
                return Poll::Ready(Ok(received));
            }
        }
    }
}
