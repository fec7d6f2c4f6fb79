//! What a plan depends on, beside the script.

use weft_redis::acl::User;
use weft_redis::command::{CommandSpec, Flags};
use weft_redis::resp::Request;
use weft_routing::plan::Placed;
use weft_routing::route::Routed;
use weft_routing::slot_map::SlotMap;
use weft_txn::protocol::lua_text::ARGUMENTS;

/// An EVAL, EVALSHA or FCALL, as routing has found it.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    /// Its row in the command table.
    pub spec: &'static CommandSpec,
    /// The request, with the hidden keys.
    pub request: &'a Request,
    /// The database that it was sent to.
    pub db: u32,
    /// The number of its keys.
    pub keys: usize,
    /// How many of these, the last ones, weft has added for a further run. The script does not see them.
    pub hidden: usize,
    /// Its keys are at several participants.
    pub is_spread: bool,
}

/// The deployment, the caller, and the requests around a call.
#[derive(Clone, Copy)]
pub struct Circumstances<'a> {
    /// The shards and the affinity rules.
    pub map: &'a SlotMap,
    /// What is behind weft.
    pub deployment: Deployment,
    /// The caller's user, unless that may do everything.
    pub user: Option<&'a User>,
    /// How many keys a script may use that it does not declare.
    pub undeclared_keys_max: usize,
    /// A client may get keyspace notifications.
    pub is_heard: bool,
    /// What the call is a part of.
    pub occasion: Occasion,
}

/// What is behind weft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deployment {
    /// Several servers. A cluster of one node counts, because it may grow at any moment.
    Shards,
    /// One server.
    OneServer,
    /// One server, which has the keys of other twemproxy pools too.
    SharedServer,
}

/// What a call is a part of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// It runs by itself.
    Alone,
    /// It may share round trips with other requests of its client.
    Pipeline,
    /// It runs where its keys are, whatever earlier calls have needed. For instance, these have sent it to copies in vain.
    Retry,
    /// It is the only command of a transaction without conditions, and its keys have groups. So it can start again.
    WholeTransaction,
    /// Any other transaction.
    Transaction {
        /// The transaction has several participants.
        needs_records: bool,
    },
}

impl Circumstances<'_> {
    pub(super) fn is_one_server(&self) -> bool {
        self.deployment != Deployment::Shards
    }
}

impl<'a> Call<'a> {
    pub(super) fn is_function(&self) -> bool {
        matches!(self.spec.name, "fcall" | "fcall_ro")
    }

    pub(super) fn may_write(&self) -> bool {
        !self.spec.flags.contains(Flags::READONLY)
    }

    /// Its keys, with the hidden ones.
    pub(super) fn key_names(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.request.args_from(ARGUMENTS).take(self.keys)
    }

    /// KEYS and ARGV, as its script sees them.
    pub(super) fn lists(&self) -> (Vec<&'a [u8]>, Vec<&'a [u8]>) {
        let declared = self.key_names().take(self.keys - self.hidden);
        (declared.collect(), self.request.args_from(ARGUMENTS + self.keys).collect())
    }
}

impl<'a> From<&'a Routed> for Call<'a> {
    #[inline]
    fn from(call: &'a Routed) -> Self {
        Self { spec: call.spec, request: &call.request, db: call.place.db, keys: call.keys.len(), hidden: 0, is_spread: false }
    }
}

impl<'a> From<&'a Placed> for Call<'a> {
    fn from(call: &'a Placed) -> Self {
        Self { spec: call.spec, request: &call.request, db: call.db, keys: call.keys.len(), hidden: 0, is_spread: true }
    }
}
