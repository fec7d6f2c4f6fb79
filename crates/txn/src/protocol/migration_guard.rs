//! What a MULTI with users' scripts needs while its slot moves.
//!
//! While a slot of a cluster moves key by key, one node has some of its keys and another has the rest. A command that names such keys is
//! refused by both nodes until the keys are together. But a script may use keys of its group that it does not name. It would meet the
//! refusal half way, and its earlier writes would stay. So the MULTI of a script also checks a key that never exists. The server counts it
//! among the keys. In a moving slot it refuses the whole MULTI, which is sent again when the slot has moved. In other slots this costs one
//! check.
//!
//! Slots that move in one piece are never in two places. But Valkey 9.1 forgets the slot of a MULTI when a script in it ends. It does not
//! pass the later commands of that MULTI on to the importing node, so their writes are lost with the move. A [`reminder`] prevents that.

use weft_redis::command::{self, Handling};
use weft_redis::resp::Request;

use super::lock::named;
use super::{Participant, internal_keys};

/// The check that has to stand in one MULTI with `commands` at `participant`, if one of them is a script in a slot.
pub(crate) fn look<'a>(participant: &Participant, mut commands: impl Iterator<Item = &'a Request>) -> Option<Request> {
    let Participant::Slot(..) = participant else { return None };
    commands.any(is_script).then(|| named(b"EXISTS", std::iter::once(&internal_keys::replication_probe(participant))))
}

/// A script after which the server knows the slot of its MULTI again: it keeps to that slot, and its last call names a key.
pub(crate) fn reminder(participant: &Participant) -> Option<Request> {
    const TEXT: &[u8] = b"#!lua flags=no-writes\nreturn redis.pcall('EXISTS', KEYS[1]) and 0";
    let Participant::Slot(..) = participant else { return None };
    Some(Request::new(&[b"EVAL", TEXT, b"1", &internal_keys::replication_probe(participant)]))
}

/// `commands` with a [`reminder`] between each script and a plain command behind it. The flag is true for the commands themselves.
pub(crate) fn reminded<'a>(participant: &Participant, commands: impl Iterator<Item = &'a Request>) -> Vec<(Request, bool)> {
    let (mut all, mut follows_script) = (Vec::new(), false);
    for command in commands {
        if std::mem::replace(&mut follows_script, is_script(command)) && !follows_script {
            all.extend(reminder(participant).map(|reminder| (reminder, false)));
        }
        all.push((command.clone(), true));
    }
    all
}

/// Those of the `replies` to [`reminded`] commands that answer no reminder.
pub(crate) fn of_commands<T>(reminded: &[(Request, bool)], replies: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    replies.into_iter().zip(reminded).filter(|(_, (_, is_command))| *is_command).map(|(reply, _)| reply)
}

fn is_script(request: &Request) -> bool {
    command::lookup(request).is_ok_and(|spec| spec.handling == Handling::Script)
}

#[cfg(test)]
mod tests {
    use weft_redis::slot::Slot;

    use super::*;

    #[test]
    fn only_scripts_in_slots_want_all_of_it() {
        let (slot, shard) = (Participant::Slot(Slot::of(b"k"), 0), Participant::Shard { name: "a".into(), db: 0 });
        let (get, script) = (Request::new(&["GET", "k"]), Request::new(&["EVALSHA", "x", "1", "k"]));
        let looked = look(&slot, [&get, &script].into_iter());
        assert!(looked.is_some_and(|request| Slot::of(request.arg(1)) == Slot::of(b"k")));
        assert!(look(&slot, std::iter::once(&get)).is_none());
        assert!(look(&shard, std::iter::once(&script)).is_none());
    }
}
