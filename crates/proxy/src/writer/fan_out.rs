//! A message on its way to many clients.
//!
//! A small one is copied to each client's output, which costs less than a reference to it. Its connection then lets the clients write
//! before the copies add up ([`note_fan_out`](weft_shards::upstream::note_fan_out)). Of a larger one only the head is copied, which differs
//! between RESP2 and RESP3, and between patterns. All outputs refer to one body.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::clients::budget::{Budget, SharedBytes};

/// A frame that clients get without a request.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    /// What each client gets a copy of.
    pub(crate) head: Bytes,
    /// The rest, which all of them share. It may be empty.
    pub(crate) body: Bytes,
}

impl Message {
    /// Each client gets a copy of `frame`.
    pub(crate) fn copied(frame: Bytes) -> Self {
        Self { head: frame, body: Bytes::new() }
    }

    /// The clients share `frame`, if that pays and there is memory for it.
    pub(crate) fn shared(frame: Bytes, budget: &Arc<Budget>) -> Self {
        if frame.len() < BODY_BYTES_MIN {
            return Self::copied(frame);
        }
        match SharedBytes::new(budget, &frame) {
            Some(body) => Self::of(&[], Arc::new(body)),
            None => Self::copied(frame),
        }
    }

    fn of(head: &[u8], body: Arc<SharedBytes>) -> Self {
        Self { head: Bytes::copy_from_slice(head), body: Bytes::from_owner(Body(body)) }
    }

    pub(crate) fn len(&self) -> usize {
        self.head.len() + self.body.len()
    }

    /// How much memory it takes of each client.
    pub(crate) fn own_size(&self) -> usize {
        self.head.len() + if self.body.is_empty() { 0 } else { REFERENCE_BYTES }
    }
}

struct Body(Arc<SharedBytes>);

impl AsRef<[u8]> for Body {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes()
    }
}

/// Finds the body again when one message comes in a row of frames, one for each addressee `A`.
pub(crate) struct Bodies<A> {
    budget: Arc<Budget>,
    last: RefCell<Option<LastBody<A>>>,
}

struct LastBody<A> {
    body: Weak<SharedBytes>,
    /// A further frame for this addressee is a new message, which counts by itself even if its body is equal.
    first_addressee: A,
}

impl<A: Clone + PartialEq> Bodies<A> {
    pub(crate) fn new(budget: &Arc<Budget>) -> Self {
        Self { budget: Arc::clone(budget), last: RefCell::new(None) }
    }

    /// Like [`Message::shared`], for a `frame` whose first `head_len` bytes depend on its `addressee`.
    pub(crate) fn share(&self, frame: Bytes, head_len: usize, addressee: &A) -> Message {
        let (head, body) = frame.split_at(head_len);
        if body.len() < BODY_BYTES_MIN {
            return Message::copied(frame);
        }
        let mut last = self.last.borrow_mut();
        let known = last.as_ref().filter(|last| last.first_addressee != *addressee).and_then(|last| last.body.upgrade());
        if let Some(known) = known.filter(|known| known.bytes() == body) {
            return Message::of(head, known);
        }
        let Some(body) = SharedBytes::new(&self.budget, body).map(Arc::new) else { return Message::copied(frame) };
        *last = Some(LastBody { body: Arc::downgrade(&body), first_addressee: addressee.clone() });
        Message::of(head, body)
    }
}

/// A shorter body is copied.
pub(crate) const BODY_BYTES_MIN: usize = 1024;

/// What an output needs to refer to a body: two pieces, and the allocation for the head.
pub(super) const REFERENCE_BYTES: usize = 256;
