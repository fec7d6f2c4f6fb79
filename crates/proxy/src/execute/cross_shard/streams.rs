//! XREAD and XREADGROUP over streams of several participants.
//!
//! XREAD is one snapshot, and XREADGROUP is one transaction. If the configuration says so, each participant does its part by itself
//! instead. An option that weft does not know may concern all streams together, so one server then runs the command on copies.
//!
//! A server delivers entries of no stream if one of the streams lacks the group. So weft locks all streams, checks the groups, and delivers
//! only if all exist. Otherwise it sends the command for the first such stream alone, and the server's error is the reply.
//!
//! No lock stops an expiry between that check and commit. So a stream that expires soon gets a revival, like a watched key.
//!
//! A split XREADGROUP that fails in part after it has delivered entries returns them, without the streams whose parts did not run.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;

use bytes::Bytes;
use tokio::time::Instant;
use weft_copies::Search;
use weft_redis::command::{self, Access, CommandSpec, KeyRef, Keys};
use weft_redis::resp::{Proto, ReplyWriter, Request, Value, elements, error_reply, is_error, is_option};
use weft_routing::plan::{Placed, Way};
use weft_routing::route::{Place, Reach, Routed};
use weft_txn::hold::Hold;
use weft_txn::protocol::denial::is_denial;
use weft_txn::watch::expiry::without_revivals;
use weft_txn::{ExecError, Executed, KEYS_PER_CONNECTION, combine_writes, single};

use crate::execute::Services;
use crate::paused::{self, or_detour};

impl Services {
    /// Runs an XREAD or XREADGROUP in the `way` of its plan.
    pub(crate) async fn read_streams(&self, way: Way, command: &Placed, proto: Proto) -> Result<Bytes, ExecError> {
        if way == Way::Copies {
            return match Box::pin(self.computations.compute(vec![command.clone().into()], &mut Search::default(), &mut None, proto)).await?
            {
                (Executed::Replies(mut replies), _) => replies.pop().ok_or(ExecError::Unreachable),
                (Executed::WatchBroken, _) => Err(ExecError::LockWait),
            };
        }
        let Placed { spec, ref request, ref keys, .. } = *command;
        let commands = divide(spec, request, keys).ok_or_else(|| ExecError::Rejected(error_reply::SYNTAX.to_owned()))?;
        let replies = match way {
            Way::Split if spec.is_write() => delivered(single::scatter_each(&self.engine.waits, commands, proto).await)?,
            Way::Split => single::scatter(&self.engine.waits, commands, proto).await?,
            Way::Snapshot => {
                let detour = async || {
                    (keys.len() <= paused::KEYS_MAX).then_some(())?;
                    self.detours.read(&divide(spec, request, keys)?, proto).await.map(Ok)
                };
                or_detour(pin!(self.engine.snapshots.read(commands, proto)), detour).await?
            }
            _ => return self.deliver_streams(spec, request, keys, commands, proto).await,
        };
        Ok(merge(request, keys, &replies, proto))
    }

    /// The reply to an XREADGROUP whose parts are `commands`.
    async fn deliver_streams(
        &self,
        spec: &'static CommandSpec,
        request: &Request,
        keys: &[(KeyRef, Place)],
        commands: Vec<Routed>,
        proto: Proto,
    ) -> Result<Bytes, ExecError> {
        let (start, soon) = (Instant::now(), 0..self.config.transactions.latest_commit().as_millis() as i64);
        let options = request.args_from(0).take(first_of(keys) as usize);
        let Some(group) = options.skip_while(|word| !is_option(word, "GROUP")).nth(1) else {
            // A server tells what is wrong. One of its keys stands for all, because it would complain of a shorter command's length.
            let (part, first) = (commands.into_iter().next().ok_or(ExecError::Unreachable)?, first_of(keys) as usize);
            let word = |at| if (first..first + keys.len()).contains(&at) { part.request.arg(first) } else { request.arg(at) };
            let request = Request::new(&Vec::from_iter((0..request.argc()).map(word)));
            return single::command(&self.engine.waits, Routed { request, ..part }, proto, false).await;
        };
        let streams = || keys.iter().map(|(key, place)| (*place, request.arg(key.index as usize)));
        let lives = streams().map(|(place, key)| look(&[b"PTTL", key], place));
        // XPENDING fails if the group is missing.
        let groups = streams().map(|(place, key)| look(&[b"XPENDING", key, group], place));
        let looks: Vec<Routed> = lives.chain(groups).collect::<Result<_, _>>()?;
        let is_soon = |left: &Bytes| matches!(Value::parse(left), Ok(Value::Integer(left)) if soon.contains(&left));
        while start.elapsed() < self.config.transactions.lock_wait_timeout {
            let hold =
                Hold::of_keys(&self.engine.waits, keys.iter().map(|(key, place)| (*place, request.arg_bytes(key.index as usize), true)))
                    .await?;
            let Some(mut found) = hold.read(&looks).await? else { continue };
            if let Some(denial) = found.iter().find(|reply| is_denial(reply)) {
                hold.release().await;
                return Err(ExecError::Refused(denial.clone()));
            }
            let expiring = Vec::from_iter(streams().zip(&found).filter(|(_, left)| is_soon(left)).map(|(stream, _)| stream));
            let Some(revivals) = self.engine.watches.revivals_of(expiring.iter().copied()).await? else { continue };
            if revivals.len() < expiring.len() {
                // One may have expired before its copy.
                let Some(again) = hold.read(&looks).await? else { continue };
                found = again;
            }
            let refused = |((key, _), group): (&(KeyRef, Place), &Bytes)| {
                let id = request.arg(key.index as usize + keys.len());
                group.first() == Some(&b'-') || !is_id(id)
            };
            if let Some(at) = keys.iter().zip(found.iter().skip(keys.len())).position(refused) {
                let alone = divide(spec, &only(request, keys, at), &[(KeyRef { index: first_of(keys), ..keys[at].0 }, keys[at].1)]);
                let refusal = hold.read(&alone.unwrap_or_default()).await?;
                hold.release().await;
                return refusal.and_then(|mut replies| replies.pop()).ok_or(ExecError::Unreachable);
            }
            let Some(executed) = hold.exec([&revivals[..], &commands].concat(), None, proto).await? else { continue };
            match without_revivals(executed, revivals.len()).await {
                Executed::Replies(replies) => return Ok(merge(request, keys, &replies, proto)),
                Executed::WatchBroken => {}
            }
        }
        Err(ExecError::LockWait)
    }
}

/// The replies to the `parts` of a split XREADGROUP. Entries that one part has delivered must reach the consumer, so they take precedence
/// over the error of a part that has certainly not run.
fn delivered(parts: Vec<Result<Bytes, ExecError>>) -> Result<Vec<Bytes>, ExecError> {
    let has_streams = parts.iter().flatten().any(|reply| matches!(elements(reply), Ok(Some(streams)) if !streams.is_empty()));
    let is_complete = parts.iter().filter_map(|part| part.as_ref().err()).all(|error| has_streams && !error.may_be_applied());
    if is_complete { Ok(parts.into_iter().flatten().collect()) } else { combine_writes(parts) }
}

/// A read of one key at `place`.
fn look(words: &[&[u8]], place: Place) -> Result<Routed, ExecError> {
    let look = Request::new(words);
    let spec = command::lookup(&look).map_err(|_| ExecError::Unreachable)?;
    let keys = Keys::inline([KeyRef { index: 1, access: Access::Read }]);
    Ok(Routed { spec, request: look, place, keys, reach: Reach::Keys })
}

/// `request` with only the stream at position `at` of `keys`.
fn only(request: &Request, keys: &[(KeyRef, Place)], at: usize) -> Request {
    let first = first_of(keys) as usize;
    let words = request.args_from(0).take(first).chain([request.arg(first + at), request.arg(first + at + keys.len())]);
    Request::new(&words.collect::<Vec<_>>())
}

fn first_of(keys: &[(KeyRef, Place)]) -> u32 {
    keys.iter().map(|(key, _)| key.index).min().unwrap_or(0)
}

/// Whether XREADGROUP takes `id`: `>`, or two numbers of which the second may be missing.
fn is_id(id: &[u8]) -> bool {
    let is_number = |part: &[u8]| {
        std::str::from_utf8(part).is_ok_and(|part| part.starts_with(|c: char| c.is_ascii_digit()) && part.parse::<u64>().is_ok())
    };
    id == b">" || id.splitn(2, |byte| *byte == b'-').all(is_number)
}

/// One command for each participant, or several for an XREAD of more streams than one connection of a snapshot watches. `None`
/// if there are not as many ids as keys.
pub(crate) fn divide(spec: &'static CommandSpec, request: &Request, keys: &[(KeyRef, Place)]) -> Option<Vec<Routed>> {
    let first = keys.first()?.0.index as usize;
    let count = keys.len();
    if request.argc() != first + 2 * count {
        return None;
    }
    let mut places: BTreeMap<Place, Vec<&KeyRef>> = BTreeMap::new();
    keys.iter().for_each(|(key, place)| places.entry(*place).or_default().push(key));
    let part = |(place, own): (Place, &[&KeyRef])| {
        let mut args: Vec<&[u8]> = request.args_from(0).take(first).collect();
        args.extend(own.iter().map(|key| request.arg(key.index as usize)));
        let refs: Keys = own.iter().enumerate().map(|(number, key)| KeyRef { index: (first + number) as u32, ..**key }).collect();
        args.extend(own.iter().map(|key| request.arg(key.index as usize + count)));
        Routed { spec, request: Request::new(&args), place, keys: refs, reach: Reach::Keys }
    };
    let most = if spec.is_write() { usize::MAX } else { KEYS_PER_CONNECTION };
    Some(places.iter().flat_map(|(place, own)| own.chunks(most).map(|own| (*place, own))).map(part).collect())
}

/// The streams of all replies, in the order in which the request names them.
fn merge(request: &Request, keys: &[(KeyRef, Place)], replies: &[Bytes], proto: Proto) -> Bytes {
    let mut streams: Vec<(Bytes, Bytes)> = Vec::new();
    for part in replies.iter().filter_map(|reply| elements(reply).ok().flatten()) {
        match proto {
            Proto::Resp3 => streams.extend(part.as_chunks::<2>().0.iter().map(|pair| (pair[0].clone(), pair.concat().into()))),
            Proto::Resp2 => streams.extend(part.into_iter().filter_map(|stream| Some((elements(&stream).ok()??.first()?.clone(), stream)))),
        }
    }
    // Entries that XREADGROUP has delivered count as delivered, so return them even if another participant failed.
    if (streams.is_empty() || request.arg(0).eq_ignore_ascii_case(b"xread"))
        && let Some(error) = replies.iter().find(|reply| is_error(reply))
    {
        return error.clone();
    }
    let mut positions = HashMap::new();
    for (position, (key, _)) in keys.iter().enumerate() {
        positions.entry(request.arg(key.index as usize)).or_insert(position);
    }
    streams.sort_by_key(|(name, _)| bulk_text(name).and_then(|name| positions.get(name)));
    let mut out = Vec::new();
    let mut writer = ReplyWriter::new(&mut out, proto);
    match proto {
        _ if streams.is_empty() => writer.null_array(),
        Proto::Resp2 => writer.array(streams.len()),
        Proto::Resp3 => writer.map(streams.len()),
    }
    streams.iter().for_each(|(_, stream)| out.extend_from_slice(stream));
    out.into()
}

/// The text of a bulk string.
fn bulk_text(frame: &[u8]) -> Option<&[u8]> {
    let (_, text) = frame.strip_suffix(b"\r\n")?.split_at(memchr::memchr(b'\n', frame)?.checked_add(1)?);
    Some(text)
}
