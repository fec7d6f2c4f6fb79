//! The commands that weft answers itself, because they are about the connection and not about data.
//!
//! Pure: each is a function of the request, the connection's state and the facts that the caller passes. What needs more comes back as a
//! [`LocalOutcome`], which the session carries out.
//!
//! Replies are those of Redis 7.0, byte for byte. For commands that 7.0 lacks (CLIENT SETINFO, NO-TOUCH), they are those of its successors.
//! The command table has already refused unknown commands and wrong numbers of arguments.

mod acl;
mod auth;
mod client;
mod client_list;
pub(crate) mod cluster;
pub(crate) mod command_info;
mod connection;
pub(crate) mod info;
mod server;
mod slow_log;
pub(crate) mod weft;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::time::{Duration, Instant};

use weft_redis::command::{CommandSpec, Flags};
use weft_redis::resp::{Proto, ReplyWriter, Request, parse_integer as integer};
use weft_settings::node_addr::NodeAddr;

use self::info::Sections;
use crate::blocking::waiters::WaitingRoom;
use crate::clients::registry::ClientRegistry;
use crate::clients::slow_log::SlowLog;
use crate::clients::state::ClientState;
use crate::clients::tracking_options::TrackingRequest;
use crate::clients::users::{Permit, Users};

/// One command to answer, with all that it may read and change.
#[derive(Debug)]
pub(crate) struct Call<'a> {
    /// The command. Its number of arguments was checked.
    pub(crate) request: &'a Request,
    /// The connection that it came from.
    pub(crate) client: &'a mut ClientState,
    /// Facts from outside the connection.
    pub(crate) context: &'a LocalContext<'a>,
    /// Where the reply goes.
    pub(crate) out: &'a mut Vec<u8>,
}

/// Facts from outside the connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalContext<'a> {
    /// The time for ages.
    pub(crate) now: Instant,
    /// The time of day, since 1970.
    pub(crate) unix_time: Duration,
    /// What the configuration says.
    pub(crate) settings: &'a LocalSettings,
    /// The Redis version of the shards, which clients take for the server's.
    pub(crate) redis_version: &'a str,
    /// All clients.
    pub(crate) clients: &'a ClientRegistry,
    /// The clients that wait in blocking commands.
    pub(crate) waiting: &'a WaitingRoom,
    /// The users that clients may be.
    pub(crate) users: &'a Users,
    /// Lets the command take a password or a right away. Without it, it returns [`LocalOutcome::Revocation`] instead.
    pub(crate) permit: Option<Permit>,
    /// The commands that took long.
    pub(crate) slow_log: &'a SlowLog,
}

/// What the configuration says about connections.
#[derive(Clone, Debug)]
pub(crate) struct LocalSettings {
    /// The databases that `SELECT` offers. A migration may make them fewer.
    pub(crate) databases: Cell<Databases>,
    /// The one in which clients begin.
    pub(crate) default_database: u32,
    /// The address of weft for clients that expect a cluster.
    pub(crate) cluster_announce: Option<NodeAddr>,
}

/// The databases that `SELECT` offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Databases {
    /// Only database 0: the shards are a cluster without others.
    Cluster,
    /// So many on each shard.
    Count(u16),
}

impl Databases {
    /// How many there are.
    #[inline]
    pub(crate) fn count(self) -> u16 {
        match self {
            Self::Cluster => 1,
            Self::Count(count) => count,
        }
    }

    /// All of them, as the engine takes them: `None`, unless that would send SELECT to a server that has no use for it.
    pub(crate) fn all(self) -> Option<u32> {
        (self == Self::Cluster).then_some(0)
    }
}

/// What the session has to do after a command was answered here.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum LocalOutcome {
    /// Send what was written: a reply, or nothing where `CLIENT REPLY` says so.
    Replied,
    /// Send what was written, then close the connection (`QUIT`).
    Close,
    /// Leave MULTI, WATCH and subscriptions, then send what was written (`RESET`). The client's state is reset already.
    Reset,
    /// Collect [`info::Facts`] for these sections, then have [`info::reply`] write them. Nothing was written.
    Info(Sections),
    /// Answer from weft's configuration and a shard's (`CONFIG GET`), or set what can be set (`CONFIG SET`). Nothing was written.
    Config,
    /// Turn `CLIENT TRACKING` on or off, then reply OK. Nothing was written.
    Tracking(TrackingRequest),
    /// Start `MONITOR`. Nothing was written.
    Monitor,
    /// Reload the configuration, or look up transactions in the shards' records (`WEFT RELOAD`, `WEFT TXN`). Nothing was written.
    Inquiry(weft::Inquiry),
    /// Find out whether weft may revoke access, and if so call again (`ACL SETUSER`, `ACL DELUSER`). Nothing was changed or written.
    Revocation,
    /// Not one of these commands. Nothing was written.
    NotLocal,
}

impl LocalOutcome {
    /// Close the connection after the reply if `closes`.
    fn closing_if(self, closes: bool) -> Self {
        if closes { Self::Close } else { self }
    }
}

impl Call<'_> {
    /// The argument at `index`. Empty if there is none, which the command table rules out where it matters.
    fn arg(&self, index: usize) -> &[u8] {
        self.args_from(index).next().unwrap_or_default()
    }

    fn args_from(&self, first: usize) -> impl ExactSizeIterator<Item = &[u8]> {
        self.request.args_from(first)
    }

    /// Writes in the client's present protocol version.
    fn reply(&mut self) -> ReplyWriter<'_> {
        ReplyWriter::new(self.out, self.client.proto())
    }

    fn ok(&mut self) -> LocalOutcome {
        self.reply().simple("OK");
        LocalOutcome::Replied
    }

    fn error(&mut self, text: &str) -> LocalOutcome {
        self.reply().error(text);
        LocalOutcome::Replied
    }
}

/// Answers the command `name`, written in full as in the command table (`ping`, `client|list`).
pub(crate) fn answer(name: &str, call: Call<'_>) -> LocalOutcome {
    match name {
        "ping" => connection::ping(call),
        "echo" => connection::echo(call),
        "select" => connection::select(call),
        "time" => connection::time(call),
        "quit" => connection::quit(call),
        "reset" => connection::reset(call),
        "auth" => auth::auth(call),
        "hello" => auth::hello(call),
        "client|id" => client::id(call),
        "client|getname" => client::name(call),
        "client|setname" => client::set_name(call),
        "client|setinfo" => client::set_info(call),
        "client|info" => client::info(call),
        "client|list" => client_list::list(call),
        "client|reply" => client::reply_mode(call),
        "client|no-evict" => client::no_evict(call),
        "client|no-touch" => client::no_touch(call),
        "role" => server::role(call),
        "slowlog|get" => slow_log::entries(call),
        "slowlog|len" => slow_log::len(call),
        "slowlog|reset" => slow_log::reset(call),
        "acl|whoami" => acl::who_am_i(call),
        "acl|users" => acl::users(call),
        "acl|list" => acl::list(call),
        "acl|getuser" => acl::user(call),
        "acl|setuser" => acl::set(call),
        "acl|deluser" => acl::remove(call),
        "acl|dryrun" => acl::dry_run(call),
        "acl|cat" => acl::categories(call),
        "acl|genpass" => acl::password(call),
        "acl|log" => acl::log(call),
        "acl|load" => acl::file(call, weft::Inquiry::LoadUsers),
        "acl|save" => acl::file(call, weft::Inquiry::SaveUsers),
        "config|get" | "config|set" => LocalOutcome::Config,
        "client|unblock" => client::unblock(call),
        "client|tracking" => client::tracking(call),
        "client|caching" => client::caching(call),
        "client|trackinginfo" => client::tracking_info(call),
        "client|getredir" => client::redirection(call),
        "client|kill" => client_list::kill(call),
        "client|pause" => client::pause(call),
        "client|unpause" => client::unpause(call),
        "monitor" => LocalOutcome::Monitor,
        "info" => LocalOutcome::Info(Sections::named(call.args_from(1))),
        "command|getkeys" | "command|getkeysandflags" => command_info::keys(call),
        "weft|explain" => LocalOutcome::Inquiry(weft::Inquiry::Explain),
        "weft|help" => weft::help(call),
        "weft|hotkeys" => weft::hot_keys(call),
        "weft|reload" => LocalOutcome::Inquiry(weft::Inquiry::Reload),
        "weft|scripts" => LocalOutcome::Inquiry(weft::Inquiry::Scripts),
        "weft|txn" => weft::transactions(call),
        _ if cluster::answers(call.client, name) => cluster::answer(name, call),
        _ => LocalOutcome::NotLocal,
    }
}

/// Whether `client` must authenticate before it may run `spec`. The refusal is `error_reply::NOAUTH`.
pub(crate) fn needs_auth(client: &ClientState, spec: &CommandSpec) -> bool {
    !client.authenticated && !spec.flags.contains(Flags::NO_AUTH)
}

/// The database that `request`, a SELECT, asks for. `None` if it does not exist.
pub(crate) fn selected(request: &Request, databases: Databases) -> Option<u32> {
    connection::database(request.arg(1), databases).ok()
}

/// The protocol version that `request`, a HELLO, will set.
pub(crate) fn greeted(request: &Request, users: &Users) -> Option<Proto> {
    auth::greeted(request, users)
}
