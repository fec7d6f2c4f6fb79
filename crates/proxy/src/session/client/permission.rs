//! Holds each request to the rights of the client's user.
//!
//! A client whose user may do everything never gets here. For the others, every way to a key is checked:
//!
//! | when | what |
//! |---|---|
//! | a request is admitted, also to be queued | its command, its databases, its keys and its channels |
//! | EXEC | the same for each queued command, because the rights may have changed |
//! | a blocked client tries again | the same, if the shards are of 7.2 or later, which do that too |
//! | SORT BY or GET | whether the user may read all keys, since patterns can name any |
//! | a script calls a command | the same as for a request, in the sandbox of the script: `crates/scripts/src/sandbox/lua/acl/checked.lua` |
//! | a user's rules change | whether its subscribers may still hear their channels |

use std::sync::Arc;
use std::task::Context as TaskContext;

use bytes::Bytes;
use weft_redis::acl::{self, Denial, Reason};
use weft_redis::command::{CommandSpec, sort_patterns};
use weft_redis::resp::Request;
use weft_redis::resp::error_reply::acl as texts;
use weft_scripts::sandbox::Caller;

use super::Client;
use crate::clients::users::Account;

impl Client {
    /// Whether the session is to end now, after it has looked at what others want of it.
    pub(super) fn attend(&mut self, cx: &TaskContext<'_>) -> bool {
        // A wake-up has consumed the waker. This comes first, so that the next change either is seen here or wakes the task.
        self.state.is_served_by(cx);
        if self.state.takes_user_change() {
            self.look_at_user();
        }
        self.state.is_killed()
    }

    /// Takes over the present rules of the client's user.
    fn look_at_user(&mut self) {
        let users = Arc::clone(&self.context.clients.users);
        if !self.state.authenticated && users.admits_anyone() {
            self.state.authenticated = true;
        }
        let found = match self.state.account() {
            Some(account) => users.find(account.name()),
            None => Some(users.default_user()),
        };
        match found {
            Some(account) => {
                self.state.set_account(&account);
                let may_hear = |(name, is_pattern): (&[u8], bool)| account.may_hear(name, is_pattern);
                if !account.may_do_all() && !self.subscriptions.names().all(may_hear) {
                    self.state.shared().kill();
                }
            }
            // The user is gone. A client that waits for a key gets no reply; any other one gets those that it has earned.
            None if self.state.profile.blocked => self.state.shared().kill(),
            None => self.is_closing = true,
        }
    }

    /// The error for a command that the client may not run, which also goes to ACL LOG.
    pub(in crate::session) fn denied(&mut self, spec: &'static CommandSpec, request: &Request, db: u32) -> Option<String> {
        let account = self.state.account().cloned()?;
        let denial = account.check(spec, request, db).err()?;
        // The entry shows the client's last command.
        self.state.profile.command = Some(spec.name);
        self.log_denial(&account, denial, spec, request);
        Some(match denial {
            Denial::Command => texts::noperm(spec.name),
            Denial::Database => texts::NOPERM_DATABASE.to_owned(),
            Denial::Key(_) => texts::NOPERM_KEY.to_owned(),
            Denial::Channel(_) => texts::NOPERM_CHANNEL.to_owned(),
        })
    }

    /// The error for a SORT with patterns that the client may not use.
    pub(in crate::session) fn denied_patterns(&self, spec: &'static CommandSpec, request: &Request, db: u32) -> Option<&'static str> {
        let account = self.state.account().filter(|_| !self.state.is_unrestricted)?;
        let gets = sort_patterns(spec, request)?;
        let may = account.may_read_all_keys_by(spec, request, db);
        (!may).then_some(if gets { texts::SORT_GET } else { texts::SORT_BY })
    }

    /// The error for a queued command that the client may no longer run.
    pub(in crate::session) fn denied_since(&self, spec: &'static CommandSpec, request: &Request, db: u32) -> Option<String> {
        let account = self.state.account()?;
        let denial = account.check(spec, request, db).err()?;
        self.log_denial(account, denial, spec, request);
        Some(texts::changed_since(match denial {
            Denial::Command => "no permission to execute the command or subcommand",
            Denial::Database => "no permission to access the database",
            Denial::Key(_) => "no permission to touch the specified keys",
            Denial::Channel(_) => "no permission to access one of the channels used as arguments",
        }))
    }

    /// The rights to which the client's scripts are held. `None` if it may do everything.
    pub(super) fn caller(&self) -> Option<Arc<Caller>> {
        let account = self.state.account().filter(|_| !self.state.is_unrestricted)?;
        let client = self.state.line(self.context.engine.now()).trim_ascii_end().to_vec().into();
        Some(Arc::new(Caller { rights: account.for_scripts().clone(), user: Arc::clone(&account.user), client }))
    }

    fn log_denial(&self, account: &Account, denial: Denial, spec: &CommandSpec, request: &Request) {
        let (reason, object) = match denial {
            Denial::Command => (Reason::Command, Bytes::from_static(spec.name.as_bytes())),
            Denial::Database => (Reason::Database, Bytes::from_static(spec.name.as_bytes())),
            Denial::Key(index) => (Reason::Key, request.arg_bytes(index)),
            Denial::Channel(index) => (Reason::Channel, request.arg_bytes(index)),
        };
        let context = if self.state.profile.queued.is_some() { acl::Context::Multi } else { acl::Context::Toplevel };
        let client = self.state.line(self.context.engine.now()).trim_ascii_end().to_vec().into();
        self.context.clients.users.log_denial(reason, context, object, account.name().clone(), client);
    }
}
