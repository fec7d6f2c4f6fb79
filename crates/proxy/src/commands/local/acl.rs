//! ACL: the clients' users. The shards have users of their own, which are between the shards and weft.

use std::fmt::Display;

use weft_redis::acl::{self, Context, Denial, Reason, Selector};
use weft_redis::command::{self, LookupError};
use weft_redis::resp::error_reply::{self, acl as texts};
use weft_redis::resp::{ReplyWriter, Request};

use super::{Call, LocalOutcome, integer};
use crate::clients::users::Change;

/// `ACL WHOAMI`
pub(super) fn who_am_i(mut call: Call<'_>) -> LocalOutcome {
    let name = call.client.shared().user();
    call.reply().bulk(&name);
    LocalOutcome::Replied
}

/// `ACL USERS`
pub(super) fn users(mut call: Call<'_>) -> LocalOutcome {
    let users = call.context.users.all();
    let mut reply = call.reply();
    reply.array(users.len());
    users.iter().for_each(|user| reply.bulk(user.name()));
    LocalOutcome::Replied
}

/// `ACL LIST`
pub(super) fn list(mut call: Call<'_>) -> LocalOutcome {
    let users = call.context.users;
    let lines: Vec<Vec<u8>> = users.all().iter().map(|user| user.line(users.shows_nopass(user))).collect();
    let mut reply = call.reply();
    reply.array(lines.len());
    lines.iter().for_each(|line| reply.bulk(line));
    LocalOutcome::Replied
}

/// `ACL GETUSER name`
pub(super) fn user(mut call: Call<'_>) -> LocalOutcome {
    let users = call.context.users;
    let Some(user) = users.find(call.arg(2)) else {
        call.reply().null();
        return LocalOutcome::Replied;
    };
    let shows_nopass = users.shows_nopass(&user);
    let flags: Vec<&str> = user.flags(shows_nopass).collect();
    let hashes: Vec<String> = user.hashes().collect();
    let mut reply = call.reply();
    reply.map(3 + user.selectors().first().map_or(0, fields));
    reply.bulk(b"flags");
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"passwords");
    reply.array(hashes.len());
    hashes.iter().for_each(|hash| reply.bulk(hash.as_bytes()));
    let selectors = user.selectors();
    selectors.iter().take(1).for_each(|root| describe(&mut reply, root));
    reply.bulk(b"selectors");
    reply.array(selectors.len() - 1);
    for selector in &selectors[1..] {
        reply.map(fields(selector));
        describe(&mut reply, selector);
    }
    LocalOutcome::Replied
}

/// How many fields [`describe`] writes.
fn fields(selector: &Selector) -> usize {
    3 + usize::from(selector.database_rule().is_some())
}

fn describe(reply: &mut ReplyWriter<'_>, selector: &Selector) {
    reply.bulk(b"commands");
    reply.bulk(selector.command_rules().as_bytes());
    reply.bulk(b"keys");
    reply.bulk(&selector.key_rules());
    reply.bulk(b"channels");
    reply.bulk(&selector.channel_rules());
    if let Some(rule) = selector.database_rule() {
        reply.bulk(b"databases");
        reply.bulk(rule.as_bytes());
    }
}

/// `ACL SETUSER name [rule …]`
pub(super) fn set(mut call: Call<'_>) -> LocalOutcome {
    let rules: Vec<&[u8]> = call.request.args_from(3).collect();
    match call.context.users.set(call.request.arg(2), &rules, call.context.permit) {
        Ok(Change::Made) => call.ok(),
        Ok(Change::WouldRevoke) => LocalOutcome::Revocation,
        Err(text) => call.error(&text),
    }
}

/// `ACL DELUSER name …`: disconnects the clients of these users.
pub(super) fn remove(mut call: Call<'_>) -> LocalOutcome {
    let request = call.request;
    if request.args_from(2).any(|name| name == acl::DEFAULT) {
        return call.error(texts::DEFAULT_USER);
    }
    // Another weft may have a user that this one lacks.
    if call.context.permit.is_none() {
        return LocalOutcome::Revocation;
    }
    let (deleted, closes) = match call.context.users.delete(&Vec::from_iter(request.args_from(2)), call.client.id()) {
        Ok(outcome) => outcome,
        Err(text) => return call.error(&text),
    };
    call.reply().integer(deleted as i64);
    LocalOutcome::Replied.closing_if(closes)
}

/// `ACL DRYRUN name command [arg …]`
pub(super) fn dry_run(mut call: Call<'_>) -> LocalOutcome {
    let name = call.request.arg(2);
    let Some(user) = call.context.users.find(name) else { return call.error(&texts::no_such_user(name)) };
    let words: Vec<&[u8]> = call.request.args_from(3).collect();
    let request = Request::new(&words);
    let spec = match command::lookup(&request) {
        Ok(spec) => spec,
        Err(LookupError::WrongArity(spec)) => return call.error(&error_reply::wrong_arity(spec.name)),
        Err(_) => return call.error(&texts::no_such_command(words.first().copied().unwrap_or_default())),
    };
    let lacks = |what: &str, name: &dyn Display, kind: &str| format!("This user has no permissions to {what} the '{name}' {kind}");
    let named = |index: usize| String::from_utf8_lossy(request.arg(index)).into_owned();
    let text = match user.check(spec, &request, call.client.profile.db) {
        Ok(()) => return call.ok(),
        Err(Denial::Command) => lacks("run", &spec.name, "command"),
        Err(Denial::Database) => "This user has no permissions to access the database".to_owned(),
        Err(Denial::Key(index)) => lacks("access", &named(index), "key"),
        Err(Denial::Channel(index)) => lacks("access", &named(index), "channel"),
    };
    call.reply().bulk(text.as_bytes());
    LocalOutcome::Replied
}

/// `ACL CAT [category]`
pub(super) fn categories(mut call: Call<'_>) -> LocalOutcome {
    let request = call.request;
    let names: Vec<&str> = match request.argc() {
        2 => acl::categories(),
        3 => match acl::categories().into_iter().find(|name| request.arg(2).eq_ignore_ascii_case(name.as_bytes())) {
            Some(category) => acl::in_category(category).into_iter().map(|spec| spec.name).collect(),
            None => return call.error(&texts::no_such_category(request.arg(2))),
        },
        _ => return call.error(&error_reply::subcommand_syntax("acl", request.arg(1))),
    };
    let mut reply = call.reply();
    reply.array(names.len());
    names.iter().for_each(|name| reply.bulk(name.as_bytes()));
    LocalOutcome::Replied
}

/// `ACL GENPASS [bits]`
pub(super) fn password(mut call: Call<'_>) -> LocalOutcome {
    let request = call.request;
    let bits = match request.argc() {
        2 => Some(256),
        3 => integer(request.arg(2)),
        _ => return call.error(&error_reply::subcommand_syntax("acl", request.arg(1))),
    };
    let Some(bits) = bits else { return call.error(error_reply::NOT_AN_INTEGER) };
    let Some(bits) = usize::try_from(bits).ok().filter(|bits| (1..=GENPASS_BITS_MAX).contains(bits)) else {
        return call.error(texts::GENPASS);
    };
    let mut random = [0; GENPASS_BITS_MAX / 8];
    if getrandom::fill(&mut random).is_err() {
        return call.error(texts::NO_RANDOMNESS);
    }
    let digits: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    call.reply().bulk(&digits.as_bytes()[..bits.div_ceil(4)]);
    LocalOutcome::Replied
}

const GENPASS_BITS_MAX: usize = 4096;

/// `ACL LOG [count | RESET]`
pub(super) fn log(mut call: Call<'_>) -> LocalOutcome {
    let request = call.request;
    let count = match request.argc() {
        2 => LOG_COUNT,
        3 if request.arg(2).eq_ignore_ascii_case(b"reset") => {
            call.context.users.log().clear();
            return call.ok();
        }
        3 => match integer(request.arg(2)) {
            Some(count) => usize::try_from(count).unwrap_or(0),
            None => return call.error(error_reply::NOT_AN_INTEGER),
        },
        _ => return call.error(&error_reply::subcommand_syntax("acl", request.arg(1))),
    };
    let entries: Vec<acl::Entry> = call.context.users.log().entries().take(count).cloned().collect();
    let now = call.context.unix_time;
    let mut reply = call.reply();
    reply.array(entries.len());
    for entry in &entries {
        reply.map(7);
        reply.bulk(b"count");
        reply.integer(entry.count.try_into().unwrap_or(i64::MAX));
        let reason: &[u8] = match entry.reason {
            Reason::Command => b"command",
            Reason::Database => b"database",
            Reason::Key => b"key",
            Reason::Channel => b"channel",
            Reason::Auth => b"auth",
        };
        let context: &[u8] = match entry.context {
            Context::Toplevel => b"toplevel",
            Context::Multi => b"multi",
            Context::Lua => b"lua",
        };
        let texts: [(&[u8], &[u8]); 4] =
            [(b"reason", reason), (b"context", context), (b"object", &entry.object), (b"username", &entry.user)];
        for (name, value) in texts {
            reply.bulk(name);
            reply.bulk(value);
        }
        reply.bulk(b"age-seconds");
        reply.double(now.saturating_sub(entry.time).as_millis() as f64 / 1000.0);
        reply.bulk(b"client-info");
        reply.bulk(&entry.client);
    }
    LocalOutcome::Replied
}

/// How many entries ACL LOG shows unless it says otherwise.
const LOG_COUNT: usize = 10;

/// `ACL LOAD` and `ACL SAVE`
pub(super) fn file(mut call: Call<'_>, inquiry: super::weft::Inquiry) -> LocalOutcome {
    if call.context.users.has_file() { LocalOutcome::Inquiry(inquiry) } else { call.error(texts::WITHOUT_FILE) }
}
