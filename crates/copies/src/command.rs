//! A command on copies: its request, the places of its keys, and what is known of a script that it calls.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_redis::command::script::{Analysis, KeyName, KeySet};
use weft_redis::command::{Access, CommandSpec, Flags, Handling, KeyRef};
use weft_redis::resp::Request;
use weft_routing::plan::Placed;
use weft_routing::route::{Place, Routed};
use weft_scripts::sandbox::Caller;
use weft_scripts::sandbox::source::Source;
use weft_settings::ways::Optimization;
use weft_txn::protocol::lua_text::ARGUMENTS;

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
    /// The text of the script that it calls. `None` if it calls none, or one that no server knows.
    pub source: Option<Source>,
    /// How many of its keys, the last ones, the script has not declared.
    pub hidden: usize,
    /// The further keys that its script may use, if weft has [computed](weft_scripts::computed) them. Those that it is known to need are among its hidden keys.
    pub(crate) computed: Rc<[KeyName]>,
    /// What earlier calls of the script and the runs of this one have needed of their keys. Its clones share that.
    pub profile: Rc<RefCell<Profile>>,
    /// The keys whose content the script may use. `None` if it may be any key.
    pub(crate) opened: Option<Rc<KeySet>>,
    /// The keys that the script may write. `None` if it may be any key.
    pub(crate) writable: Option<Rc<KeySet>>,
    /// The script calls nothing but SET and the like, so no value decides what it writes.
    pub(crate) only_sets: bool,
    /// See [`Analysis::is_straight_line`].
    pub(crate) is_straight_line: bool,
    /// See [`Analysis::may_stop_early`].
    pub(crate) may_stop_early: bool,
    /// See [`Analysis::may_count_receivers`].
    pub(crate) counts_receivers: bool,
    /// What its runs have drawn by chance and from the clock, for the next one to repeat. Its clones share that.
    pub(crate) draws: Rc<RefCell<Vec<u8>>>,
    /// It only builds a value that the next command stores again, so subscribers are not to hear of it.
    pub(crate) is_unheard: bool,
    /// Whether a client monitors what the script calls.
    pub is_monitored: bool,
    /// The script's questions about all keys, as the sandbox names them, and the answers.
    pub views: Vec<(Bytes, Rc<[Bytes]>)>,
    /// The caller of the script, if that client may not do everything.
    pub caller: Option<Arc<Caller>>,
}

impl CrossShardCommand {
    /// `request` in database `db`, before anything is known of a script that it calls.
    pub fn new(spec: &'static CommandSpec, request: Request, db: u32, keys: Vec<(KeyRef, Place)>) -> Self {
        Self {
            spec,
            request,
            db,
            keys,
            source: None,
            hidden: 0,
            computed: Rc::default(),
            profile: Rc::default(),
            opened: None,
            writable: None,
            only_sets: false,
            is_straight_line: false,
            may_stop_early: false,
            counts_receivers: false,
            draws: Rc::default(),
            is_unheard: false,
            is_monitored: false,
            views: Vec::new(),
            caller: None,
        }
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

    /// Narrows what the script needs of its keys, by its `analysis`. A key that it only reads gets a shared lock.
    pub fn narrow_by(&mut self, analysis: &Analysis) {
        let sets = |spec: &&CommandSpec| matches!(spec.name, "set" | "setex" | "psetex" | "mset");
        self.only_sets = analysis.commands().is_some_and(|commands| commands.iter().all(sets));
        self.may_stop_early = analysis.may_stop_early();
        self.counts_receivers = analysis.may_publish(Some(&self.request)) && analysis.may_count_receivers(&self.request);
        self.is_straight_line = analysis.is_straight_line();
        if !Optimization::Proofs.is_allowed() {
            return;
        }
        let words = Vec::from_iter(self.request.args_from(ARGUMENTS));
        let Some((keys, args)) = words.split_at_checked(self.keys.len()) else { return };
        let declared = &keys[..keys.len() - self.hidden];
        if let Some(written) = analysis.written(declared, args) {
            for ((key, _), _) in self.keys.iter_mut().zip(keys).filter(|(_, name)| !written.contains(name)) {
                key.access = Access::Read;
            }
            self.writable = Some(Rc::new(written));
        }
        self.opened = analysis.opened(declared, args).map(Rc::new);
    }

    /// Whether it may change the copy of `key`.
    pub(crate) fn may_write(&self, key: &[u8]) -> bool {
        self.writes() && self.writable.as_ref().is_none_or(|writable| writable.contains(key))
    }

    /// Whether it is a user's script.
    pub fn is_script(&self) -> bool {
        self.spec.handling == Handling::Script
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
