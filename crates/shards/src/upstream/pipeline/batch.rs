//! Hot path: writes that are sent together, and which sender gets which reply.
//!
//! Adjacent SETs without options go as one MSET. The effect on the keys, the replicas and clients that track changes is the same. The
//! server saves the work of parsing, queuing and answering each command.

use std::rc::Rc;

use bytes::Bytes;
use smallvec::SmallVec;
use weft_metrics::Joined;
use weft_redis::resp::{ReplyScanner, Request, write_head};

use crate::upstream::error::UpstreamError;
use crate::upstream::pipeline::shared::{LARGE_FRAME_BYTES, ReplyPart, ReplySink};
use crate::upstream::reply_room::{CommonFrame, ReplyRoom};

/// Writes that one MULTI runs, or SETs that are merged.
#[derive(Default)]
pub(in crate::upstream) struct Batch {
    /// Whole commands; for SETs only the keys and values.
    bytes: Vec<u8>,
    /// Large parts that are not copied yet, each with its place in `bytes`, and their size.
    large: Vec<(usize, Bytes)>,
    large_len: usize,
    /// What `bytes` holds, piece by piece.
    pieces: SmallVec<Piece, 1>,
    members: Vec<BatchMember>,
    commands: usize,
    replies: usize,
    /// One of its commands may need a [delimiter](crate::upstream::delimiter).
    pub(in crate::upstream) may_need_delimiter: bool,
}

/// Adjacent commands of one form.
struct Piece {
    /// The end of the piece in `bytes`.
    end: usize,
    /// The number of SETs; 0 if the piece holds whole commands.
    sets: usize,
}

/// Adjacent commands of one sender.
#[derive(Clone)]
struct BatchMember {
    sink: Rc<dyn ReplySink>,
    ticket: u64,
    /// How many frames the sink gets, and how many replies the server sends for them. A merged SET reuses the reply before it.
    frames: u32,
    replies: u32,
}

impl Batch {
    /// The number of commands added.
    pub(in crate::upstream) fn commands(&self) -> usize {
        self.commands
    }

    /// The number of replies that will come.
    pub(in crate::upstream) fn replies(&self) -> usize {
        self.replies
    }

    /// Where the memory of its replies counts while they arrive: at its first sender.
    pub(in crate::upstream) fn room(&self) -> Option<Rc<dyn ReplyRoom>> {
        self.members.first()?.sink.room().map(|room| Rc::new(CommonFrame(room)) as _)
    }

    /// The size of its commands in bytes, until they are written.
    pub(in crate::upstream) fn size(&self) -> usize {
        self.bytes.len() + self.large_len
    }

    /// Whether it has as many commands as should be sent together.
    pub(in crate::upstream) fn is_full(&self) -> bool {
        self.commands >= COMMANDS_MAX || self.size() >= BYTES_MAX
    }

    /// Counts the SETs that are merged into MSETs.
    pub(in crate::upstream) fn joined(&self) -> Joined {
        self.pieces.iter().filter(|piece| piece.sets > 1).map(|piece| Joined { sets: piece.sets as u64, msets: 0, given: 1 }).sum()
    }

    /// Adds `request`, which `is_set` if it is a SET without options. A large one is copied only when the batch is written.
    #[inline]
    pub(in crate::upstream) fn push_one(&mut self, sink: Rc<dyn ReplySink>, ticket: u64, request: &Request, is_set: bool) {
        let mut rest = if is_set { request.behind_name() } else { request.bytes() };
        if rest.len() >= LARGE_BYTES {
            // The last byte stays, so that the place lies inside the command's piece.
            let large;
            (large, rest) = rest.split_at(rest.len() - 1);
            self.large.push((self.bytes.len(), request.bytes().slice_ref(large)));
            self.large_len += large.len();
        }
        let write = |out: &mut Vec<u8>| out.extend_from_slice(rest);
        if is_set { self.push_sets(sink, ticket, 1, write) } else { self.push(sink, ticket, 1, write) }
    }

    /// Adds `count` commands that `write` appends.
    pub(in crate::upstream) fn push(&mut self, sink: Rc<dyn ReplySink>, ticket: u64, count: u32, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.bytes);
        let end = self.bytes.len();
        match self.pieces.last_mut() {
            Some(last) if last.sets == 0 => last.end = end,
            _ => self.pieces.push(Piece { end, sets: 0 }),
        }
        self.commands += count as usize;
        self.replies += count as usize;
        self.members.push(BatchMember { sink, ticket, frames: count, replies: count });
    }

    /// Adds `count` SETs without options. For each, `write` appends the key and the value, encoded as in its frame.
    pub(in crate::upstream) fn push_sets(&mut self, sink: Rc<dyn ReplySink>, ticket: u64, count: u32, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.bytes);
        let (end, sets) = (self.bytes.len(), count as usize);
        let replies = match self.pieces.last_mut() {
            Some(last) if last.sets > 0 => {
                (last.end, last.sets) = (end, last.sets + sets);
                0
            }
            _ => {
                self.pieces.push(Piece { end, sets });
                1
            }
        };
        self.commands += sets;
        self.replies += replies as usize;
        self.members.push(BatchMember { sink, ticket, frames: count, replies });
    }

    /// An empty batch that reuses the buffer `bytes`, which is empty.
    pub(in crate::upstream) fn reusing(bytes: Vec<u8>) -> Self {
        // Room for a usual pipeline, so that the list need not grow three times.
        Self { bytes, members: Vec::with_capacity(16), ..Self::default() }
    }

    /// Moves its commands to `out`. Returns its buffer, emptied, for the next batch.
    pub(in crate::upstream) fn write(&mut self, out: &mut Vec<u8>) -> Vec<u8> {
        assert_eq!(self.members.iter().map(|member| member.replies as usize).sum::<usize>(), self.replies, "each reply has a sender");
        let mut bytes = std::mem::take(&mut self.bytes);
        let (mut start, mut large) = (0, &self.large[..]);
        for Piece { end, sets } in &self.pieces {
            match sets {
                0 => {}
                1 => out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n"),
                _ => {
                    write_head(out, b'*', 1 + 2 * sets);
                    out.extend_from_slice(b"$4\r\nMSET\r\n");
                }
            }
            while let [(at, part), others @ ..] = large
                && at < end
            {
                out.extend_from_slice(&bytes[start..*at]);
                out.extend_from_slice(part);
                (start, large) = (*at, others);
            }
            out.extend_from_slice(&bytes[start..*end]);
            start = *end;
        }
        // Batches of large values would grow theirs anew each time.
        if bytes.capacity() > (8 * bytes.len()).clamp(KEPT_BYTES, 4 * BYTES_MAX) {
            return Vec::new();
        }
        bytes.clear();
        bytes
    }

    /// Delivers `replies` to the senders of the commands. `whole` is the frame that contains them, if it is large.
    pub(in crate::upstream) fn deliver(&self, mut replies: &[u8], whole: Option<&Bytes>) {
        let (mut scanner, mut last) = (ReplyScanner::new(), &replies[..0]);
        for member in &self.members {
            for frame in 0..member.frames {
                if frame < member.replies {
                    // The connection has scanned the whole array, so each reply is complete.
                    let Ok(Some(len)) = scanner.scan(replies) else { return self.fail(UpstreamError::MaybeApplied) };
                    (last, replies) = replies.split_at(len);
                }
                match whole {
                    Some(whole) if last.len() >= LARGE_FRAME_BYTES => member.sink.large_frame(member.ticket, whole.slice_ref(last)),
                    _ => member.sink.frame(member.ticket, last),
                }
            }
        }
        self.members.chunk_by(|one, next| Rc::ptr_eq(&one.sink, &next.sink)).for_each(|of_one| of_one[0].sink.settled());
    }

    /// Its replies in parts, one for each sender. Merged SETs stay together.
    pub(in crate::upstream) fn split(self) -> Vec<ReplyPart> {
        let mut parts = Vec::new();
        for members in self.members.chunk_by(|_, next| next.replies == 0) {
            let batch = Self { members: members.to_vec(), ..Self::default() };
            parts.push(ReplyPart {
                senders: members.iter().map(|member| (Rc::clone(&member.sink), member.ticket)).collect(),
                elements: members[0].replies as usize,
                is_applied: true,
                deliver: Box::new(move |replies: &[u8], whole: Option<&Bytes>| batch.deliver(replies, whole)),
            });
        }
        parts
    }

    /// Tells the senders that no replies come.
    pub(in crate::upstream) fn fail(&self, error: UpstreamError) {
        self.members.iter().for_each(|member| member.sink.failed(member.ticket, error));
    }

    /// Tells the senders that their commands ran, and that the replies, of `len` bytes in all, were not kept.
    pub(in crate::upstream) fn dropped(self, len: usize) {
        self.members.into_iter().for_each(|member| member.sink.dropped(member.ticket, len));
    }

    /// Tells the senders that nothing ran.
    pub(in crate::upstream) fn give_back(self) {
        self.members.into_iter().for_each(|member| member.sink.declined(member.ticket));
    }
}

/// The elements of `frame`, still joined, if it is an array of `count`.
pub(in crate::upstream) fn array_of(count: usize, frame: &[u8]) -> Option<&[u8]> {
    let digits = frame.strip_prefix(b"*")?.strip_prefix(itoa::Buffer::new().format(count).as_bytes())?;
    digits.strip_prefix(b"\r\n")
}

/// Copying a shorter command twice costs less than keeping it apart.
const LARGE_BYTES: usize = 2 * 1024;

/// The shard answers a batch only after it has run all of it, and serves no other client meanwhile. Small batches are answered sooner, and
/// at this size the overhead per batch is small. With short values this is about what Redis reads at once (`PROTO_IOBUF_LEN` in its
/// `server.h`: 16 KiB).
pub(in crate::upstream) const COMMANDS_MAX: usize = 128;
pub(in crate::upstream) const BYTES_MAX: usize = 256 * 1024;

/// A larger buffer is kept for the next batch only while batches need it.
pub(in crate::upstream) const KEPT_BYTES: usize = 16 * 1024;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Records what it is told.
    #[derive(Default)]
    struct Recorder(RefCell<Vec<(u64, String)>>);

    impl ReplySink for Recorder {
        fn frame(&self, ticket: u64, frame: &[u8]) {
            self.0.borrow_mut().push((ticket, String::from_utf8(frame.to_vec()).unwrap()));
        }

        fn failed(&self, ticket: u64, _error: UpstreamError) {
            self.0.borrow_mut().push((ticket, "failed".to_owned()));
        }

        fn declined(&self, ticket: u64) {
            self.0.borrow_mut().push((ticket, "nothing ran".to_owned()));
        }
    }

    /// A batch of `SET a 1`, `SET b 2`, `INCR a` with `GET a` from one sender, and `SET c 3`. The tickets count up from 0.
    fn batch(recorder: &Rc<Recorder>) -> Batch {
        let (mut batch, sink) = (Batch::default(), || -> Rc<dyn ReplySink> { Rc::<Recorder>::clone(recorder) });
        let frames = |requests: &[&[&str]]| requests.iter().flat_map(|words| Request::new(words).bytes().to_vec()).collect::<Vec<u8>>();
        batch.push_sets(sink(), 0, 1, |out| out.extend_from_slice(Request::new(&["SET", "a", "1"]).behind_name()));
        batch.push_sets(sink(), 1, 1, |out| out.extend_from_slice(Request::new(&["SET", "b", "2"]).behind_name()));
        batch.push(sink(), 2, 2, |out| out.extend(frames(&[&["INCR", "a"], &["GET", "a"]])));
        batch.push_sets(sink(), 3, 1, |out| out.extend_from_slice(Request::new(&["SET", "c", "3"]).behind_name()));
        batch
    }

    #[test]
    fn sets_next_to_each_other_go_as_one_mset_and_a_lone_one_as_it_is() {
        let mut batch = batch(&Rc::default());
        let mut out = Vec::new();
        batch.write(&mut out);
        let expected: [&[&str]; 4] = [&["MSET", "a", "1", "b", "2"], &["INCR", "a"], &["GET", "a"], &["SET", "c", "3"]];
        assert_eq!(out, expected.map(|words| Request::new(words).bytes().to_vec()).concat());
        assert_eq!((batch.commands(), batch.replies(), batch.joined()), (5, 4, Joined { sets: 2, msets: 0, given: 1 }));
    }

    #[test]
    fn large_commands_keep_their_places_among_small_ones() {
        let (mut batch, mut out, long) = (Batch::default(), Vec::new(), "v".repeat(LARGE_BYTES));
        let long = long.as_str();
        for words in [["SET", "a", long], ["SET", "b", "2"], ["SET", "c", long], ["APPEND", "a", long], ["SET", "d", long]] {
            batch.push_one(Rc::<Recorder>::default(), 0, &Request::new(&words), words[0] == "SET");
        }
        assert!(batch.size() > 4 * LARGE_BYTES);
        batch.write(&mut out);
        let expected: [&[&str]; 3] = [&["MSET", "a", long, "b", "2", "c", long], &["APPEND", "a", long], &["SET", "d", long]];
        assert!(out == expected.map(|words| Request::new(words).into_bytes()).concat());
    }

    #[test]
    fn everybody_gets_the_reply_to_what_they_sent() {
        let recorder = Rc::default();
        batch(&recorder).deliver(b"+OK\r\n:2\r\n$1\r\n2\r\n-ERR no\r\n", None);
        let told = [(0, "+OK\r\n"), (1, "+OK\r\n"), (2, ":2\r\n"), (2, "$1\r\n2\r\n"), (3, "-ERR no\r\n")];
        assert_eq!(*recorder.0.borrow(), told.map(|(ticket, frame)| (ticket, frame.to_owned())));
    }

    #[test]
    fn everybody_is_told_once_that_nothing_ran() {
        let recorder = Rc::default();
        batch(&recorder).give_back();
        assert_eq!(*recorder.0.borrow(), [0, 1, 2, 3].map(|ticket| (ticket, "nothing ran".to_owned())));
    }
}
