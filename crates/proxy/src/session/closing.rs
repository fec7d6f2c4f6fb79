//! Closes the sockets of clients that have left, some at a time.
//!
//! Closing a socket takes the kernel longer than a request takes weft. When an application's fleet restarts, thousands of clients leave at
//! once, and the others would wait for all of that work.

use tokio::sync::Semaphore;
use tokio::task::yield_now;

/// The sockets that a worker has yet to close.
pub(crate) struct Closing(Semaphore);

impl Default for Closing {
    fn default() -> Self {
        Self(Semaphore::new(AT_ONCE))
    }
}

impl Closing {
    /// Drops `socket` when other clients have had their turn.
    pub(super) async fn close<S>(&self, socket: S) {
        let _turn = self.0.acquire().await;
        yield_now().await;
        drop(socket);
    }
}

/// A few milliseconds of work. The sockets that wait keep their descriptors, although they no longer count as clients.
const AT_ONCE: usize = 256;

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tokio::task::{LocalSet, spawn_local};

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_while_thousands_of_sockets_are_closed() {
        let (closing, open) = (Rc::new(Closing::default()), Rc::new(()));
        let watch = async {
            for _ in 0..20 * AT_ONCE {
                let (closing, socket) = (Rc::clone(&closing), Rc::clone(&open));
                spawn_local(async move { closing.close(socket).await });
            }
            let other = async move {
                let mut before = 1 + 20 * AT_ONCE;
                while before > 1 {
                    let now = Rc::strong_count(&open);
                    assert!(before - now <= 2 * AT_ONCE, "{before} were open, then {now}");
                    before = now;
                    yield_now().await;
                }
            };
            assert!(spawn_local(other).await.is_ok());
        };
        LocalSet::new().run_until(watch).await;
    }
}
