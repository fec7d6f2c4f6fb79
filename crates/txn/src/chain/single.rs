//! Hot path: the call of a proven script outside a chain. Its guard checks the locks, and there is no baton.
//!
//! The call needs no delimiter, because servers write a returned error on one line, and the guard removes the line breaks from a raised
//! one. A proven script cannot prevent that, since it has no access to the guard's environment.
//!
//! At a static shard, the calls that leave together share a MULTI with the HDEL that reveals a demoted primary.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_redis::resp::{Proto, write_head};
use weft_routing::route::Routed;
use weft_settings::affinity::Affinity;
use weft_shards::upstream::{Node, ReplySink, SharedConn};

use super::guarded::Stop;
use super::{CLIENT_MARK, Guarded};
use crate::protocol::fields::Fields;
use crate::protocol::lua_text::ARGUMENTS;
use crate::protocol::path::Verdict;
use crate::protocol::{lock, lock_set};

/// One call of a guarded script by its digest.
#[derive(Clone)]
pub struct SingleCall {
    script: Arc<Guarded>,
    /// Random letters that mark the guard's own answers.
    token: [u8; 16],
    reads_clock: bool,
}

impl SingleCall {
    /// A new call of `script`. `reads_clock` says whether it may read the server's clock.
    pub fn new(script: Arc<Guarded>, reads_clock: bool) -> Self {
        let bits = fastrand::u64(..);
        Self { script, token: std::array::from_fn(|digit| b'a' + (bits >> (4 * digit) & 0xf) as u8), reads_clock }
    }

    /// Sends it with the keys and arguments of `call`, and returns the connection. `sink` gets the reply under `ticket`.
    pub fn send(
        &self,
        node: &Node,
        proto: Proto,
        sink: Rc<dyn ReplySink>,
        ticket: u64,
        affinity: &Affinity,
        call: &Routed,
    ) -> Rc<SharedConn> {
        let conn = node.chains(call.place.db, proto);
        let write = |out: &mut Vec<u8>| self.write(out, affinity, call);
        if self.reads_clock {
            // A server stops its clock during a MULTI, so the script would read the same time as the calls before it.
            conn.end_multi();
        }
        match node.role_check() {
            // A static shard that has become a replica would run the script up to its first write. A cluster's node redirects it.
            Some(check) => conn.send_in_multi(sink, ticket, check, write),
            None => conn.send(sink, ticket, 1, write),
        };
        conn
    }

    /// The outcome of the call that was answered with `frame`. A server that lacks the script counts as a redirect.
    pub fn read(&self, frame: &[u8]) -> Verdict {
        match frame {
            [b'+', status @ ..] if status.starts_with(&self.token) => Verdict::Locked,
            [b'-', ..] => match self.script.read(&Bytes::copy_from_slice(frame), &String::from_utf8_lossy(&self.token)) {
                Ok(error) | Err(Stop::Refused(error)) => Verdict::Failed(error),
                Err(_) => Verdict::Redirected,
            },
            _ => Verdict::Done(0),
        }
    }

    fn write(&self, out: &mut Vec<u8>, affinity: &Affinity, call: &Routed) {
        let mut fields = Fields::default();
        fields.text(&self.token).text(CLIENT_MARK.as_bytes()).packed(&lock::pack_against(affinity, call)).nil();
        write_head(out, b'*', call.request.argc() + 2);
        write_word(out, b"EVALSHA");
        write_word(out, self.script.digest.as_bytes());
        write_word(out, itoa::Buffer::new().format(call.keys.len() + 1).as_bytes());
        for key in call.key_names() {
            write_word(out, key);
        }
        lock_set::write_name(out, call.place.slot);
        for argument in call.request.args_from(ARGUMENTS + call.keys.len()) {
            write_word(out, argument);
        }
        write_word(out, fields.bytes());
    }
}

fn write_word(out: &mut Vec<u8>, word: &[u8]) {
    write_head(out, b'$', word.len());
    out.extend_from_slice(word);
    out.extend_from_slice(b"\r\n");
}
