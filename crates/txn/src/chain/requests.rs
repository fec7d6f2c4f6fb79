//! Writes the requests inside a chain's MULTI, and tells each guard which baton to await and to pass (pure).

use bytes::Bytes;
use weft_redis::resp::Request;

use super::{CLIENT_MARK, ChainKind, ChainTerms, Form, Guarded};
use crate::protocol::fields::Fields;
use crate::protocol::internal_keys::WILDCARD;
use crate::protocol::{Participant, internal_keys, migration_guard};

pub(super) struct Requests<'a> {
    all: Vec<Request>,
    texts: Vec<&'a Guarded>,
    pub(super) participant: Participant,
    terms: ChainTerms,
    /// The participant's database, if scripts may select another one.
    db: Option<u32>,
    /// Marks the guard's own answers.
    pub(super) token: String,
    /// The baton's value behind the requests so far.
    baton: Option<Vec<u8>>,
    /// How many of them pass it on.
    passes: usize,
}

/// The call of a script, without what its guard needs.
pub(super) struct Call<'a, 'b> {
    pub(super) script: &'a Guarded,
    pub(super) keys: Vec<&'b [u8]>,
    pub(super) args: Vec<&'b [u8]>,
    pub(super) is_read_only: bool,
    pub(super) is_clients: bool,
}

/// What a guard does when it has found the baton, and its locks free.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Run,
    /// It also passes the baton on, unless the script fails.
    RunAndPass,
    /// It only passes the baton on.
    Probe,
}

impl<'a> Requests<'a> {
    pub(super) fn new(participant: Participant, db: Option<u32>, terms: ChainTerms) -> Self {
        let token = format!("{:016x}", fastrand::u64(..));
        let baton = terms.kind.handover().filter(|handover| handover.follows()).map(|handover| handover.value_after(0));
        Self { all: Vec::new(), texts: Vec::new(), participant, terms, db, token, baton, passes: 0 }
    }

    pub(super) fn all(&self) -> &[Request] {
        &self.all
    }

    /// The scripts whose texts are among them.
    pub(super) fn texts(&self) -> &[&'a Guarded] {
        &self.texts
    }

    pub(super) fn push(&mut self, command: Request) {
        self.all.push(command);
    }

    /// Adds plain `commands`, whose replies will be the last ones so far.
    pub(super) fn push_behind_script(&mut self, commands: impl Iterator<Item = Request>) {
        let mut commands = commands.peekable();
        if commands.peek().is_some() {
            self.all.extend(migration_guard::reminder(&self.participant));
        }
        self.all.extend(commands);
    }

    pub(super) fn delete_baton(&mut self) {
        if self.baton.take().is_some() && self.terms.kind.handover().is_none() {
            let baton = internal_keys::baton(&self.participant);
            self.push_behind_script(std::iter::once(Request::new(&[b"DEL", &baton[..]])));
        }
    }

    /// Adds `call`, whose guard awaits the baton and checks `locks`.
    pub(super) fn push_call(&mut self, call: Call<'a, '_>, locks: &[Bytes], action: Action) {
        let mut fields = Fields::default();
        fields.text(self.token.as_bytes()).text(if call.is_clients { CLIENT_MARK.as_bytes() } else { b"" });
        let guard_keys = self.instruct_guard(&mut fields, locks, action);
        let by_text = self.needs_text(call.script);
        if by_text {
            self.texts.push(call.script);
        }
        let verb: &[u8] = match (by_text, call.is_read_only) {
            (true, false) => b"EVAL",
            (true, true) => b"EVAL_RO",
            (false, false) => b"EVALSHA",
            (false, true) => b"EVALSHA_RO",
        };
        let name = if by_text { &call.script.text[..] } else { call.script.digest.as_bytes() };
        let key_count = (call.keys.len() + guard_keys.len()).to_string();
        let mut words = vec![verb, name, key_count.as_bytes()];
        words.extend(call.keys);
        words.extend(guard_keys.iter().map(|key| &key[..]));
        words.extend(call.args);
        words.push(fields.bytes());
        self.all.push(Request::new(&words));
    }

    /// Adds the `fields` that `guard.lua` needs for the next call, and returns its keys. A lone call pays for no baton.
    fn instruct_guard(&mut self, fields: &mut Fields, locks: &[Bytes], action: Action) -> Vec<Bytes> {
        let holder = self.terms.kind.holder();
        let is_lone = holder.is_none() && self.baton.is_none() && action == Action::Run && !self.terms.selects;
        if is_lone && locks.is_empty() {
            return Vec::new();
        }
        let mut list = Fields::default();
        list.list(locks.len());
        for lock in locks {
            list.text(lock);
        }
        fields.packed(&list);
        let lock_set = internal_keys::lock_set(&self.participant);
        if is_lone {
            fields.nil();
            return vec![lock_set];
        }
        let awaited = self.baton.clone();
        let mut passed = None;
        if action != Action::Run {
            self.passes += 1;
            passed = Some(self.next_baton());
            self.baton.clone_from(&passed);
        }
        for field in [holder.map(|tid| tid.to_string().into()), awaited, passed, self.db.map(|db| db.to_string().into())] {
            match field {
                Some(text) => fields.text(&text),
                None => fields.flag(false),
            };
        }
        fields.flag(action == Action::Probe);
        fields.flag(action == Action::RunAndPass && self.terms.kind != ChainKind::Transaction);
        fields.packed(&self.wildcard_locks());
        let Some(handover) = self.terms.kind.handover() else { return vec![lock_set, internal_keys::baton(&self.participant)] };
        fields.text(handover.tid.name().as_bytes());
        vec![lock_set, internal_keys::holds(&self.participant)]
    }

    /// The locks that must be free in every database.
    fn wildcard_locks(&self) -> Fields {
        let mut names = Fields::with_capacity(0);
        if self.terms.selects {
            names.text(&internal_keys::exclusive_lock(&self.participant, WILDCARD));
            names.text(&internal_keys::shared_lock(&self.participant, WILDCARD));
        }
        names
    }

    /// The value that the latest call gives the baton.
    fn next_baton(&self) -> Vec<u8> {
        match self.terms.kind.handover() {
            Some(handover) => handover.value_after(self.passes),
            None => format!("{}{}", self.token, self.passes).into(),
        }
    }

    /// Whether the next call of `script` brings its text. In a pipeline, a later script may be one that a client has flushed.
    fn needs_text(&self, script: &Guarded) -> bool {
        let is_needed_now = self.all.is_empty() || self.terms.kind == ChainKind::Transaction;
        self.terms.form != Form::Digest && is_needed_now && !self.texts.iter().any(|sent| sent.digest == script.digest)
    }
}

impl<'a, 'b> Call<'a, 'b> {
    /// A call that MONITOR does not show.
    pub(super) fn own(script: &'a Guarded, keys: Vec<&'b [u8]>, args: Vec<&'b [u8]>) -> Self {
        Self { script, keys, args, is_read_only: false, is_clients: false }
    }
}
