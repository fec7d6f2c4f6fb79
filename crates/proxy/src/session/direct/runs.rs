//! Hot path: collects the writes that a client pipelines to one participant, and sends them as one *run* in a script.
//!
//! All or nothing of a run takes effect. So these writes keep their order without waiting for each other.

use std::cell::Cell;
use std::rc::Rc;

use smallvec::SmallVec;
use weft_routing::route::{Place, Routed};
use weft_settings::ways::Optimization;
use weft_shards::upstream::{ReplySink, UpstreamError};
use weft_txn::runs;

use super::Direct;
use crate::session::client::Client;
use crate::window::Window;

/// Writes that were dispatched since the session's task woke up. They are sent before it pauses, as one run for each participant.
#[derive(Default)]
pub(super) struct WriteRuns(Vec<WriteRun>);

struct WriteRun {
    place: Place,
    tickets: SmallVec<u64, 4>,
    commands: SmallVec<Routed, 1>,
}

thread_local! {
    /// An empty list for the next session that collects runs. A list that each session kept would cost memory for idle clients.
    static SPARE_RUNS: Cell<Vec<WriteRun>> = const { Cell::new(Vec::new()) };
}

impl WriteRuns {
    /// The last command of the run for `place`, if that run has room for another.
    pub(super) fn last_command(&self, place: Place) -> Option<&Routed> {
        let run = self.0.iter().rfind(|run| run.place == place)?;
        let has_room = run.commands.len() < RUN_COMMANDS_MAX && Optimization::Runs.is_allowed();
        if has_room { run.commands.last() } else { None }
    }

    /// Adds `command` to the run for its participant. There can only be one already if the command `follows_writes`.
    #[inline(always)]
    pub(super) fn join(&mut self, ticket: u64, command: Routed, follows_writes: bool) {
        let place = command.place;
        if follows_writes && let Some(run) = self.0.iter_mut().rfind(|run| run.place == place) {
            run.tickets.push(ticket);
            run.commands.push(command);
            return;
        }
        if self.0.is_empty() {
            self.0 = SPARE_RUNS.take();
        }
        self.0.push(WriteRun { place, tickets: SmallVec::inline([ticket]), commands: SmallVec::inline([command]) });
    }
}

impl Direct {
    /// Sends the runs that were collected.
    #[inline(always)]
    pub(in crate::session) fn flush(&mut self, client: &Client) {
        if !self.runs.0.is_empty() {
            self.send_runs(client);
        }
    }

    fn send_runs(&mut self, client: &Client) {
        let mut runs = std::mem::take(&mut self.runs.0);
        for WriteRun { place, tickets, commands } in &runs {
            self.send_run(client, *place, tickets, commands);
        }
        runs.clear();
        if runs.capacity() <= SPARE_RUNS_MAX {
            SPARE_RUNS.set(runs);
        }
    }

    /// Sends `commands` to `place` as one run. The entries with these `tickets` get the replies: one each, or one all of them.
    pub(super) fn send_run(&mut self, client: &Client, place: Place, tickets: &[u64], commands: &[Routed]) {
        assert!(tickets.len() == 1 || tickets.len() == commands.len(), "a run has one entry, or one for each command");
        let Client { context, window, .. } = client;
        let proto = client.proto();
        let Some(conn) = context.upstreams.with_primary(place.shard, |node| node.shared(place.db, proto)) else {
            for ticket in tickets {
                window.failed(*ticket, UpstreamError::NotSent);
            }
            return;
        };
        if !context.engine.shards.abilities().allow_undeclared_slots() {
            // Each is tried again alone, in a script that declares its keys.
            for ticket in tickets {
                window.declined(*ticket);
            }
            return;
        }
        let map = context.upstreams.map();
        let sink: Rc<dyn ReplySink> = Rc::<Window>::clone(window);
        let codings = tickets.iter().cycle().zip(commands).map(|(ticket, command)| (*ticket, runs::coding(command, proto)));
        conn.send_run(runs::script(proto), &sink, codings, |out| runs::write(out, map.affinity(), commands, proto));
        self.note_sent(client, &conn);
    }
}

/// A longer list is freed.
const SPARE_RUNS_MAX: usize = 1024;

/// A script must not keep the shard from other clients for long.
const RUN_COMMANDS_MAX: usize = 256;
