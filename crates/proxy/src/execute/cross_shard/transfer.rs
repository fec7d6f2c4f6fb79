//! LMOVE and RPOPLPUSH between lists of two participants: a transaction whose second command depends on the result of the first.
//!
//! weft locks both keys and reads the element. Then it removes the element from one list and adds it to the other, under the same locks. If
//! the source has no elements, this costs only a read.

use bytes::Bytes;
use tokio::time::Instant;
use weft_redis::command::{self, KeyRef, Keys};
use weft_redis::resp::{Proto, Request, Value, error_reply};
use weft_routing::plan::Placed;
use weft_routing::route::{Place, Reach, Routed};
use weft_txn::hold::Hold;
use weft_txn::{ExecError, Executed, single};

use crate::execute::Services;

/// What to move, from where to where.
struct Transfer {
    source: (Place, Bytes),
    destination: (Place, Bytes),
    /// The commands that remove and add an element.
    take: &'static str,
    add: &'static str,
}

impl Services {
    /// Runs an LMOVE or RPOPLPUSH whose keys are at different places.
    pub(crate) async fn transfer(&self, command: &Placed, proto: Proto) -> Result<Bytes, ExecError> {
        let transfer = Transfer::of(&command.request, &command.keys).ok_or_else(|| ExecError::Rejected(error_reply::SYNTAX.to_owned()))?;
        let start = Instant::now();
        while start.elapsed() < self.config.transactions.lock_wait_timeout {
            if let Some(reply) = self.try_transfer(&transfer, proto).await? {
                return Ok(reply);
            }
        }
        Err(ExecError::LockWait)
    }

    /// The reply. `None` if a slot was moving.
    async fn try_transfer(&self, transfer: &Transfer, proto: Proto) -> Result<Option<Bytes>, ExecError> {
        let Transfer { source, destination, .. } = transfer;
        // Most tries of blocked clients find nothing, and need no lock for that.
        let element = single::command(&self.engine.waits, command(source, &[b"LINDEX", &source.1, transfer.index()])?, proto, true).await?;
        if !element.starts_with(b"$") || element.starts_with(b"$-") {
            return Ok(Some(element));
        }
        let hold = Hold::of_keys(&self.engine.waits, [source, destination].map(|(place, key)| (*place, key.clone(), true))).await?;
        let looks = [command(source, &[b"LINDEX", &source.1, transfer.index()])?, command(destination, &[b"TYPE", &destination.1])?];
        let Some(looks) = hold.read(&looks).await? else { return Ok(None) };
        let [element, kind] = &looks[..] else { return Err(ExecError::Unreachable) };
        let Ok(Value::Bulk(value)) = Value::parse(element) else { return Ok(Some(in_words_of(proto, element))) };
        if !matches!(&kind[..], b"+none\r\n" | b"+list\r\n") {
            return Err(ExecError::Rejected(error_reply::WRONGTYPE.to_owned()));
        }
        let commands = vec![
            command(source, &[transfer.take.as_bytes(), &source.1])?,
            command(destination, &[transfer.add.as_bytes(), &destination.1, &value])?,
        ];
        match hold.exec(commands.clone(), None, proto).await? {
            None | Some(Executed::WatchBroken) => Ok(None),
            Some(Executed::Replies(_)) => {
                commands.iter().for_each(|command| self.blocking.signal_key_ready(command));
                Ok(Some(element.clone()))
            }
        }
    }
}

/// Converts `reply` from RESP2 to `proto`. It is an element, a null or an error.
fn in_words_of(proto: Proto, reply: &Bytes) -> Bytes {
    if proto == Proto::Resp3 && reply.starts_with(b"$-") { Bytes::from_static(b"_\r\n") } else { reply.clone() }
}

impl Transfer {
    fn of(request: &Request, keys: &[(KeyRef, Place)]) -> Option<Self> {
        let [source, destination] = keys else { return None };
        let named = |(key, place): &(KeyRef, Place)| (*place, request.arg_bytes(key.index as usize));
        let from_left = match request.args_from(3).next() {
            Some(side) => is_left(side)?,
            None => false,
        };
        let to_left = match request.args_from(4).next() {
            Some(side) => is_left(side)?,
            None => true,
        };
        Some(Self {
            source: named(source),
            destination: named(destination),
            take: if from_left { "LPOP" } else { "RPOP" },
            add: if to_left { "LPUSH" } else { "RPUSH" },
        })
    }

    fn index(&self) -> &'static [u8] {
        if self.take == "LPOP" { b"0" } else { b"-1" }
    }
}

fn is_left(side: &[u8]) -> Option<bool> {
    match () {
        () if side.eq_ignore_ascii_case(b"LEFT") => Some(true),
        () if side.eq_ignore_ascii_case(b"RIGHT") => Some(false),
        () => None,
    }
}

/// A command whose only key is at `place`.
fn command((place, _): &(Place, Bytes), args: &[&[u8]]) -> Result<Routed, ExecError> {
    let request = Request::new(args);
    let Ok(spec) = command::lookup(&request) else { return Err(ExecError::Unreachable) };
    let mut keys = Keys::new();
    command::keys(spec, &request, &mut keys).map_err(|_| ExecError::Unreachable)?;
    Ok(Routed { spec, request, place: *place, keys, reach: Reach::Keys })
}
