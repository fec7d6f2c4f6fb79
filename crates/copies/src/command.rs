//! A command on copies: its request, the places of its keys, and what is known of a script that it calls.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_redis::command::{Access, CommandSpec, Flags, Handling, KeyRef};
use weft_redis::resp::Request;
use weft_routing::plan::Placed;
use weft_routing::route::{self, Place, Routed};
use weft_scripts::Script;
use weft_scripts::plan::{Call, CopiesPlan};
use weft_scripts::sandbox::{Caller, Sandbox, SandboxedScript};
use weft_txn::protocol::lua_text::keys_of;

use crate::copy::image::Name;
use crate::profile::Profile;

/// A command whose keys may be on several participants.
#[derive(Clone, Debug)]
pub struct CrossShardCommand {
    /// Its row in the command table.
    pub spec: &'static CommandSpec,
    /// The request, as the client sent it.
    pub request: Request,
    /// The database that it was sent to.
    pub db: u32,
    /// Its keys, each with its place. MOVE names one argument twice, in two databases.
    pub keys: Vec<(KeyRef, Place)>,
    /// The script that it calls. `None` if it calls none, or one that no server knows. Its clones share that.
    pub script: Option<Rc<ScriptOnCopies>>,
    /// How many of its keys, the last ones, the script has not declared.
    pub hidden: usize,
    /// What its runs have drawn by chance and from the clock, for the next one to repeat. Its clones share that.
    pub(crate) draws: Rc<RefCell<Vec<u8>>>,
    /// It only builds a value that the next command stores again, so subscribers are not to hear of it.
    pub(crate) is_unheard: bool,
    /// The script's questions about all keys or subscribers, as the sandbox names them, and the answers.
    pub views: Vec<(Bytes, Rc<[Bytes]>)>,
}

/// One call of a script on copies.
#[derive(Debug)]
pub struct ScriptOnCopies {
    /// The client's script.
    pub script: Arc<Script>,
    pub(crate) sandboxed: Arc<SandboxedScript>,
    /// Those of its computed keys that it is known to need are among the hidden keys of its command.
    pub plan: CopiesPlan,
    /// What earlier calls of the script and the runs of this one have needed of their keys.
    pub profile: RefCell<Profile>,
    /// Whether a client monitors what the script calls.
    pub is_monitored: bool,
    /// Its caller, if that client may not do everything.
    pub(crate) caller: Option<Arc<Caller>>,
}

impl ScriptOnCopies {
    /// A call of `script` by `caller` with this `plan`.
    pub fn new(script: Arc<Script>, plan: CopiesPlan, caller: Option<Arc<Caller>>) -> Self {
        let sandboxed = script.sandboxed(Sandbox::for_copies(), caller.is_some());
        Self { script, sandboxed, plan, profile: RefCell::default(), is_monitored: false, caller }
    }
}

impl CrossShardCommand {
    /// `request` in database `db`, before anything is known of a script that it calls.
    pub fn new(spec: &'static CommandSpec, request: Request, db: u32, keys: Vec<(KeyRef, Place)>) -> Self {
        Self { spec, request, db, keys, script: None, hidden: 0, draws: Rc::default(), is_unheard: false, views: Vec::new() }
    }

    /// Whether it may change data. PFCOUNT writes its cached count to a single key only; of several keys it makes a temporary union.
    pub fn writes(&self) -> bool {
        self.spec.is_write() || (self.is_script() && !self.spec.flags.contains(Flags::READONLY))
    }

    /// The same script, with the last `hidden` keys undeclared.
    pub fn hiding(self, hidden: usize) -> Self {
        Self { hidden, ..self }
    }

    /// The same script, after a refused run that has made these [`draws`](weft_scripts::sandbox::Token::draws).
    pub fn repeating(self, draws: &[u8]) -> Self {
        Self { draws: Rc::new(draws.to_vec().into()), ..self }
    }

    /// It as the call of a script, for its plan.
    pub fn call(&self) -> Call<'_> {
        let Self { spec, request, db, keys, hidden, .. } = self;
        Call { spec, request, db: *db, keys: keys.len(), hidden: *hidden, is_spread: route::are_several(self.places()) }
    }

    /// The plan of its script.
    pub fn plan(&self) -> Option<&CopiesPlan> {
        self.script.as_ref().map(|script| &script.plan)
    }

    /// Whether it may change the copy of `key`.
    pub(crate) fn may_write(&self, key: &[u8]) -> bool {
        self.writes() && self.plan().is_none_or(|plan| plan.may_write(key))
    }

    /// Whether it is a user's script.
    pub fn is_script(&self) -> bool {
        self.spec.handling == Handling::Script
    }

    /// Whether it calls a script with a number of keys that a server accepts.
    pub fn is_valid_call(&self) -> bool {
        self.is_script() && keys_of(&self.request).is_some()
    }

    /// How many of its keys, the first ones, its client has named.
    pub(crate) fn declared(&self) -> usize {
        self.keys.len() - self.hidden
    }

    pub(crate) fn key_names(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(key, _)| self.request.arg(key.index as usize))
    }

    /// The database and the name of its key at `position`.
    pub(crate) fn name_at(&self, position: usize) -> Name {
        let (key, place) = &self.keys[position];
        (place.db, self.request.arg_bytes(key.index as usize))
    }

    /// The number of names in its views.
    pub(crate) fn listed(&self) -> usize {
        self.views.iter().map(|(_, view)| view.len()).sum()
    }

    /// The places of its keys.
    pub fn places(&self) -> impl Iterator<Item = &Place> + Clone {
        self.keys.iter().map(|(_, place)| place)
    }

    /// Each of its keys with its place, and whether it may write the key.
    pub fn locked_keys(&self) -> impl Iterator<Item = (Place, Bytes, bool)> {
        let writes = self.writes();
        self.keys
            .iter()
            .map(move |(key, place)| (*place, self.request.arg_bytes(key.index as usize), key.access == Access::Write && writes))
    }

    /// The places of the keys that its client has named.
    pub fn declared_places(&self) -> impl Iterator<Item = &Place> {
        self.places().take(self.declared())
    }

    /// The keys that it may write, each with its place.
    pub fn written(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        let written = self.keys.iter().filter(|(key, _)| key.access == Access::Write && self.writes());
        written.map(|(key, place)| (place, self.request.arg(key.index as usize)))
    }

    /// A change of the protocol version, for the replies to the commands after it.
    pub fn hello(request: &Request, spec: &'static CommandSpec) -> Self {
        // Without credentials: those on this connection are weft's.
        Self::new(spec, Request::new(&[b"HELLO", request.arg(1)]), 0, Vec::new())
    }
}

impl From<Placed> for CrossShardCommand {
    fn from(placed: Placed) -> Self {
        Self::new(placed.spec, placed.request, placed.db, placed.keys)
    }
}

impl From<Routed> for CrossShardCommand {
    fn from(routed: Routed) -> Self {
        Self::new(routed.spec, routed.request, routed.place.db, routed.keys.iter().map(|key| (*key, routed.place)).collect())
    }
}
