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

pub use self::scripts::ScriptFeed;
use crate::clients::Budget;
use crate::commands::local;
use crate::queue::{Shown, acts_at_once};
use crate::session::{Context, Mode, Session};
use crate::window::{Message, Window};

/// The clients of all workers that monitor.
#[derive(Debug, Default)]
pub struct Monitors {
    /// How many there are. Every command reads this, without the lock.
    count: AtomicUsize,
    posts: Mutex<Vec<Arc<MonitorQueue>>>,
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
    pub(crate) fn is_any(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Shows what a script has called on copies: a database and a request, as in [`Notes`](weft_scripts::sandbox::notes::Notes).
    pub(crate) fn show_call(&self, db: &[u8], request: &Bytes) {
        let db = std::str::from_utf8(db).ok().and_then(|db| db.parse().ok());
        let words = Value::parse(request).ok().and_then(|request| Some(request.items()?.iter().filter_map(Value::text).cloned().collect()));
        if let (Some(db), Some(words)) = (db, words) {
            let words: Vec<Bytes> = words;
            self.show("lua", [(db, &Request::new(&words))]);
        }
    }

    /// Shows `commands` of the client at `from`, or of a script, to all clients that monitor.
    fn show<'a>(&self, from: impl Display + Copy, commands: impl IntoIterator<Item = (u32, &'a Request)>) {
        // Take the lock first, so that times grow from line to line.
        let posts = self.lock();
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut lines = Vec::new();
        commands.into_iter().for_each(|(db, request)| line::write(&mut lines, time, db, from, request));
        put_all(&posts, lines.into());
    }

    fn join(&self, bytes_max: usize, budget: &Arc<Budget>) -> Arc<MonitorQueue> {
        let post = Arc::new(MonitorQueue { lines: Mutex::default(), bytes_max, budget: Arc::clone(budget), reader: AtomicWaker::new() });
        self.lock().push(Arc::clone(&post));
        self.count.fetch_add(1, Ordering::Relaxed);
        post
    }

    fn leave(&self, post: &Arc<MonitorQueue>) {
        self.lock().retain(|other| !Arc::ptr_eq(other, post));
        self.count.fetch_sub(1, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Arc<MonitorQueue>>> {
        self.posts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Puts `lines` into all `posts`, which share their memory.
fn put_all(posts: &[Arc<MonitorQueue>], lines: Bytes) {
    let message = match posts {
        [first, _, ..] => Message::shared(lines, &first.budget),
        _ => Message::copied(lines),
    };
    for post in posts {
        post.put(&message);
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

/// A client's MONITOR. Dropping it ends that.
pub(crate) struct Monitoring {
    monitors: Arc<Monitors>,
    post: Arc<MonitorQueue>,
    feed: Rc<ScriptFeed>,
}

impl Monitoring {
    fn new(context: &Context) -> Self {
        let post = context.monitors.join(context.config.limits.client_output_bytes_max, &context.budget);
        Self { monitors: Arc::clone(&context.monitors), feed: ScriptFeed::join(context, &post), post }
    }

    /// Appends the waiting lines to the client's output.
    fn show(&mut self, context: &Context, window: &Window, cx: &TaskContext<'_>) {
        self.feed.follow(&context.upstreams);
        for lines in self.post.take(cx).messages {
            window.message(Proto::Resp2, &lines, self.post.bytes_max);
        }
    }
}

impl Drop for Monitoring {
    fn drop(&mut self) {
        self.monitors.leave(&self.post);
        self.feed.leave(&self.post);
    }
}

impl Session {
    /// Runs MONITOR. As in Redis, a client that already monitors gets no reply.
    pub(crate) async fn monitor(&mut self) {
        if self.monitoring.is_some() {
            return;
        }
        let context = Rc::clone(&self.context);
        let monitoring = self.monitoring.insert(Box::new(Monitoring::new(&context)));
        // If a shard cannot be reached, the commands that its scripts call are not shown.
        let _ = tokio::time::timeout(context.config.upstream.connect_timeout, monitoring.feed.ready()).await;
        self.client.profile.monitors = true;
        self.reply(|reply| reply.simple("OK"));
    }

    /// If the client monitors, shows it the waiting lines.
    pub(crate) fn drain_monitor(&mut self, cx: &TaskContext<'_>) {
        if let Some(monitoring) = &mut self.monitoring {
            monitoring.show(&self.context, &self.window, cx);
        }
    }

    /// Shows an admitted command to the clients that monitor. A queued command is shown when EXEC has run.
    pub(crate) fn show(&mut self, spec: &CommandSpec, request: &Request) {
        if spec.flags.contains(Flags::ADMIN) {
            return;
        }
        let context = Rc::clone(&self.context);
        let before = match &self.mode {
            Mode::Multi(queue) => queue.db(),
            Mode::Plain => self.client.profile.db,
        };
        // As in Redis, a line shows the database after the command.
        let db = match spec.name {
            "select" => local::selected(request, context.settings.databases.get()).unwrap_or(before),
            "reset" => 0,
            _ => before,
        };
        match &mut self.mode {
            Mode::Multi(_) if spec.name == "exec" => {}
            Mode::Multi(queue) if !acts_at_once(spec.name) => queue.note((db, request.clone())),
            _ => context.monitors.show(self.client.peer().addr, [(db, request)]),
        }
    }

    /// Shows the commands that `exec` has run, and then `exec` itself.
    pub(crate) fn show_transaction(&self, carried_out: &[Shown], exec: &Request) {
        if self.context.monitors.is_any() {
            let commands = carried_out.iter().map(|(db, request)| (*db, request)).chain([(self.client.profile.db, exec)]);
            self.context.monitors.show(self.client.peer().addr, commands);
        }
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
        let post = monitors.join(100, &Arc::new(Budget::new(usize::MAX, usize::MAX)));
        let from = "127.0.0.1:1";
        let request = Request::new(&["SET", "key", "value"]);
        (0..100).for_each(|_| monitors.show(from, [(0, &request)]));
        let cx = TaskContext::from_waker(Waker::noop());
        let waiting = post.take(&cx).len;
        assert!((101..200).contains(&waiting), "{waiting}");
        assert!(post.take(&cx).messages.is_empty());
        monitors.leave(&post);
        monitors.show(from, [(0, &request)]);
        assert!(!monitors.is_any() && post.take(&cx).messages.is_empty());
    }
}
