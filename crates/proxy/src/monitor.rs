//! MONITOR: shows a client every command that this process takes from any client.
//!
//! A command is shown when the session admits it. The commands of a transaction are shown after EXEC has run them. The format is Redis's,
//! and so is what it leaves out: administrative commands, and passwords ([`mod@line`]). While no client monitors, a command pays for
//! reading one number. A client that reads too slowly is disconnected like a subscriber, when more than `client_output_bytes_max` wait for
//! it.
//!
//! Only the shards see the commands that scripts call. So while a client monitors, weft also sends MONITOR to the shards, and passes on
//! what they report about users' scripts ([`scripts`]). These lines come on other connections, so they arrive a moment later than the
//! clients' commands.
//!
//! The shards do not know what a script calls on copies of its keys. weft shows that itself, after the script has taken effect and before
//! the other commands of its transaction.
//!
//! **Not shown:**
//!
//! - commands of clients of other proxies, and what their scripts call on copies;
//! - the commands of a transaction that were queued before any client monitored.

mod line;
mod scripts;

use std::fmt::Display;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Context as TaskContext;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::task::AtomicWaker;
use weft_redis::command::{CommandSpec, Flags};
use weft_redis::resp::{Proto, Request, Value};
use weft_shards::upstream::Upstreams;

use self::scripts::ScriptFeed;
use crate::clients::{Budget, ClientState};
use crate::queue::{Queue, Shown, acts_at_once};
use crate::window::Window;
use crate::writer::Message;

/// MONITOR for the clients of one worker. Clones share their state.
#[derive(Clone)]
pub(crate) struct Monitor {
    monitors: Arc<Monitors>,
    script_feed: Rc<ScriptFeed>,
}

impl Monitor {
    /// All workers share `monitors`.
    pub(crate) fn new(monitors: Arc<Monitors>, upstreams: Rc<Upstreams>) -> Self {
        Self { monitors, script_feed: Rc::new(ScriptFeed::new(upstreams)) }
    }

    /// Whether a client of any worker monitors.
    #[inline]
    pub(crate) fn is_any(&self) -> bool {
        self.monitors.is_any()
    }

    /// Starts MONITOR for a client, which is disconnected when more than `bytes_max` wait for it.
    pub(crate) async fn start(&self, bytes_max: usize, budget: &Arc<Budget>) -> Monitoring {
        let monitoring = Monitoring { monitor: self.clone(), queue: self.monitors.join(bytes_max, budget) };
        self.script_feed.join(&monitoring.queue).await;
        monitoring
    }

    /// Shows a command that the session of `client` has admitted. As in Redis, `db` is the database after the command.
    ///
    /// Inside MULTI, `queue` keeps the command until EXEC has run.
    pub(crate) fn show_command(&self, spec: &CommandSpec, request: &Request, db: u32, client: &ClientState, queue: Option<&mut Queue>) {
        if spec.flags.contains(Flags::ADMIN) {
            return;
        }
        match queue {
            Some(_) if spec.name == "exec" => {}
            Some(queue) if !acts_at_once(spec.name) => queue.note((db, request.clone())),
            _ => self.monitors.show(client.peer().addr, [(db, request)]),
        }
    }

    /// Shows the commands that `exec` has run, and then `exec` itself.
    pub(crate) fn show_transaction(&self, executed: &[Shown], exec: &Request, client: &ClientState) {
        if self.is_any() {
            let commands = executed.iter().map(|(db, request)| (*db, request)).chain([(client.profile.db, exec)]);
            self.monitors.show(client.peer().addr, commands);
        }
    }

    /// Shows what a script has called on copies: a database and a request, as in [`Notes`](weft_copies::notes::Notes).
    pub(crate) fn show_call(&self, db: &[u8], request: &Bytes) {
        let db = std::str::from_utf8(db).ok().and_then(|db| db.parse().ok());
        let words = Value::parse(request).ok().and_then(|request| Some(request.items()?.iter().filter_map(Value::text).cloned().collect()));
        if let (Some(db), Some(words)) = (db, words) {
            let words: Vec<Bytes> = words;
            self.monitors.show("lua", [(db, &Request::new(&words))]);
        }
    }
}

/// The clients of all workers that monitor.
#[derive(Debug, Default)]
pub(crate) struct Monitors {
    /// How many there are. Every command reads this, without the lock.
    count: AtomicUsize,
    queues: Mutex<Vec<Arc<MonitorQueue>>>,
}

/// The lines that wait for one of these clients. Its session holds the other reference.
#[derive(Debug)]
struct MonitorQueue {
    lines: Mutex<Lines>,
    bytes_max: usize,
    budget: Arc<Budget>,
    /// The session's task.
    reader: AtomicWaker,
}

#[derive(Debug, Default)]
struct Lines {
    messages: Vec<Message>,
    /// The length of all of them.
    len: usize,
}

impl Monitors {
    /// Whether any client monitors.
    fn is_any(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Shows `commands` of the client at `from`, or of a script, to all clients that monitor.
    fn show<'a>(&self, from: impl Display + Copy, commands: impl IntoIterator<Item = (u32, &'a Request)>) {
        // Take the lock first, so that times grow from line to line.
        let queues = self.lock();
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut lines = Vec::new();
        commands.into_iter().for_each(|(db, request)| line::write(&mut lines, time, db, from, request));
        put_all(&queues, lines.into());
    }

    fn join(&self, bytes_max: usize, budget: &Arc<Budget>) -> Arc<MonitorQueue> {
        let queue = Arc::new(MonitorQueue { lines: Mutex::default(), bytes_max, budget: Arc::clone(budget), reader: AtomicWaker::new() });
        self.lock().push(Arc::clone(&queue));
        self.count.fetch_add(1, Ordering::Relaxed);
        queue
    }

    fn leave(&self, queue: &Arc<MonitorQueue>) {
        self.lock().retain(|other| !Arc::ptr_eq(other, queue));
        self.count.fetch_sub(1, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Arc<MonitorQueue>>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Puts `lines` into all `queues`, which share their memory.
fn put_all(queues: &[Arc<MonitorQueue>], lines: Bytes) {
    let message = match queues {
        [first, _, ..] => Message::shared(lines, &first.budget),
        _ => Message::copied(lines),
    };
    for queue in queues {
        queue.put(&message);
    }
}

impl MonitorQueue {
    fn put(&self, lines: &Message) {
        let mut waiting = self.lock();
        // Over the limit, the session disconnects the client when it reads this queue. More lines are not needed.
        if waiting.len <= self.bytes_max {
            waiting.len += lines.len();
            waiting.messages.push(lines.clone());
        }
        drop(waiting);
        self.reader.wake();
    }

    fn take(&self, cx: &TaskContext<'_>) -> Lines {
        self.reader.register(cx.waker());
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One client's MONITOR, which ends when this is dropped.
pub(crate) struct Monitoring {
    monitor: Monitor,
    queue: Arc<MonitorQueue>,
}

impl Monitoring {
    /// Appends the waiting lines to the client's output. The task is woken when there are more.
    pub(crate) fn drain(&self, window: &Window, cx: &TaskContext<'_>) {
        self.monitor.script_feed.follow_topology();
        for lines in self.queue.take(cx).messages {
            window.message(Proto::Resp2, &lines, self.queue.bytes_max);
        }
    }
}

impl Drop for Monitoring {
    fn drop(&mut self) {
        self.monitor.monitors.leave(&self.queue);
        self.monitor.script_feed.leave(&self.queue);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn who_does_not_read_is_kept_no_more_than_it_may_have() {
        let monitors = Monitors::default();
        assert!(!monitors.is_any());
        let queue = monitors.join(100, &Arc::new(Budget::new(usize::MAX, usize::MAX)));
        let from = "127.0.0.1:1";
        let request = Request::new(&["SET", "key", "value"]);
        (0..100).for_each(|_| monitors.show(from, [(0, &request)]));
        let cx = TaskContext::from_waker(Waker::noop());
        let waiting = queue.take(&cx).len;
        assert!((101..200).contains(&waiting), "{waiting}");
        assert!(queue.take(&cx).messages.is_empty());
        monitors.leave(&queue);
        monitors.show(from, [(0, &request)]);
        assert!(!monitors.is_any() && queue.take(&cx).messages.is_empty());
    }
}
