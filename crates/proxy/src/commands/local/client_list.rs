//! CLIENT LIST and CLIENT KILL, with the filters of Redis 7.4 and Valkey 9.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::error_reply;

use super::{Call, Databases, LocalOutcome, integer};
use crate::clients::filter::Criterion;
use crate::clients::state::Label;

/// `CLIENT LIST [filter value …]`: the clients of all workers.
pub(super) fn list(mut call: Call<'_>) -> LocalOutcome {
    call.client.publish();
    let (clients, now) = (call.context.clients, call.context.now);
    let begins_with_id = call.request.argc() > 3 && call.arg(2).eq_ignore_ascii_case(b"id");
    // Redis's own form, with ids alone, keeps their order and has its own error.
    let lines = match call.args_from(3).map(integer).collect::<Option<Vec<_>>>().filter(|_| begins_with_id) {
        Some(ids) => clients.list_ids(ids.into_iter().filter_map(|id| u64::try_from(id).ok()), now),
        None => match filter(&call, false) {
            Ok(filter) => clients.list(&filter, now),
            Err(text) if begins_with_id && [error_reply::SYNTAX, error_reply::CLIENT_ID_RANGE].contains(&&*text) => {
                return call.error(error_reply::CLIENT_ID);
            }
            Err(text) => return call.error(&text),
        },
    };
    call.reply().verbatim("txt", &lines);
    LocalOutcome::Replied
}

/// `CLIENT KILL address`, or `CLIENT KILL filter value …`.
///
/// The commands of a killed client that are in flight are completed, but the client gets no replies.
pub(super) fn kill(mut call: Call<'_>) -> LocalOutcome {
    call.client.publish();
    let (clients, own, now) = (call.context.clients, call.client.id(), call.context.now);
    if call.request.argc() == 3 {
        return match clients.kill(&[Criterion::Addr(text(call.arg(2)))], own, now) {
            (0, false) => call.error(error_reply::NO_SUCH_CLIENT),
            (_, own) => call.ok().closing_if(own),
        };
    }
    let (killed, own) = match filter(&call, true) {
        Ok(filter) => clients.kill(&filter, own, now),
        Err(text) => return call.error(&text),
    };
    call.reply().integer(killed as i64 + i64::from(own));
    LocalOutcome::Replied.closing_if(own)
}

/// The filters of `call`. Of two with the same name, the later one counts. `skips_own` is the default of SKIPME.
fn filter(call: &Call<'_>, mut skips_own: bool) -> Result<Vec<Criterion>, String> {
    let (mut words, mut criteria) = (call.args_from(2).peekable(), BTreeMap::new());
    while let Some(word) = words.next() {
        let (name, value) = (text(word).to_ascii_lowercase(), words.next().ok_or(error_reply::SYNTAX)?);
        let negated = name.strip_prefix("not-").filter(|name| !["idle", "maxage", "skipme"].contains(name));
        let criterion = match negated.unwrap_or(&name) {
            "skipme" if value.eq_ignore_ascii_case(b"yes") || value.eq_ignore_ascii_case(b"no") => {
                skips_own = value.eq_ignore_ascii_case(b"yes");
                continue;
            }
            "id" => {
                let ids = std::iter::once(value).chain(std::iter::from_fn(|| words.next_if(|word| integer(word).is_some())));
                let ids = ids.map(|id| u64::try_from(integer(id)?).ok().filter(|id| *id > 0));
                Criterion::Ids(ids.collect::<Option<_>>().ok_or(error_reply::CLIENT_ID_RANGE)?)
            }
            name => criterion(call, name, value)?,
        };
        criteria.insert(name.clone(), if negated.is_some() { not(criterion) } else { criterion });
    }
    Ok(criteria.into_values().chain(skips_own.then(|| not(Criterion::Ids([call.client.id()].into())))).collect())
}

fn criterion(call: &Call<'_>, name: &str, value: &[u8]) -> Result<Criterion, String> {
    let label = |label| Criterion::Label(label, Bytes::copy_from_slice(value));
    let number = |name| integer(value).ok_or_else(|| format!("ERR {name} is not an integer or out of range"));
    let seconds = || match number(name)? {
        seconds @ 1.. => Ok(Duration::from_secs(seconds.unsigned_abs())),
        _ => Err(format!("ERR {name} should be greater than 0")),
    };
    let letters = |known: &[u8]| match value.iter().all(|letter| known.contains(letter)) {
        true => Ok(BTreeSet::from_iter(value.iter().copied())),
        false => Err(format!("ERR Unknown {name} found in the provided filter: {:.128}", text(value))),
    };
    Ok(match name {
        "type" => match &value.to_ascii_lowercase()[..] {
            b"normal" => not(Criterion::Subscriber),
            b"pubsub" => Criterion::Subscriber,
            b"master" | b"primary" | b"replica" | b"slave" => Criterion::Never,
            _ => return Err(error_reply::client_type(value)),
        },
        "addr" => Criterion::Addr(text(value)),
        "laddr" => Criterion::Laddr(text(value)),
        "ip" => Criterion::Ip(text(value)),
        "user" => Criterion::User(call.context.users.find(value).ok_or_else(|| error_reply::no_such_user(value))?.name().clone()),
        "name" => label(Label::Name),
        "lib-name" => label(Label::LibName),
        "lib-ver" => label(Label::LibVer),
        "maxage" => Criterion::Age(seconds()?),
        "idle" => Criterion::Idle(seconds()?),
        "flags" => Criterion::Flags(letters(b"ABEIMNOPRSTUbcdeirtux")?),
        "capa" => letters(b"r").map(|_| Criterion::Never)?,
        "db" => {
            let last = if let Databases::Count(count) = call.context.settings.databases.get() { u32::from(count) - 1 } else { 0 };
            let db = u32::try_from(number("DB")?).ok().filter(|db| *db <= last);
            Criterion::Db(db.ok_or_else(|| format!("ERR DB number should be between 0 and {last}"))?)
        }
        _ => return Err(error_reply::SYNTAX.to_owned()),
    })
}

fn not(criterion: Criterion) -> Criterion {
    Criterion::Not(Box::new(criterion))
}

fn text(word: &[u8]) -> String {
    String::from_utf8_lossy(word).into_owned()
}
