//! A request to send, in one piece, or in several if large arguments are not copied.
//!
//! A transaction's commands are sent inside an argument of prepare. A copy of a value of a hundred megabytes would be in memory twice. So a
//! [`FrameWriter`] copies small parts into one buffer and shares the memory of large ones.

use bytes::Bytes;
use smallvec::SmallVec;

use super::{Request, write_head};

/// A whole request.
pub trait Frame {
    /// Its pieces, to be sent one after the other.
    fn pieces(&self) -> &[Bytes];

    /// Its size in bytes.
    fn size(&self) -> usize {
        self.pieces().iter().map(Bytes::len).sum()
    }

    /// The request with access to its arguments, unless only its bytes are known.
    fn as_request(&self) -> Option<&Request> {
        None
    }
}

impl Frame for Request {
    fn pieces(&self) -> &[Bytes] {
        std::slice::from_ref(self.bytes())
    }

    fn as_request(&self) -> Option<&Request> {
        Some(self)
    }
}

/// `MULTI`.
pub static MULTI: Bytes = Bytes::from_static(b"*1\r\n$5\r\nMULTI\r\n");
/// `EXEC`.
pub static EXEC: Bytes = Bytes::from_static(b"*1\r\n$4\r\nEXEC\r\n");

/// A copy of `reply`. Most replies to writes are one of three, which need no memory.
#[inline]
pub fn to_owned_frame(reply: &[u8]) -> Bytes {
    match reply {
        b"+OK\r\n" => Bytes::from_static(b"+OK\r\n"),
        b":0\r\n" => Bytes::from_static(b":0\r\n"),
        b":1\r\n" => Bytes::from_static(b":1\r\n"),
        _ => Bytes::copy_from_slice(reply),
    }
}

/// A request that is encoded already.
impl Frame for Bytes {
    fn pieces(&self) -> &[Bytes] {
        std::slice::from_ref(self)
    }
}

impl<F: Frame + ?Sized> Frame for &F {
    fn pieces(&self) -> &[Bytes] {
        (**self).pieces()
    }

    fn as_request(&self) -> Option<&Request> {
        (**self).as_request()
    }
}

/// The request that a [`FrameWriter`] has written.
#[derive(Clone, Debug)]
pub struct Pieces(SmallVec<Bytes, 1>);

impl From<Request> for Pieces {
    fn from(request: Request) -> Self {
        Self(SmallVec::inline([request.into_bytes()]))
    }
}

impl Frame for Pieces {
    fn pieces(&self) -> &[Bytes] {
        &self.0
    }
}

/// Writes a request argument by argument.
#[derive(Debug)]
pub struct FrameWriter {
    pieces: SmallVec<Bytes, 1>,
    /// The bytes after the pieces.
    tail: Vec<u8>,
}

impl FrameWriter {
    /// Begins a request of `argc` arguments, which the caller will write, of about `size` bytes.
    #[inline]
    pub fn new(argc: usize, size: usize) -> Self {
        let mut this = Self { pieces: SmallVec::new(), tail: Vec::with_capacity(size) };
        this.head(b'*', argc);
        this
    }

    /// Appends whole requests to `out`. `write` [begins](Self::begin) each. Nothing is shared, so they must be small.
    pub fn append(out: &mut Vec<u8>, write: impl FnOnce(&mut Self)) {
        let mut this = Self { pieces: SmallVec::new(), tail: std::mem::take(out) };
        write(&mut this);
        assert!(this.pieces.is_empty(), "too large to be copied");
        *out = this.tail;
    }

    /// Begins another request, of `argc` arguments.
    pub fn begin(&mut self, argc: usize) {
        self.head(b'*', argc);
    }

    /// Lets `write` append whole arguments.
    pub fn args(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.tail);
    }

    /// Writes an argument.
    #[inline]
    pub fn arg(&mut self, arg: &[u8]) {
        self.arg_of(arg.len(), |out| out.copy(arg));
    }

    /// Writes a number.
    #[inline]
    pub fn number(&mut self, number: u64) {
        self.arg(itoa::Buffer::new().format(number).as_bytes());
    }

    /// Writes an argument of `len` bytes, which `write` copies or shares.
    pub fn arg_of(&mut self, len: usize, write: impl FnOnce(&mut Self)) {
        self.head(b'$', len);
        write(self);
        self.copy(b"\r\n");
    }

    /// Writes a part of an argument.
    #[inline]
    pub fn copy(&mut self, part: &[u8]) {
        self.tail.extend_from_slice(part);
    }

    /// Writes the argument at `index` of `request` as part of an argument. If it is large, it is shared, not copied.
    pub fn share(&mut self, request: &Request, index: usize) {
        let part = request.arg(index);
        if part.len() < SHARED_BYTES {
            return self.copy(part);
        }
        self.pieces.extend([std::mem::take(&mut self.tail).into(), request.arg_bytes(index)]);
    }

    /// The request.
    #[inline]
    pub fn finish(mut self) -> Pieces {
        self.pieces.push(self.tail.into());
        Pieces(self.pieces)
    }

    #[inline(always)]
    fn head(&mut self, kind: u8, number: usize) {
        write_head(&mut self.tail, kind, number);
    }
}

/// Copying a shorter part is faster than a separate write for it.
const SHARED_BYTES: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_the_same_request_whether_parts_are_copied_or_shared() {
        for (len, pieces) in [(0, 1), (SHARED_BYTES - 1, 1), (SHARED_BYTES, 3)] {
            let value = vec![b'v'; len];
            let request = Request::new(&[&b"SET"[..], b"k", &value]);
            let mut writer = FrameWriter::new(4, 10);
            writer.arg(b"abc");
            writer.arg_of(1 + len, |arg| {
                arg.copy(b"-");
                arg.share(&request, 2);
            });
            writer.number(70);
            writer.arg(&[b'x'; 70]);
            let written = writer.finish();
            let expected = Request::new(&[&b"abc"[..], &[b"-", &value[..]].concat(), b"70", &[b'x'; 70]]);
            assert_eq!(expected.bytes(), &written.pieces().concat());
            assert_eq!((written.size(), written.pieces().len()), (expected.size(), pieces));
            if let [_, shared, _] = written.pieces() {
                assert_eq!(shared.as_ptr(), request.arg(2).as_ptr());
            }
        }
    }
}
