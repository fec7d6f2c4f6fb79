//! AUTH and HELLO.

use bytes::Bytes;
use weft_redis::acl::{self, DEFAULT, Entry, Reason};
use weft_redis::resp::{Proto, Request, error_reply};

use super::client::is_label;
use super::{Call, LocalOutcome, integer};
use crate::clients::state::Label;
use crate::clients::users::Users;

/// `AUTH [username] password`. After a wrong password, a client that was authenticated remains so.
pub(super) fn auth(mut call: Call<'_>) -> LocalOutcome {
    let request = call.request;
    let users = call.context.users;
    let (user, password) = match request.argc() {
        2 if users.needs_no_password() && !users.is_shards_password(request.arg(1)) => {
            return call.error(error_reply::AUTH_WITHOUT_PASSWORD);
        }
        2 => (DEFAULT, request.arg(1)),
        3 => (request.arg(1), request.arg(2)),
        _ => return call.error(error_reply::SYNTAX),
    };
    if log_in(&mut call, user, password) { call.ok() } else { call.error(error_reply::WRONGPASS) }
}

/// Makes the client `user`, if `password` is right. Otherwise the client keeps its user, and the log gets an entry.
fn log_in(call: &mut Call<'_>, user: &[u8], password: &[u8]) -> bool {
    if let Some(account) = call.context.users.authenticate(user, password) {
        call.client.authenticated = true;
        call.client.set_account(&account);
        return true;
    }
    call.context.users.log().add(Entry {
        count: 1,
        reason: Reason::Auth,
        context: if call.client.profile.queued.is_some() { acl::Context::Multi } else { acl::Context::Toplevel },
        object: call.request.arg_bytes(0),
        user: Bytes::copy_from_slice(user),
        time: call.context.unix_time,
        client: call.client.line(call.context.now).trim_ascii_end().to_vec().into(),
    });
    false
}

/// `HELLO [version [AUTH username password] [SETNAME name]]`. A HELLO that is refused changes nothing, as in Redis from 7.2 on.
pub(super) fn hello(mut call: Call<'_>) -> LocalOutcome {
    let hello = match Hello::read(call.request) {
        Ok(hello) => hello,
        Err(text) => return call.error(&text),
    };
    if let Some((user, password)) = hello.credentials
        && !log_in(&mut call, user, password)
    {
        return call.error(error_reply::WRONGPASS);
    }
    if !call.client.authenticated {
        return call.error(error_reply::NOAUTH_HELLO);
    }
    if let Some(name) = hello.name {
        call.client.set_label(Label::Name, name);
    }
    if let Some(proto) = hello.proto {
        call.client.profile.proto = proto;
    }
    greet(call)
}

/// The protocol version that `request`, a HELLO of an authenticated client, will set.
pub(super) fn greeted(request: &Request, users: &Users) -> Option<Proto> {
    let hello = Hello::read(request).ok()?;
    hello.proto.filter(|_| hello.credentials.is_none_or(|(user, password)| users.authenticate(user, password).is_some()))
}

/// Writes HELLO's reply. Clients read `server` and `version` to learn what they may send, so these are the shards'.
fn greet(mut call: Call<'_>) -> LocalOutcome {
    let version = call.context.redis_version;
    let proto = i64::from(call.client.profile.resp());
    let (id, mode) = (call.client.id(), super::cluster::mode(call.client.cluster.is_some()));
    let mut reply = call.reply();
    reply.map(7);
    reply.bulk(b"server");
    reply.bulk(b"redis");
    reply.bulk(b"version");
    reply.bulk(version.as_bytes());
    reply.bulk(b"proto");
    reply.integer(proto);
    reply.bulk(b"id");
    reply.integer(id as i64);
    reply.bulk(b"mode");
    reply.bulk(mode.as_bytes());
    reply.bulk(b"role");
    reply.bulk(b"master");
    reply.bulk(b"modules");
    reply.array(0);
    LocalOutcome::Replied
}

/// What a HELLO asks for.
#[derive(Default)]
struct Hello<'a> {
    proto: Option<Proto>,
    credentials: Option<(&'a [u8], &'a [u8])>,
    name: Option<Bytes>,
}

impl<'a> Hello<'a> {
    fn read(request: &'a Request) -> Result<Self, String> {
        let mut hello = Self::default();
        if request.argc() == 1 {
            return Ok(hello);
        }
        hello.proto = match integer(request.arg(1)) {
            Some(2) => Some(Proto::Resp2),
            Some(3) => Some(Proto::Resp3),
            Some(_) => return Err(error_reply::NOPROTO.to_owned()),
            None => return Err(error_reply::PROTOCOL_VERSION.to_owned()),
        };
        let mut at = 2;
        while at < request.argc() {
            let option = request.arg(at);
            let more = request.argc() - at - 1;
            if option.eq_ignore_ascii_case(b"auth") && more >= 2 {
                hello.credentials = Some((request.arg(at + 1), request.arg(at + 2)));
                at += 3;
            } else if option.eq_ignore_ascii_case(b"setname") && more >= 1 {
                let name = request.arg(at + 1);
                if !is_label(name) {
                    return Err(error_reply::CLIENT_NAME.to_owned());
                }
                hello.name = Some(Bytes::copy_from_slice(name));
                at += 2;
            } else {
                return Err(error_reply::hello_option(option));
            }
        }
        Ok(hello)
    }
}
