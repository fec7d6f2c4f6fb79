//! Commands that weft does not know but its shards do: those of modules, and of servers newer than weft.
//!
//! When a client first sends such a command, weft asks a shard about it ([`command::learn`]).
//!
//! - A command that names keys goes to the shard that has them, and respects locks like any other. All its keys must be on one shard,
//!   because weft cannot know what the command does to copies of them.
//! - A command that names no keys is about the shard that runs it. With several shards it runs only if it is read-only. The client gets the
//!   answer only if all shards give the same one, because a part would pass for the whole.

use std::rc::Rc;

use futures::future::join_all;

use crate::command::{self, Flags, Handling, Scope};
use crate::resp::{Proto, Request, Value, error_reply};
use crate::session::{Context, Pending, Session};
use crate::topology::Mode;
use crate::txn::ExecError;

impl Session {
    /// Asks a shard about the command of `request`, and looks it up again. If no shard knows the command, the client gets the error here.
    pub(in crate::session) async fn learn(&mut self, request: Request) -> Option<Pending> {
        let context = Rc::clone(&self.context);
        let question = command::lookup(&request).err().and_then(|error| command::question(&request, error));
        context.learn_all(question).await;
        self.admit_as(command::lookup(&request), request)
    }

    /// Runs a command that names no keys.
    pub(in crate::session) async fn learnt_alone(&mut self, pending: Pending) {
        let Pending { spec, request } = &pending;
        let (context, proto, db) = (Rc::clone(&self.context), self.client.proto(), self.client.profile.db);
        let map = context.upstreams.map();
        let mut shards = map.ids();
        let result = match (shards.next(), shards.next()) {
            _ if map.mode() == Mode::Cluster && spec.handling == Handling::Learnt(Scope::Index) => return self.keyed_alone(pending).await,
            (Some(only), None) => {
                let writes = !spec.flags.contains(Flags::READONLY);
                let reply = context.engine.one_shard(only, request, db, proto).await;
                reply.map_err(|error| if writes { ExecError::OutcomeUnknown } else { error })
            }
            _ if !spec.flags.contains(Flags::READONLY) => Err(ExecError::Rejected(error_reply::learnt_without_keys(spec.name))),
            _ => context.engine.every_shard(request, db, proto).await.and_then(|mut replies| {
                let first = replies.pop().ok_or(ExecError::Unreachable)?;
                let same = replies.iter().all(|reply| *reply == first);
                if same { Ok(first) } else { Err(ExecError::Rejected(error_reply::learnt_answers_differ(spec.name))) }
            }),
        };
        self.deliver(result);
    }
}

impl Context {
    /// Sends `questions` about commands to a shard. A command that it does not describe stays unknown.
    pub(in crate::session) async fn learn_all(&self, questions: impl IntoIterator<Item = Request>) {
        let ask = async |question: Request| self.engine.any_shard(&question, Proto::Resp2).await.ok();
        for answer in join_all(questions.into_iter().map(ask)).await.into_iter().flatten() {
            if let Ok(answer) = Value::parse(&answer) {
                command::learn(&answer);
            }
        }
    }
}
