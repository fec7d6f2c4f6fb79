//! Commits a batch that no script can carry out.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use weft_metrics::Counter;
use weft_redis::resp::{EXEC, MULTI, Request, ServerError, Value, elements};
use weft_shards::upstream::{Leased, delimit_by_echo};

use super::{Failure, ParticipantDriver, error_in};
use crate::protocol::called::Called;
use crate::protocol::commit::{self, Left};
use crate::protocol::lock::named;
use crate::protocol::{State, Terms, TxnId, internal_keys, memory, migration_guard, record};
use crate::shards::Shards;

impl ParticipantDriver {
    /// Commit with the commands as they are. The connection watches the record and has seen it prepared; then one MULTI holds the closing
    /// step and the commands. A command that the server never queues keeps its error as its reply; the others run without it.
    /// One that it forbids, or that it forbids to a client's script, stops the whole MULTI.
    ///
    /// Unless the caller knows what is `left`, the commit script is asked beside the first look at the record.
    pub(super) async fn commit_natively(&self, shards: &Shards, terms: &Terms, left: Option<Left>) -> Result<State, Failure> {
        let target = shards.target(&self.batch.participant, self.ask.take()).ok_or_else(Failure::not_sent)?;
        self.reached.replace(Some(Rc::clone(target.node())));
        let mut leased = target.lease(terms.proto, NATIVE_LEASE_WAIT).await.map_err(|_| Failure::not_sent())?;
        self.run.replace(leased.run());
        let left = async {
            match left {
                Some(left) => Ok(commit::Answer::Native(left)),
                None => self.commit_by_script(shards, terms, false).await,
            }
        };
        let (left, mut look) = join(left, self.look_at_record(shards, terms.tid, &mut leased)).await;
        let Left { commands, about } = match left? {
            commit::Answer::Native(left) => left,
            commit::Answer::Found(state) => return Ok(state),
        };
        assert!(!commands.is_empty(), "only commands make a batch native");
        let revivals = if self.batch.conditions.is_empty() { 0 } else { commands.len().saturating_sub(self.batch.commands.len()) };
        let mut errors: Vec<Option<Bytes>> = vec![None; commands.len()];
        let mut avoids_echo = false;
        let recheck = Called::by(commands.iter()).recheck(terms.tid, &self.batch.participant);
        loop {
            let committed = match look? {
                (State::Prepared, time) => record::committed(&time, &about),
                (state, _) => return Ok(state),
            };
            let mut closing = commit::native_closing(terms.tid, &self.batch.participant, &self.batch.keys, &committed);
            closing.extend(migration_guard::look(&self.batch.participant, commands.iter()));
            let mut requests = Vec::from_iter(recheck.clone());
            requests.push(Request::new(&["MULTI"]));
            requests.extend(closing.iter().cloned());
            let accepted = commands.iter().zip(&errors).filter(|(_, error)| error.is_none()).map(|(command, _)| command);
            let reminded = migration_guard::reminded(&self.batch.participant, accepted);
            requests.extend(reminded.iter().map(|(request, _)| request.clone()));
            requests.extend([Request::new(&["EXEC"]), commit::listing(terms.tid, &self.batch.participant)]);
            if avoids_echo {
                delimit_by_echo(false);
            }
            let replies = leased.call(&requests).await.map_err(|_| Failure::Lost)?;
            leased.set_watching(false);
            let (rechecked, replies) = replies.split_at_checked(recheck.iter().len()).ok_or_else(Failure::not_sent)?;
            let [_, queued @ .., executed, _] = replies else { return Err(Failure::not_sent()) };
            if let Some(refusal) = queued.iter().filter_map(error_in).find(|refusal| refusal.kind.is_passing()) {
                // The script may need a leased connection itself.
                drop(leased);
                if ServerError::of_text(&refusal.text) == ServerError::Oom
                    && memory::can_run(commands.iter(), |_| true)
                    && let commit::Answer::Found(state) = self.commit_by_script(shards, terms, true).await?
                {
                    return Ok(state);
                }
                return Err(self.refused(shards, refusal));
            }
            let wanted = errors.iter_mut().filter(|error| error.is_none());
            let refused = wanted
                .zip(migration_guard::of_commands(&reminded, queued.iter().skip(closing.len())))
                .filter(|(_, reply)| error_in(reply).is_some());
            if refused.map(|(error, reply)| *error = Some(reply.clone())).count() > 0 {
                look = self.look_at_record(shards, terms.tid, &mut leased).await;
                continue;
            }
            // No reply here is an error, so the server has refused a delimiter: the probe has yet to notice that ECHO is forbidden.
            if executed.starts_with(NOT_QUEUED) && !std::mem::replace(&mut avoids_echo, true) {
                look = self.look_at_record(shards, terms.tid, &mut leased).await;
                continue;
            }
            if let Some(refusal) = error_in(executed) {
                return Err(self.refused(shards, refusal));
            }
            // Nil: the record has changed meanwhile. The step is sent again.
            let Some(inner) = elements(executed).ok().flatten() else {
                return Err(rechecked.iter().find_map(error_in).map_or_else(Failure::not_sent, |refusal| self.refused(shards, refusal)));
            };
            shards.counts.count(Counter::CommitNative);
            let mut ran = migration_guard::of_commands(&reminded, inner.into_iter().skip(closing.len()));
            let replies = errors.into_iter().filter_map(|error| error.or_else(|| ran.next())).skip(revivals).collect();
            return Ok(State::Committed(Some(replies)));
        }
    }

    /// Watches the record, and reads its state and when it was written.
    ///
    /// An empty MULTI goes first. A server that refused MULTI at commit would run the commands one by one, whatever the watch says.
    async fn look_at_record(&self, shards: &Shards, tid: TxnId, leased: &mut Leased) -> Result<(State, Bytes), Failure> {
        let record = internal_keys::record(&self.batch.participant, tid);
        leased.set_watching(true);
        let watch = named(b"WATCH", std::iter::once(&record));
        let read = Request::new(&[&b"GETRANGE"[..], &record[..], b"0", b"14"]);
        let replies = leased.call(&[&MULTI, &EXEC, watch.bytes(), read.bytes()]).await.map_err(|_| Failure::not_sent())?;
        let [multi, executed, watched, head] = &replies[..] else { return Err(Failure::not_sent()) };
        if let Some(refusal) = [multi, watched, head, executed].into_iter().find_map(error_in) {
            return Err(self.refused(shards, refusal));
        }
        let head = Value::parse(head).ok().and_then(|value| value.text().cloned());
        Ok(record::read(&head.unwrap_or_default()))
    }
}

/// The reply to EXEC after a command that the server has refused to queue.
const NOT_QUEUED: &[u8] = b"-EXECABORT Transaction discarded because of previous errors";

/// How long a decided transaction waits for a connection of its own before it tries again.
const NATIVE_LEASE_WAIT: Duration = Duration::from_secs(1);
