//! Links of a chain that share a check of their locks: a client's script, or adjacent plain commands (pure).

use bytes::Bytes;
use weft_redis::resp::{Proto, Request, elements};
use weft_shards::affinity::Affinity;
use weft_shards::route::Routed;

use super::guarded::Stop;
use super::{ChainKind, ChainTerms, Form, Guarded, Link, LinkResult};
use crate::protocol::condition::RevivalLimits;
use crate::protocol::part::Part;
use crate::protocol::path::is_redirect;
use crate::protocol::{Batch, Participant, Refused, denial, guarded, part};

pub(super) struct Step<'a> {
    pub(super) links: &'a [&'a Link],
    pub(super) batch: Batch,
    pub(super) work: Work<'a>,
    /// Its script may run only the first links, because their replies are large.
    may_be_cut: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Work<'a> {
    /// Plain reads. They run in any case, and a check behind them tells whether they count.
    Reads,
    /// Plain commands that await the baton. The first ones run `in_lua`, in a `script` of weft's. The rest are reads whose replies
    /// would not survive that. They run in any case, and count if the script has run.
    Commands { script: &'a Guarded, in_lua: usize },
    /// A client's script, and perhaps the command that fetches its notes.
    Script(&'a Guarded),
}

impl<'a> Step<'a> {
    /// Divides `links` into as few steps as possible.
    pub(super) fn divide(links: &'a [&'a Link], at: &Participant, affinity: &Affinity, terms: ChainTerms) -> Vec<Self> {
        let can_join = |link: &Link| {
            link.script.is_none()
                && link.commands.iter().all(|command| part::reply_survives_lua(command, terms.proto))
                && (terms.kind == ChainKind::Transaction || link.conditions.is_empty())
        };
        // A chain waits for the locks of its first step, and no request should wait for those of later ones.
        let (first, rest) = links.split_at(usize::from(terms.kind == ChainKind::Pipeline));
        let steps = first.chunks(1).chain(rest.chunk_by(|one, next| can_join(one) && can_join(next)));
        // Reads outside Lua cannot be stopped. If their replies were too large together, those of the writes would be lost with them.
        let stops_reads = terms.kind != ChainKind::Transaction && links.iter().any(|link| link.writes);
        steps.map(|links| Self::of(links, at.clone(), affinity, terms, stops_reads && can_join(links[0]))).collect()
    }

    fn of(links: &'a [&'a Link], at: Participant, affinity: &Affinity, terms: ChainTerms, reads_in_lua: bool) -> Self {
        let commands = || links.iter().flat_map(|link| &link.commands);
        let conditions = &links[0].conditions;
        let batch = if conditions.is_empty() {
            part::batch(at, affinity, commands(), &[], terms.proto)
        } else {
            let part = Part { commands: commands().cloned().enumerate().collect(), watched: Vec::new(), conditions: conditions.clone() };
            part.batch(at, affinity, terms.proto, RevivalLimits::default)
        };
        let work = match &links[0].script {
            Some(script) => Work::Script(script),
            None if reads_in_lua || links.iter().any(|link| link.writes) => {
                // Without MULTI, only the script can keep the writes from running when the server refuses a read.
                let is_all_in_lua = terms.form == Form::Bare || !conditions.is_empty();
                let in_lua = commands().take_while(|command| is_all_in_lua || part::reply_survives_lua(command, terms.proto)).count();
                Work::Commands { script: Guarded::of_commands(&batch), in_lua }
            }
            None => Work::Reads,
        };
        Self { links, batch, work, may_be_cut: links.len() > 1 && terms.kind != ChainKind::Transaction }
    }

    pub(super) fn commands(&self) -> impl Iterator<Item = &'a Routed> + use<'a> {
        self.links.iter().flat_map(|link| &link.commands)
    }

    pub(super) fn writes(&self) -> bool {
        self.links.iter().any(|link| link.writes)
    }

    /// Whether it can write the baton.
    pub(super) fn passes_baton(&self) -> bool {
        self.writes() || matches!(self.work, Work::Commands { .. })
    }

    /// The call, without keys, that runs its first commands `in_lua`.
    pub(super) fn request(&self, in_lua: usize, proto: Proto) -> Request {
        if self.may_be_cut {
            let lengths = Vec::from_iter(self.links.iter().map(|link| link.commands.len()));
            return guarded::request_of_links(&self.batch.commands, &lengths, proto);
        }
        let mut without_locks = Batch::new(self.batch.participant.clone(), Vec::new(), self.batch.commands[..in_lua].to_vec());
        without_locks.conditions.clone_from(&self.batch.conditions);
        guarded::request(&without_locks, proto)
    }

    pub(super) fn script(&self) -> Option<&'a Guarded> {
        match self.work {
            Work::Reads => None,
            Work::Commands { script, .. } | Work::Script(script) => Some(script),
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

    /// The result of the plain commands that have run, from the `answer` of the script and the replies to the `reads` behind that.
    pub(super) fn read_commands(&self, answer: Bytes, reads: &[Bytes]) -> Result<LinkResult, Stop> {
        let mut in_lua = self.batch.commands.len() - reads.len();
        if self.may_be_cut
            && let Ok(Some(replies)) = elements(&answer)
        {
            in_lua = replies.len().clamp(self.links[0].commands.len(), in_lua);
        }
        match guarded::answer(&answer, &self.batch.commands[..in_lua]) {
            Ok(guarded::Answer::Done(mut replies)) => {
                replies.extend_from_slice(reads);
                Ok(Ok(replies))
            }
            Ok(guarded::Answer::Unmet(unmet)) => Ok(Err(unmet)),
            Err(refusal) if refusal.kind != Refused::Malformed => Err(Stop::Refused(answer)),
            // The script was given no locks.
            Ok(guarded::Answer::Locked(_)) | Err(_) => Err(Stop::Unknown),
        }
    }
}
