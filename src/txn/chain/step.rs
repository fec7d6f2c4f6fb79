//! Links of a chain that run together or not at all: a client's script, or adjacent plain commands (pure).

use bytes::Bytes;

use super::guarded::Stop;
use super::{Guarded, Link};
use crate::affinity::Affinity;
use crate::resp::Proto;
use crate::route::Routed;
use crate::txn::protocol::path::is_redirect;
use crate::txn::protocol::{Batch, Participant, Refused, denial, guarded, part};

pub(super) struct Step<'a> {
    pub(super) links: &'a [&'a Link],
    pub(super) batch: Batch,
    pub(super) work: Work<'a>,
}

#[derive(Clone, Copy)]
pub(super) enum Work<'a> {
    /// Plain reads. They run in any case, and a check behind them tells whether they count.
    Reads,
    /// Plain commands with a write among them, in a script of weft's.
    Writes(&'a Guarded),
    /// A client's script, and perhaps the command that fetches its notes.
    Script(&'a Guarded),
}

impl<'a> Step<'a> {
    /// Divides `links` into as few steps as possible.
    pub(super) fn divide(links: &'a [&'a Link], at: &Participant, affinity: &Affinity, proto: Proto) -> Vec<Self> {
        let can_join = |link: &Link| link.script.is_none() && link.commands.iter().all(|command| part::reply_survives_lua(command, proto));
        let mut steps = Vec::new();
        for links in links.chunk_by(|one, next| can_join(one) && can_join(next)) {
            let batch = part::batch(at.clone(), affinity, links.iter().flat_map(|link| &link.commands), &[], proto);
            let work = match &links[0].script {
                Some(script) => Work::Script(script),
                None if links.iter().any(|link| link.writes) => Work::Writes(Guarded::of_commands(&batch)),
                None => Work::Reads,
            };
            steps.push(Self { links, batch, work });
        }
        steps
    }

    pub(super) fn commands(&self) -> impl Iterator<Item = &'a Routed> + use<'a> {
        self.links.iter().flat_map(|link| &link.commands)
    }

    pub(super) fn writes(&self) -> bool {
        self.links.iter().any(|link| link.writes)
    }

    pub(super) fn script(&self) -> Option<&'a Guarded> {
        match self.work {
            Work::Reads => None,
            Work::Writes(script) | Work::Script(script) => Some(script),
        }
    }

    /// The replies to its plain reads, if the `check` behind them has passed. That asks for the locks, or whether a hold still stands.
    pub(super) fn read_reads(&self, replies: &[Bytes], check: &Bytes, is_held: bool) -> Result<Vec<Bytes>, Stop> {
        for (reply, read) in replies.iter().zip(self.commands()) {
            if denial::test_for(read)(reply) || is_redirect(reply) {
                return Err(Stop::Refused(reply.clone()));
            }
        }
        if check.starts_with(b"-") {
            Err(Stop::Refused(check.clone()))
        } else if is_held && check != ":1\r\n" {
            Err(Stop::HoldLost)
        } else if !is_held && check != ":0\r\n" {
            Err(Stop::Blocked)
        } else {
            Ok(replies.to_vec())
        }
    }

    /// The replies to its plain commands, from the `answer` of the script that has run them.
    pub(super) fn read_writes(&self, answer: Bytes) -> Result<Vec<Bytes>, Stop> {
        match guarded::answer(&answer, &self.batch.commands) {
            Ok(guarded::Answer::Done(replies)) => Ok(replies),
            Err(refusal) if refusal.kind != Refused::Malformed => Err(Stop::Refused(answer)),
            // The script was given neither locks nor conditions.
            _ => Err(Stop::Unknown),
        }
    }
}
