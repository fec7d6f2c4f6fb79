//! The [delimiters](crate::upstream::delimiter) of a shared connection: they go into its output, and their cuts to its input.

use super::{Due, SharedConn};
use crate::upstream::delimiter::{self, Cut, Plan};

/// A cut that is due when the request at the stream offset `start` has `left` frames to get.
pub(super) struct PlacedCut {
    pub(super) start: u64,
    pub(super) left: usize,
    pub(super) cut: Cut,
}

impl SharedConn {
    /// Puts delimiters where the requests need them that were given to the connection last. Must be called right after the method that took
    /// them has returned true, without an `await` in between. Merged SETs and runs need no call.
    #[cold]
    pub fn delimit_last(&self) {
        let state = &mut *self.state.borrow_mut();
        let Some((start, frames)) = state.pending.back().map(|last| (last.start, last.frames as usize)) else { return };
        let Some(at) = start.checked_sub(state.written).map(|at| at as usize) else { return };
        if delimiter::is_needed_in(&state.out.rest()[at..]) {
            let requests = state.out.rest()[at..].to_vec();
            state.out.truncate(at);
            let cuts = Plan::rewrite(&requests, state.out.end()).cuts;
            state.cuts.extend(cuts.into_iter().map(|(index, cut)| PlacedCut { start, left: frames - index, cut }));
        }
    }

    /// Takes the cut for the next frame, if it has one.
    #[cold]
    pub(super) fn next_cut(&self) -> Option<Cut> {
        let state = &mut *self.state.borrow_mut();
        let next = state.pending.front().filter(|next| !matches!(next.due, Due::Life))?;
        state.cuts.pop_front_if(|cut| (cut.start, cut.left) == (next.start, next.frames as usize)).map(|placed| placed.cut)
    }
}
