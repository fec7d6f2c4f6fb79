//! Which names of keys an operator sees: those that its user may read. Any client may have used the keys that weft reports.

use std::sync::Arc;

use weft_redis::acl::Selector;
use weft_redis::command;
use weft_redis::resp::Request;

use crate::clients::ClientState;
use crate::clients::users::Account;

/// The keys whose names a reply may have. The default is none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sight(pub(super) Option<Arc<Account>>);

impl Sight {
    /// The keys that the user of `client` may read.
    pub(crate) fn of(client: &ClientState) -> Self {
        Self(client.account().cloned())
    }

    /// Whether the user may read `key` in database `db`. If that is not known, it takes the right to all databases.
    pub(crate) fn has_key(&self, key: &[u8], db: Option<u32>) -> bool {
        self.selectors().any(|selector| selector.reads_key(key, db))
    }

    /// Whether the user may read every key.
    pub(crate) fn has_all_keys(&self) -> bool {
        self.selectors().any(|selector| selector.reads_all_keys() && selector.database_rule().is_none())
    }

    /// Whether the user may run the command with these `words`.
    pub(crate) fn may_run(&self, words: &[&str]) -> bool {
        let request = Request::new(words);
        self.0.as_ref().zip(command::lookup(&request).ok()).is_some_and(|(user, spec)| user.check(spec, &request, 0).is_ok())
    }

    /// Whether WEFT SCRIPTS shows names of keys. Its advice rests on all keys of a call, so that takes the right to read all keys.
    pub(crate) fn has_keys_of_scripts(&self) -> bool {
        let request = Request::new(&["WEFT", "SCRIPTS"]);
        self.0.as_ref().zip(command::lookup(&request).ok()).is_some_and(|(user, spec)| user.may_read_all_keys_by(spec, &request, 0))
            && self.selectors().all(|selector| selector.database_rule().is_none())
    }

    fn selectors(&self) -> impl Iterator<Item = &Selector> {
        self.0.iter().flat_map(|user| user.selectors())
    }
}
