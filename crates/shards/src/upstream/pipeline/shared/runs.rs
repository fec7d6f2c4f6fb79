//! Hot path: the runs of writes that leave together go as one script call (`crates/txn/src/protocol/runs.rs`).
//!
//! The call leaves behind the other requests of the same write. That breaks no order: a session has no other request in flight to the
//! participant of a run.
//!
//! | the server answers | the senders |
//! |---|---|
//! | a reply for each command | get their replies; a run that met a lock goes back |
//! | the number of the commands | get `OK`: all are SETs |
//! | an error | all runs go back: the script did not run |
//! | anything else, or nothing | `MaybeApplied` |

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use weft_metrics::{Counter, WorkerMetrics};
use weft_redis::resp::{ReplyScanner, Request, ServerError, is_error, write_head};
use weft_settings::ways::Optimization;

use super::{Condition, Due, LARGE_FRAME_BYTES, ReplyPart, ReplySink, SharedConn, State};
use crate::upstream::error::UpstreamError;
use crate::upstream::pipeline::batch::{BYTES_MAX, COMMANDS_MAX, KEPT_BYTES, array_of};
use crate::upstream::reply_room::{CommonFrame, ReplyRoom};

/// The script that carries out runs.
pub struct RunScript {
    /// Its call without any run.
    pub call: Request,
    /// Its SCRIPT LOAD.
    pub load: Request,
}

/// The runs that are buffered.
#[derive(Default)]
pub(super) struct Runs {
    /// `None` while there are none.
    script: Option<&'static RunScript>,
    /// Their arguments, encoded, and how many these are.
    bytes: Vec<u8>,
    args: usize,
    commands: Vec<Command>,
    calls: Rc<Calls>,
}

/// What the calls in flight report to their connection.
#[derive(Default)]
struct Calls {
    /// The server has answered NOSCRIPT.
    is_forgotten: Cell<bool>,
    /// The number of their commands.
    commands: Cell<usize>,
}

/// Where the reply to a command goes. The commands of an EXEC have the same ticket.
#[derive(Clone)]
struct Command {
    sink: Rc<dyn ReplySink>,
    ticket: u64,
    coding: Coding,
}

/// What the script may answer in place of a command's reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Coding {
    /// Nothing.
    AsItIs,
    /// A string for an integer that Lua cannot hold.
    StringForInteger,
    /// The number 1 for `OK`.
    OneForOk,
}

/// A call in flight.
struct Call {
    commands: Vec<Command>,
    /// The next frame answers SCRIPT LOAD.
    is_loading: Cell<bool>,
    calls: Rc<Calls>,
}

impl Drop for Call {
    fn drop(&mut self) {
        self.calls.commands.update(|count| count - self.commands.len());
    }
}

impl SharedConn {
    /// The number of commands in runs that are buffered or in flight.
    pub fn commands_in_runs(&self) -> usize {
        let runs = &self.state.borrow().runs;
        runs.commands.len() + runs.calls.commands.get()
    }

    /// Sends the run whose arguments `write` appends and counts. `commands` has for each of its commands the ticket with which `sink` gets
    /// the reply, and the coding of that reply.
    pub fn send_run(
        &self,
        script: &'static RunScript,
        sink: &Rc<dyn ReplySink>,
        commands: impl Iterator<Item = (u64, Coding)>,
        write: impl FnOnce(&mut Vec<u8>) -> usize,
    ) {
        let commands = commands.map(|(ticket, coding)| Command { sink: Rc::clone(sink), ticket, coding });
        if self.state.borrow().closed {
            return senders(&commands.collect::<Vec<_>>()).for_each(|sender| sender.sink.declined(sender.ticket));
        }
        self.gather(Rc::clone(sink), 0, |state, _| {
            if state.runs.commands.len() >= COMMANDS_MAX || state.runs.size() >= BYTES_MAX || !Optimization::Runs.is_allowed() {
                state.join_runs(&self.counts);
            }
            let runs = &mut state.runs;
            runs.script = Some(script);
            runs.args += write(&mut runs.bytes);
            runs.commands.extend(commands);
        });
    }
}

impl Runs {
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }
}

impl State {
    /// Moves the buffered runs into the output.
    #[inline]
    pub(super) fn join_runs(&mut self, counts: &WorkerMetrics) {
        if let Some(script) = self.runs.script.take() {
            self.write_runs(script, counts);
        }
    }

    fn write_runs(&mut self, script: &RunScript, counts: &WorkerMetrics) {
        let runs = &mut self.runs;
        assert!(!runs.commands.is_empty() && runs.args >= runs.commands.len(), "a call has commands, and words for each");
        counts.add(Counter::WayRun, u64::from(senders(&runs.commands).nth(1).is_some()));
        let (mut bytes, args, loads) = (std::mem::take(&mut runs.bytes), std::mem::take(&mut runs.args), runs.calls.is_forgotten.take());
        runs.calls.commands.update(|count| count + runs.commands.len());
        #[expect(clippy::drain_collect, reason = "the buffer keeps its capacity for the next call")]
        let call = Call { commands: runs.commands.drain(..).collect(), is_loading: Cell::new(loads), calls: Rc::clone(&runs.calls) };
        self.append(Due::Frame { sink: Rc::new(call), ticket: 0, condition: Condition::None }, 1 + u32::from(loads), |out| {
            if loads {
                out.extend_from_slice(script.load.bytes());
            }
            write_head(out, b'*', script.call.argc() + args);
            out.extend_from_slice(script.call.behind_count());
            out.extend_from_slice(&bytes);
        });
        if bytes.capacity() <= 2 * KEPT_BYTES {
            bytes.clear();
            self.runs.bytes = bytes;
        }
    }
}

impl Call {
    fn is_all_ok(&self, frame: &[u8]) -> bool {
        let number = frame.strip_prefix(b":").map(<[u8]>::trim_ascii_end);
        number == Some(itoa::Buffer::new().format(self.commands.len()).as_bytes())
            && self.commands.iter().all(|command| command.coding == Coding::OneForOk)
    }

    /// Hands the replies in `frame` to the senders. `whole` is the same frame, if it is large.
    fn deliver(&self, frame: &[u8], whole: Option<&Bytes>) {
        if self.is_loading.take() {
            return;
        }
        let replies = match array_of(self.commands.len(), frame) {
            Some(replies) => replies,
            None if self.is_all_ok(frame) => return self.commands.iter().for_each(|set| set.sink.frame(set.ticket, b"+OK\r\n")),
            None if is_error(frame) => {
                self.calls.is_forgotten.set(ServerError::NoScript.matches(frame));
                return self.declined(0);
            }
            None => return self.failed(0, UpstreamError::MaybeApplied),
        };
        hand_out(&self.commands, replies, whole);
    }
}

/// Gives each of `commands` its own of `replies`. `whole` is the frame that contains them, if it is large.
fn hand_out(commands: &[Command], mut replies: &[u8], whole: Option<&Bytes>) {
    let mut scanner = ReplyScanner::new();
    for (at, Command { sink, ticket, coding }) in commands.chunk_by(is_same_sender).flat_map(|of_one| of_one.iter().enumerate()) {
        // The connection has scanned the whole array, so each reply is complete.
        let reply;
        (reply, replies) = replies.split_at(scanner.scan(replies).ok().flatten().unwrap_or_default());
        match (reply, whole) {
            (AGAIN, _) if at == 0 => sink.declined(*ticket),
            (AGAIN, _) => {}
            (b":1\r\n", _) if *coding == Coding::OneForOk => sink.frame(*ticket, b"+OK\r\n"),
            ([b'$', ..], _) if *coding == Coding::StringForInteger => {
                sink.frame(*ticket, &[b":", reply.splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default()].concat());
            }
            (_, Some(whole)) if reply.len() >= LARGE_FRAME_BYTES => sink.large_frame(*ticket, whole.slice_ref(reply)),
            _ => sink.frame(*ticket, reply),
        }
    }
}

impl ReplySink for Call {
    fn frame(&self, _ticket: u64, frame: &[u8]) {
        self.deliver(frame, None);
    }

    fn large_frame(&self, _ticket: u64, frame: Bytes) {
        self.deliver(&frame, Some(&frame));
    }

    fn split(&self, head: &[u8]) -> Option<Vec<ReplyPart>> {
        if self.is_loading.get() || array_of(self.commands.len(), head).is_none() {
            return None;
        }
        let mut parts = Vec::new();
        for commands in self.commands.chunk_by(is_same_sender).map(<[Command]>::to_vec) {
            parts.push(ReplyPart {
                senders: vec![(Rc::clone(&commands[0].sink), commands[0].ticket)],
                elements: commands.len(),
                // The refusals of a very long run are large too.
                is_applied: commands.len() * AGAIN.len() < LARGE_FRAME_BYTES,
                deliver: Box::new(move |replies: &[u8], whole: Option<&Bytes>| hand_out(&commands, replies, whole)),
            });
        }
        Some(parts)
    }

    fn room(&self) -> Option<Rc<dyn ReplyRoom>> {
        self.commands.first()?.sink.room().map(|room| Rc::new(CommonFrame(room)) as _)
    }

    /// The reply that was dropped also said which runs have met a lock.
    fn dropped(&self, ticket: u64, _len: usize) {
        self.failed(ticket, UpstreamError::MaybeApplied);
    }

    fn settled(&self) {
        self.commands.chunk_by(|one, next| Rc::ptr_eq(&one.sink, &next.sink)).for_each(|of_one| of_one[0].sink.settled());
    }

    fn failed(&self, _ticket: u64, error: UpstreamError) {
        senders(&self.commands).for_each(|sender| sender.sink.failed(sender.ticket, error));
    }

    fn declined(&self, _ticket: u64) {
        senders(&self.commands).for_each(|sender| sender.sink.declined(sender.ticket));
    }
}

/// The first of `commands` with each ticket.
fn senders(commands: &[Command]) -> impl Iterator<Item = &Command> {
    commands.chunk_by(is_same_sender).map(|of_one| &of_one[0])
}

fn is_same_sender(one: &Command, next: &Command) -> bool {
    one.ticket == next.ticket && Rc::ptr_eq(&one.sink, &next.sink)
}

/// The reply to a command that did not run.
const AGAIN: &[u8] = b"+WEFTAGAIN\r\n";
