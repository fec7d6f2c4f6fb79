//! What the window keeps of one request, from its start until its reply moves to the output.

use std::time::Instant;

use weft_redis::command::Flags;
use weft_routing::plan::{Pending, Plan};
use weft_routing::route::Place;
use weft_txn::path::{Path, Reader, Verdict};

use super::early::EarlyReply;
use super::traffic::RequestClass;
use crate::clients::pause;
use crate::queue::Queue;

/// One unanswered request, or a reply or message that waits for one.
pub(super) struct Entry {
    pub(super) state: State,
    /// For a direct request: how it keeps its order with the others for its participant, and which that is.
    pub(super) class: RequestClass,
    pub(super) place: Option<Place>,
    /// The client does not get the reply.
    pub(super) is_muted: bool,
    /// It is not of a quick kind, so the slow log takes it even in an overload.
    pub(super) is_costly: bool,
    /// When it started. `None` for a new exclusive request, which the session times.
    pub(super) begun: Option<Instant>,
    /// The request, for a retry and for the slow log. `None` for an exclusive request, which the session holds.
    pub(super) sent: Option<Sent>,
}

/// Who answers a request. In the first four states it is direct, and a connection delivers its frames.
pub(super) enum State {
    /// The frames of a command and its lock check are to come.
    Command(Reader),
    /// The next frame is the reply to PUBLISH, to which `excess` is added. A message that may have been published is not published again.
    Published { excess: i64 },
    /// EXEC. One frame comes for each of `commands`, and `seen` of them have come. They are `gathered` unless the entry is the head.
    Exec { commands: u32, seen: u32, gathered: Vec<u8> },
    /// The next frame answers a script.
    Script(Box<dyn ScriptReader>),
    /// A direct request has not run, or its reply was dropped. The scheduler tries it again.
    Retry,
    /// The scheduler has a job for it.
    Scheduled,
    /// It is the head, and the session writes its reply straight to the output.
    Exclusive,
    /// Its reply waits for earlier ones.
    Done(EarlyReply),
}

/// Which frames will answer a direct request.
pub(crate) enum Shape {
    /// Those of a command on this path.
    Command(Path),
    /// A number of receivers, to which `excess` is added.
    Published {
        /// How many more receivers there are.
        excess: i64,
    },
    /// A reply for each of so many commands, which EXEC has run. It is not muted.
    Exec(u32),
    /// The reply to a script.
    Script(Box<dyn ScriptReader>),
}

/// Interprets the reply to a script, which may be an answer of its lock check.
pub(crate) trait ScriptReader {
    /// The outcome of the call that was answered with `frame`. The window calls this at most once.
    fn read(&self, frame: &[u8]) -> Verdict;
}

/// A request as the client sent it.
pub(crate) enum Sent {
    Command(Pending),
    /// EXEC, and what had been queued.
    Transaction(Box<Queue>),
}

impl Entry {
    /// The entry for a `frame` that waits only for the replies before it.
    pub(super) fn done(frame: impl Into<EarlyReply>) -> Self {
        Self {
            state: State::Done(frame.into()),
            class: RequestClass::Read,
            is_muted: false,
            is_costly: false,
            begun: None,
            place: None,
            sent: None,
        }
    }
}

impl Sent {
    /// The name of its command.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Command(pending) => pending.spec.name,
            Self::Transaction(_) => "exec",
        }
    }

    /// How many bytes of requests it holds.
    #[inline(always)]
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Command(pending) => pending.request.bytes().len(),
            Self::Transaction(queue) => queue.bytes(),
        }
    }

    /// Whether it may write or publish.
    pub(crate) fn may_replicate(&self) -> bool {
        match self {
            Self::Command(pending) => pause::may_replicate(pending.spec),
            Self::Transaction(queue) => queue.may_replicate(),
        }
    }

    /// Whether it [only reads](Plan::only_reads), although it may have been sent as writes are.
    pub(super) fn only_reads(&self) -> bool {
        match self {
            Self::Command(pending) => pending.spec.flags.contains(Flags::READONLY),
            Self::Transaction(queue) => queue.plans.iter().all(Plan::only_reads),
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
impl Sent {
    pub(super) fn get() -> Self {
        let request = weft_redis::resp::Request::new(&["GET", "k"]);
        Self::Command(Pending { spec: weft_redis::command::lookup(&request).unwrap(), request })
    }
}
