//! Hints make up for the elements that a partial copy omits.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_redis::command::Touch;
use weft_redis::resp::{Proto, ReplyWriter, Request, Value, is_error};

use crate::copy::image::{Words, with_key};

/// The index of a command, and for a call of its script the name that `partial_copies.lua` gives it.
pub(crate) type CallId = (usize, Bytes);

/// The hints for a run.
pub(crate) type Hints = BTreeMap<CallId, Hint>;

/// How the compute shard carries out a call, so that it acts on a partial copy as on the whole value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hint {
    /// A key and a read of its copy. It runs just before the call, and the review gets its reply.
    pub look: Option<(Bytes, Words)>,
    /// These words and the key replace so many of the call's first words.
    pub head: Option<(Words, usize)>,
    /// The reply. Unless there is a `head`, the call need not run.
    pub answer: Option<Bytes>,
    /// What is added to a count in the reply. By default that is the number of omitted elements, if the reply is a length.
    pub more: Option<i64>,
}

impl Hint {
    /// The request of its look, if the names of copies begin with `prefix`.
    pub(crate) fn look(&self, prefix: &[u8]) -> Option<Request> {
        self.look.as_ref().map(|(key, words)| with_key(words, &[prefix, key].concat()))
    }

    /// What the compute shard runs for `request`, a command outside scripts.
    pub(crate) fn request(&self, request: Request) -> Request {
        let Some((head, cut)) = &self.head else { return request };
        with_key(&Vec::from_iter(head.iter().map(|word| &word[..]).chain(request.args_from(*cut))), request.arg(1))
    }

    /// The client's reply, if the compute shard has given `reply` to the command `name` on a partial copy that has `omitted` so many
    /// elements.
    pub(crate) fn reply(&self, name: &str, omitted: Option<i64>, reply: Bytes) -> Bytes {
        let reply = self.answer.clone().filter(|_| self.head.is_none() || !is_error(&reply)).unwrap_or(reply);
        match self.more.or_else(|| omitted.filter(|_| Touch::of(name.as_bytes()).answers_length())) {
            Some(more @ 1..) if let Ok(Value::Integer(count @ 0..)) = Value::parse(&reply) => format!(":{}\r\n", count + more).into(),
            _ => reply,
        }
    }

    /// As `partial_copies.lua` reads it.
    pub(crate) fn encoded(&self, prefix: &[u8]) -> Bytes {
        let mut out = b"*5\r\n".to_vec();
        for request in [self.look(prefix), self.head.as_ref().map(|(head, _)| with_key(head, b""))] {
            out.extend_from_slice(request.as_ref().map_or(&b"$-1\r\n"[..], |request| request.bytes()));
        }
        let mut writer = ReplyWriter::new(&mut out, Proto::Resp2);
        writer.integer(self.head.as_ref().map_or(0, |(_, cut)| *cut as i64));
        match &self.answer {
            Some(answer) => writer.bulk(answer),
            None => writer.null(),
        }
        match self.more {
            Some(more) => writer.integer(more),
            None => writer.null(),
        }
        out.into()
    }
}
