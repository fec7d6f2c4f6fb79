//! Reads of a held group that take no locks.
//!
//! The shards watch and read their keys while the group takes its locks. When it has all of them, a second round trip checks that no key has
//! changed or is locked. The values are then those of a moment at which the group had its locks, just as with shared locks.

use std::rc::Rc;

use bytes::Bytes;
use tokio::sync::oneshot;
use weft_redis::resp::is_error;

use super::results::{Portion, Results};
use crate::execute::Executor;
use crate::session::schedule::job::Job;
use crate::session::schedule::share::{READ_BYTES_MAX, Share};

/// The snapshot of some of a group's `jobs`.
pub(super) struct Snapshot<'a> {
    pub(super) jobs: &'a [Rc<Job>],
    pub(super) reads: &'a [Portion],
    pub(super) share: &'a Share,
}

impl Snapshot<'_> {
    /// Reads at once, and validates the replies when the group is `locked`. Returns `None` if the reads need locks.
    pub(super) async fn read(&self, executor: &Executor, locked: oneshot::Receiver<()>) -> Option<Vec<Bytes>> {
        if self.reads.is_empty() {
            return Some(Vec::new());
        }
        let jobs = || self.reads.iter().map(|read| &self.jobs[read.job]);
        let mut commands = Vec::with_capacity(self.reads.len());
        commands.extend(jobs().flat_map(|job| job.unconditional_commands()).cloned());
        let read = Box::pin(executor.services.engine.snapshots.try_read_after(&commands, executor.proto, locked));
        let replies = self.share.try_reads(REPLY_BYTES_MAX / READ_BYTES_MAX, read).await??;
        // The reads went without MULTI, so an error may be a refusal that has to abort an EXEC.
        let may_hide_refusal = jobs().any(|job| job.is_exec) && replies.iter().any(|reply| is_error(reply));
        (!may_hide_refusal).then_some(replies)
    }

    /// Gives each read its part of the validated `replies`.
    pub(super) fn note(&self, replies: Vec<Bytes>, results: &Results<'_>) {
        let mut replies = replies.into_iter();
        for read in self.reads {
            results.note(read, Ok(replies.by_ref().take(read.positions.len()).collect()));
        }
    }
}

/// The replies wait in memory for those of the group's writes, and must leave room for them.
const REPLY_BYTES_MAX: usize = 1024 * 1024;
