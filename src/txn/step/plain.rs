//! Sends steps as [plain commands](scriptless), through the step batcher of a static shard.

use std::rc::Rc;

use bytes::Bytes;

use super::ParticipantDriver;
use crate::txn::protocol::{State, Step, Terms, internal_keys, prepare, scriptless};
use crate::txn::shards::Shards;
use crate::txn::state::Event;
use crate::upstream::{UpstreamError, WatchedRecord};

impl ParticipantDriver {
    /// Prepare without a script; `None` if nothing was prepared.
    pub(super) async fn prepare_plainly(&self, shards: &Shards, terms: &Terms, at: usize) -> Option<Result<Event, Event>> {
        let (batch, tid) = (&self.batch, terms.tid);
        assert!(batch.has_only_sets(), "no server has checked other commands");
        // No plain command can refuse because it is late.
        let target = shards.target(&batch.participant, None).filter(|_| terms.deadline.is_none())?;
        let step_batcher = target.step_batcher()?;
        let now_ms = step_batcher.now_ms().filter(|now_ms| now_ms.abs_diff(tid.start_ms) < scriptless::CLOCKS_APART_MS)?;
        let about = scriptless::about(terms, batch, &self.run_id(shards), now_ms);
        self.reached.replace(Some(Rc::clone(target.node())));
        let kept = step_batcher.keep(internal_keys::record(&batch.participant, tid));
        let write = |out: &mut Vec<u8>| scriptless::prepare(out, terms, batch, &about, now_ms + u64::from(terms.lease_ms));
        let (answer, run) = step_batcher.prepare(&kept, scriptless::prepare_requests(batch), write).await;
        self.run.replace(run);
        match answer {
            Ok(Some(reply)) if reply.first().is_some_and(|reply| reply == ":1\r\n") => {
                self.staged.set(Some(Box::new(scriptless::StagedScriptless { about, kept })));
                Some(Ok(Event::Prepare(at, prepare::Answer::Found(State::Prepared))))
            }
            Ok(_) | Err(UpstreamError::NotSent) => None,
            Err(UpstreamError::MaybeApplied) => Some(Err(Event::Lost(at, Step::Prepare))),
        }
    }

    /// Carries out `step` without a script, by the `requests` that `write` appends, and returns the first `replies`; `None` if nothing ran.
    pub(super) async fn close(
        &self,
        kept: WatchedRecord,
        (requests, replies): (usize, usize),
        write: impl FnOnce(&mut Vec<u8>),
        at: usize,
        step: Step,
    ) -> Option<Result<Vec<Bytes>, Event>> {
        let (answer, run) = kept.close(requests, replies, write).await;
        self.run.replace(run);
        match answer {
            Ok(replies) => replies.map(Ok),
            Err(UpstreamError::NotSent) => None,
            Err(UpstreamError::MaybeApplied) => Some(Err(Event::Lost(at, step))),
        }
    }
}
