//! PING, ECHO, SELECT, TIME, QUIT and RESET.

use weft_redis::resp::{Proto, error_reply};

use super::{Call, Databases, LocalOutcome};

/// `PING [message]`. A RESP2 client with subscriptions reads only messages, so the reply has the form of one.
pub(super) fn ping(mut call: Call<'_>) -> LocalOutcome {
    let request = call.request;
    if request.argc() > 2 {
        return call.error(&error_reply::wrong_arity("ping"));
    }
    let message = request.args_from(1).next();
    if call.client.proto() == Proto::Resp2 && call.client.profile.subscriptions.any() {
        let mut reply = call.reply();
        reply.array(2);
        reply.bulk(b"pong");
        reply.bulk(message.unwrap_or_default());
    } else {
        match message {
            Some(message) => call.reply().bulk(message),
            None => call.reply().simple("PONG"),
        }
    }
    LocalOutcome::Replied
}

/// `ECHO message`.
pub(super) fn echo(mut call: Call<'_>) -> LocalOutcome {
    let request = call.request;
    for message in request.args_from(1).take(1) {
        call.reply().bulk(message);
    }
    LocalOutcome::Replied
}

/// `SELECT index`.
pub(super) fn select(mut call: Call<'_>) -> LocalOutcome {
    match database(call.arg(1), call.context.settings.databases.get()) {
        Ok(db) => {
            call.client.profile.db = db;
            call.ok()
        }
        Err(text) => call.error(text),
    }
}

/// In a cluster, the error is Redis Cluster's own. It explains why there is no second database, which "out of range" would not.
pub(super) fn database(index: &[u8], databases: Databases) -> Result<u32, &'static str> {
    match weft_routing::plan::database_index(index, databases.count()) {
        Err(error_reply::DB_INDEX) if databases == Databases::Cluster => Err(error_reply::SELECT_IN_CLUSTER),
        index => index,
    }
}

/// `TIME`: weft's clock. It costs no round trip, and the shards' clocks differ anyway.
pub(super) fn time(mut call: Call<'_>) -> LocalOutcome {
    let time = call.context.unix_time;
    let mut digits = itoa::Buffer::new();
    let mut reply = call.reply();
    reply.array(2);
    reply.bulk(digits.format(time.as_secs()).as_bytes());
    reply.bulk(digits.format(time.subsec_micros()).as_bytes());
    LocalOutcome::Replied
}

/// `QUIT`.
pub(super) fn quit(mut call: Call<'_>) -> LocalOutcome {
    call.reply().simple("OK");
    LocalOutcome::Close
}

/// `RESET`.
pub(super) fn reset(mut call: Call<'_>) -> LocalOutcome {
    let users = call.context.users;
    call.client.reset(users.admits_anyone());
    call.client.profile.db = call.context.settings.default_database;
    call.client.set_account(&users.default_user());
    call.reply().simple("RESET");
    LocalOutcome::Reset
}
