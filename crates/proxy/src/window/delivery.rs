//! Hot path: decides which task writes the replies to the client.
//!
//! When the session's task runs, it writes the replies that have left the window. The session *rests* while it waits only for the client's
//! next request and for the replies to earlier ones. Then the task need not run for these replies. The connection that delivers the last of
//! them writes them to the client. That saves a fifth of weft's own work for a GET. The task still does the rest: what the socket does not
//! take at once, and all special cases.

use weft_shards::upstream::overload::Requester;

use super::{Inner, Window};

impl Requester for Window {
    fn has_left(&self) -> bool {
        // The client of a muted request waits for no reply, so it does not give up by closing.
        !self.inner.borrow().mutes && self.writer().is_closed_by_client()
    }

    fn is_shed(&self) -> bool {
        self.writer().is_shed()
    }

    fn note_transaction(&self, sequence: u64) {
        self.inner.borrow_mut().note_transaction(sequence);
    }
}

/// With more bytes of replies, the session's task has to count them in the clients' budget.
const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;

impl Inner {
    /// Writes the output to the client if the session rests. Wakes the session's task if anything is left for it to do.
    pub(super) fn deliver(&mut self) {
        self.timing.forget_clock();
        let all_answered = self.entries.is_empty();
        let awaits_shards = self.direct_count > 0 && self.writer.out.len() + self.buffered <= UNCOUNTED_BYTES_MAX;
        if !self.resting || self.has_retries || !(all_answered || awaits_shards) {
            return self.wake();
        }
        if !self.writer.try_write() {
            self.wake();
        }
    }

    pub(super) fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::future::poll_fn;
    use std::io::{self, Read};
    use std::net::{TcpListener, TcpStream};
    use std::rc::Rc;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Poll, Wake, Waker};

    use weft_metrics::Metrics;
    use weft_routing::route::Place;
    use weft_routing::slot_map::ShardId;
    use weft_shards::upstream::ReplySink;

    use super::super::idle_buffers::IdleBuffers;
    use super::super::{RequestClass, Sent, Shape};
    use super::*;

    /// Counts how often the session's task is woken.
    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// A session that has sent some `GET`s, and its client.
    struct Scene {
        window: Rc<Window>,
        tickets: Vec<u64>,
        task: Arc<Task>,
        client: TcpStream,
        /// The session's end of the connection.
        socket: TcpStream,
    }

    impl Scene {
        fn run(reads: usize, rests: Option<bool>, test: impl AsyncFnOnce(&mut Self)) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            tokio::task::LocalSet::new().block_on(&runtime, async {
                let listener = TcpListener::bind("127.0.0.1:0").unwrap();
                let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
                let (socket, _) = listener.accept().unwrap();
                for socket in [&client, &socket] {
                    socket.set_nonblocking(true).unwrap();
                }
                let stream = tokio::net::TcpStream::from_std(socket.try_clone().unwrap()).unwrap();
                stream.writable().await.unwrap();
                let (window, task) = (Window::new(Metrics::default().worker(), Default::default()), Arc::<Task>::default());
                window.writer_mut().attach(stream.into_split().1, None);
                let place = Place { slot: None, shard: ShardId::new(0), db: 0 };
                let read = |_| window.push_direct(Shape::Command(weft_txn::path::Path::Plain), place, RequestClass::Read, Sent::get());
                let tickets = (0..reads).map(read).collect();
                let mut scene = Self { window, tickets, task, client, socket };
                scene.task_runs();
                if let Some(free) = rests {
                    scene.window.rest(&IdleBuffers::default(), free);
                }
                test(&mut scene).await;
            });
        }

        fn task_runs(&self) {
            self.window.register(&Context::from_waker(&Waker::from(Arc::clone(&self.task))));
        }

        /// Delivers the reply to request number `index`, as the last one of a read.
        fn reply(&self, index: usize, reply: &[u8]) {
            self.window.frame(self.tickets[index], reply);
            self.window.settled();
        }

        /// What the client has got, and how often the task was woken.
        fn seen(&mut self) -> (String, usize) {
            let mut got = Vec::new();
            let end = self.client.read_to_end(&mut got).map_err(|error| error.kind());
            assert!(matches!(end, Ok(_) | Err(io::ErrorKind::WouldBlock)));
            (String::from_utf8(got).unwrap(), self.task.0.load(Ordering::Relaxed))
        }
    }

    #[test]
    fn the_last_reply_goes_to_the_client_of_a_session_at_rest_without_its_task() {
        Scene::run(1, Some(true), async |scene| {
            scene.reply(0, b"+one\r\n");
            assert_eq!(scene.seen(), ("+one\r\n".to_owned(), 0));
        });
        Scene::run(2, Some(true), async |scene| {
            scene.window.frame(scene.tickets[0], b"+one\r\n");
            assert_eq!(scene.seen(), (String::new(), 0), "more is at hand");
            scene.reply(1, b"+two\r\n");
            assert_eq!(scene.seen(), ("+one\r\n+two\r\n".to_owned(), 0));
        });
    }

    #[test]
    fn the_task_is_woken_if_it_has_anything_else_to_do() {
        for (why, rests) in [("it does not rest", None), ("it holds memory of the budget", Some(false))] {
            Scene::run(1, rests, async |scene| {
                scene.reply(0, b"+one\r\n");
                assert_eq!(scene.seen(), (String::new(), 1), "{why}");
            });
        }
        Scene::run(1, Some(true), async |scene| {
            scene.task_runs();
            scene.reply(0, b"+one\r\n");
            assert_eq!(scene.seen(), (String::new(), 1), "it has run since it rested");
        });
        Scene::run(1, Some(true), async |scene| {
            scene.window.declined(scene.tickets[0]);
            assert_eq!((scene.seen(), scene.window.has_retries()), ((String::new(), 1), true), "it is to be sent again");
        });
    }

    #[test]
    fn a_reply_waits_only_for_the_replies_before_it() {
        Scene::run(3, Some(true), async |scene| {
            scene.reply(2, b"+three\r\n");
            assert_eq!(scene.seen(), (String::new(), 0));
            scene.reply(0, b"+one\r\n");
            assert_eq!(scene.seen(), ("+one\r\n".to_owned(), 0));
            scene.reply(1, b"+two\r\n");
            assert_eq!(scene.seen(), ("+two\r\n+three\r\n".to_owned(), 0));
        });
    }

    #[test]
    fn a_large_reply_that_was_overtaken_wakes_the_task_to_count_its_memory_again() {
        Scene::run(1, Some(true), async |scene| {
            assert!(scene.window.answer_open_reads(&["+one\r\n".into()]));
            scene.window.large_frame(scene.tickets[0], "+late\r\n".into());
            scene.window.settled();
            assert_eq!((scene.seen().1, scene.window.writer().out.len()), (1, 6));
        });
    }

    #[test]
    fn overtaking_replies_are_dropped_if_one_of_their_reads_was_answered_meanwhile() {
        Scene::run(2, None, async |scene| {
            scene.reply(0, b"+newer\r\n");
            assert!(!scene.window.answer_open_reads(&["+old\r\n".into(), "+old\r\n".into()]));
            scene.reply(1, b"+newest\r\n");
            assert_eq!(scene.window.writer().out.first(), b"+newer\r\n+newest\r\n");
        });
    }

    #[test]
    fn what_the_socket_does_not_take_stays_in_order_for_the_task() {
        Scene::run(1, Some(true), async |scene| {
            let reply = format!("${}\r\n{}\r\n", 32 * MIB, "x".repeat(32 * MIB));
            scene.window.large_frame(scene.tickets[0], reply.clone().into());
            scene.window.settled();
            let (mut got, woken) = scene.seen();
            assert_eq!(woken, 1);
            assert!(
                got.is_empty() && !scene.window.writer().out.is_empty(),
                "the task counts the memory of a large one, so it also writes it"
            );
            poll_fn(|cx| {
                scene.window.writer_mut().poll_write(cx);
                got += &scene.seen().0;
                if !scene.window.writer().out.is_empty() { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
            assert!(got == reply);
        });
    }

    #[test]
    fn a_client_that_can_no_longer_be_written_to_is_left_to_the_task() {
        Scene::run(1, Some(true), async |scene| {
            scene.socket.shutdown(std::net::Shutdown::Write).unwrap();
            scene.reply(0, b"+one\r\n");
            assert_eq!(scene.seen(), (String::new(), 1));
            scene.window.writer_mut().poll_write(&mut Context::from_waker(Waker::noop()));
            assert_eq!(scene.window.writer().out.len(), 0);
        });
    }

    const MIB: usize = 1024 * 1024;
}
