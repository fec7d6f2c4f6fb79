//! Links of a chain that share a check of their locks: a client's script, or adjacent plain commands (pure).

use bytes::Bytes;
use weft_redis::resp::{Proto, Request, elements, is_error};
use weft_routing::route::Routed;
use weft_settings::affinity::Affinity;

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
        let checks_reads = terms.kind != ChainKind::Transaction && links.len() > 1 && links.iter().any(|link| link.writes);
        let can_join = |link: &Link| {
            link.script.is_none()
                && commands_in_lua(link, terms.proto, checks_reads) == link.commands.len()
                && (terms.kind == ChainKind::Transaction || link.conditions.is_empty())
        };
        // A chain waits for the locks of its first step, and no request should wait for those of later ones.
        let (first, rest) = links.split_at(usize::from(terms.kind == ChainKind::Pipeline));
        let steps = first.chunks(1).chain(rest.chunk_by(|one, next| can_join(one) && can_join(next)));
        steps.map(|links| Self::of(links, at.clone(), affinity, terms, checks_reads)).collect()
    }

    fn of(links: &'a [&'a Link], at: Participant, affinity: &Affinity, terms: ChainTerms, checks_reads: bool) -> Self {
        let commands = || links.iter().flat_map(|link| &link.commands);
        let conditions = &links[0].conditions;
        let batch = if conditions.is_empty() {
            part::batch(at, affinity, commands(), &[], terms.proto)
        } else {
            let part = Part { commands: commands().cloned().enumerate().collect(), conditions: conditions.clone(), ..Part::default() };
            part.batch(at, affinity, terms.proto, RevivalLimits::default)
        };
        let writes = links.iter().any(|link| link.writes);
        // Without MULTI, only the script can keep the writes from running when the server refuses a read.
        let in_lua = if terms.form == Form::Bare || !conditions.is_empty() {
            batch.commands.len()
        } else {
            links.iter().map(|link| commands_in_lua(link, terms.proto, checks_reads)).sum()
        };
        let work = match &links[0].script {
            Some(script) => Work::Script(script),
            None if writes || checks_reads && in_lua > 0 => Work::Commands { script: Guarded::of_commands(&batch), in_lua },
            None => Work::Reads,
        };
        Self { links, batch, work, may_be_cut: checks_reads && (links.len() > 1 || !writes) }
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
            // Only a step of one link leaves commands outside Lua.
            let links = self.links.iter().map(|link| (link.commands.len().min(in_lua), link.writes));
            return guarded::request_of_links(&self.batch.commands[..in_lua], links, proto);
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
        if is_error(check) {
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
            if replies.is_empty() && !self.links[0].writes {
                return Err(Stop::Withheld);
            }
            in_lua = replies.len().max(self.links[0].commands.len()).min(in_lua);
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

/// How many of the first commands of `link` run in Lua, if any do.
fn commands_in_lua(link: &Link, proto: Proto, checks_reads: bool) -> usize {
    let unchanged = link.commands.iter().take_while(|command| part::reply_survives_lua(command, proto)).count();
    if checks_reads { unchanged.max(link.checked_commands.unwrap_or(0)) } else { unchanged }
}
