//! What a shared connection tells the senders of requests.

use std::rc::Rc;

use bytes::Bytes;

use super::ReplyPart;
use crate::upstream::error::UpstreamError;
use crate::upstream::reply_room::ReplyRoom;

/// The receiver of replies. The connection's task calls it, so an implementation only stores what it gets and wakes a task.
pub trait ReplySink {
    /// The next frame that answers the request sent with `ticket`.
    fn frame(&self, ticket: u64, frame: &[u8]);
    /// Like [`frame`](Self::frame), for a large frame, whose memory the sink owns from now on.
    fn large_frame(&self, ticket: u64, frame: Bytes) {
        self.frame(ticket, &frame);
    }
    /// A large frame begins with the line `head`. If this returns parts, they get its elements, and the sink hears no more of the frame.
    fn split(&self, _head: &[u8]) -> Option<Vec<ReplyPart>> {
        None
    }
    /// Whether the reply to the request sent with `ticket` will stay in memory until an earlier reply has come.
    fn is_early(&self, _ticket: u64) -> bool {
        false
    }
    /// Where the memory of a large frame counts while it arrives.
    fn room(&self) -> Option<Rc<dyn ReplyRoom>> {
        None
    }
    /// There is no room for the frame that answers the request sent with `ticket`. Whether the sink does without it, because it will repeat
    /// the request or its client has gone.
    fn gives_up(&self, _ticket: u64) -> bool {
        false
    }
    /// The frame that answers the request sent with `ticket` had `len` bytes and was not kept. Either the sink has
    /// [given it up](Self::gives_up), or not even a reply that cannot be repeated could have memory.
    fn dropped(&self, _ticket: u64, _len: usize) {}
    /// Called once per read, after its frames were delivered. Act here, not per frame.
    fn settled(&self) {}
    /// No further frame will come for `ticket`.
    fn failed(&self, ticket: u64, error: UpstreamError);
    /// The request sent with `ticket` waits behind replies of up to `largest` bytes. Called once at most.
    fn note_delayed(&self, _ticket: u64, _largest: usize) {}
    /// The connection of the request sent with `ticket` has heard nothing since the last time-out check. Called at each such check.
    fn note_stuck(&self, _ticket: u64) {}
    /// The lock set was not empty, or the connection was closed. The request sent with `ticket` did not run, or its reply is void. No frame
    /// will come.
    fn declined(&self, ticket: u64);
}
