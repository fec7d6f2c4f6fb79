//! Keeps the [`Excess`] of a PUBLISH on the direct route until its shard has answered.

use std::cell::Cell;
use std::rc::Rc;

use weft_shards::upstream::{ReplySink, UpstreamError};

use crate::pubsub::hub::subscriber_counts::Excess;
use crate::window::Window;

/// Takes the reply to one PUBLISH in place of the client's window.
pub(super) struct Counted {
    window: Rc<Window>,
    excess: Cell<Option<Excess>>,
}

impl Counted {
    pub(super) fn new(window: &Rc<Window>, excess: Excess) -> Self {
        Self { window: Rc::clone(window), excess: Cell::new(Some(excess)) }
    }
}

impl ReplySink for Counted {
    fn frame(&self, ticket: u64, frame: &[u8]) {
        self.excess.set(None);
        self.window.frame(ticket, frame);
    }

    fn settled(&self) {
        self.window.settled();
    }

    fn failed(&self, ticket: u64, error: UpstreamError) {
        self.excess.set(None);
        self.window.failed(ticket, error);
    }

    fn declined(&self, ticket: u64) {
        self.excess.set(None);
        self.window.declined(ticket);
    }
}
