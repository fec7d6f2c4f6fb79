//! Finds out by reads alone whether a blocked client's keys are empty.
//!
//! An attempt skips a shard that has paused writes, as for a backup or a failover. Such a shard still answers reads on a
//! [detour](crate::paused). So an idle client gets nil at its timeout, as from a server.

use weft_redis::resp::Request;

use super::form::{Form, Operation, is_nothing};
use super::store::Store;
use super::take::ABSENT;

/// Whether the keys of `form` have nothing for its client. False if they cannot be read.
pub(super) async fn are_keys_empty(store: Store<'_>, form: &Form) -> bool {
    let Some(mut reads) = (0..form.keys.len()).map(|index| read_of(form, index)).collect::<Option<Vec<_>>>() else { return false };
    // A detour needs a paused shard, which may be that of the destination.
    reads.extend(form.destination().map(|key| Request::new(&[b"TYPE", &key[..]])));
    let Some(replies) = store.read_despite_pause(&reads).await else { return false };
    replies.iter().take(form.keys.len()).all(|reply| reply == ABSENT || is_nothing(reply))
}

/// The read that shows whether the key with this `index` has anything. `None` for an XREADGROUP that may get old entries too.
fn read_of(form: &Form, index: usize) -> Option<Request> {
    let key = &form.keys[index][..];
    let Operation::Read(request) = &form.operation else { return Some(Request::new(&[b"TYPE", key])) };
    if !request.arg(0).eq_ignore_ascii_case(b"XREAD") {
        return Some(Request::new(&[b"EVAL_RO", NEXT_OF_GROUP.as_bytes(), b"1", key, form.group.as_deref()?]));
    }
    let id = request.arg(request.argc() - form.keys.len() + index);
    // If `$` has no position, any entry may be new.
    let id = if id == b"$" { b"0" } else { id };
    Some(Request::new(&[&b"XREAD"[..], b"COUNT", b"1", b"STREAMS", key, id]))
}

/// Returns the first entry that the group has not delivered, or 0 if there is no such group.
const NEXT_OF_GROUP: &str = "\
for _, fields in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
  local group = {}
  for at = 1, #fields, 2 do group[fields[at]] = fields[at + 1] end
  if group.name == ARGV[1] then return redis.call('XRANGE', KEYS[1], '(' .. group['last-delivered-id'], '+', 'COUNT', 1) end
end
return 0";
