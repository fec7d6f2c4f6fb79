//! Bounds the memory that the jobs and rounds of all clients of a worker take together.
//!
//! A job takes many times the bytes of its request, and each client may hold some memory that the budget does not count. So a crowd of small
//! pipelines needs this limit. Beyond it, a request runs by itself when the earlier ones of its client have ended.

use std::cell::Cell;
use std::rc::Rc;

/// The memory of a worker's schedulers.
pub(crate) struct Load {
    bytes: Cell<usize>,
    bytes_max: usize,
}

/// A part of the load, until it is dropped.
pub(super) struct Counted {
    load: Rc<Load>,
    bytes: usize,
}

impl Load {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes: Cell::new(0), bytes_max }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes.get() >= self.bytes_max
    }

    pub(super) fn count(self: &Rc<Self>, bytes: usize) -> Counted {
        self.bytes.update(|total| total + bytes);
        Counted { load: Rc::clone(self), bytes }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.load.bytes.update(|total| total - self.bytes);
    }
}
