//! One command in its wire format.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use super::line::{head_len, write_head};

/// A command and its arguments in canonical RESP2 (`*n`, then n bulk strings), with the position of each argument.
///
/// Cloning is cheap: the bytes are shared. It never has zero arguments.
pub struct Request {
    bytes: Bytes,
    args: Args,
}

/// The position of each argument in the frame. Offsets fit 32 bits because a frame is at most 4 GiB long.
pub(super) type Args = SmallVec<(u32, u32), FEW_ARGS>;

/// So many positions need no allocation.
pub(super) const FEW_ARGS: usize = 6;

impl Request {
    /// Encodes `args`, the first of which is the command's name.
    pub fn new<A: AsRef<[u8]>>(args: &[A]) -> Self {
        // A vector, not `BytesMut`. Every step of every transaction does this, and appending to a vector takes half the instructions.
        // With the exact size, `Bytes` needs no second allocation.
        let size: usize = args.iter().map(|arg| arg.as_ref().len()).map(|len| head_len(len) + len + 2).sum();
        let mut bytes = Vec::with_capacity(head_len(args.len()) + size);
        let mut ranges = Args::with_capacity(args.len());
        write_head(&mut bytes, b'*', args.len());
        for arg in args {
            let arg = arg.as_ref();
            write_head(&mut bytes, b'$', arg.len());
            let start = bytes.len() as u32;
            bytes.extend_from_slice(arg);
            ranges.push((start, bytes.len() as u32));
            bytes.extend_from_slice(b"\r\n");
        }
        Self { bytes: bytes.into(), args: ranges }
    }

    /// A request whose canonical frame and argument ranges a decoder has found.
    pub(super) fn from_parts(bytes: Bytes, args: Args) -> Self {
        Self { bytes, args }
    }

    /// Copies the request to memory of its own, unless it is large. A client's requests are slices of the buffer that they were read into,
    /// which many clients share. A request that is kept for long must not keep the whole buffer.
    #[inline]
    pub fn detach(&mut self) {
        if self.bytes.len() < DETACHED_BYTES_MAX {
            self.bytes = Bytes::copy_from_slice(&self.bytes);
        }
    }

    /// The whole frame, ready to be sent.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The same, without the positions of the arguments.
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// How many arguments there are, the command's name included.
    #[inline]
    pub fn argc(&self) -> usize {
        self.args.len()
    }

    /// The argument at `index`; 0 is the command's name.
    ///
    /// # Panics
    /// When `index` is not below [`argc`](Self::argc).
    #[inline]
    pub fn arg(&self, index: usize) -> &[u8] {
        &self.bytes[self.range(index)]
    }

    /// The argument at `index` as shared bytes.
    ///
    /// # Panics
    /// When `index` is not below [`argc`](Self::argc).
    #[inline]
    pub fn arg_bytes(&self, index: usize) -> Bytes {
        self.bytes.slice(self.range(index))
    }

    /// All arguments from `first` on.
    #[inline]
    pub fn args_from(&self, first: usize) -> impl ExactSizeIterator<Item = &[u8]> {
        self.args[first.min(self.args.len())..].iter().map(|&(start, end)| &self.bytes[start as usize..end as usize])
    }

    /// The bytes after the number of arguments: the command's name and its arguments, encoded as in the frame.
    #[inline]
    pub fn behind_count(&self) -> &[u8] {
        &self.bytes[self.bytes.iter().position(|byte| *byte == b'$').unwrap_or_default()..]
    }

    /// The bytes after the command's name: the arguments, encoded as in the frame.
    #[inline]
    pub fn behind_name(&self) -> &[u8] {
        &self.bytes[self.range(0).end + b"\r\n".len()..]
    }

    #[inline]
    fn range(&self, index: usize) -> Range<usize> {
        let (start, end) = self.args[index];
        start as usize..end as usize
    }
}

impl Clone for Request {
    #[inline]
    fn clone(&self) -> Self {
        // `SmallVec::clone` copies element by element; this copies all at once.
        Self { bytes: self.bytes.clone(), args: Args::from(self.args.as_slice()) }
    }
}

/// A larger request is most of the buffer that it was read into.
const DETACHED_BYTES_MAX: usize = 16 * 1024;

impl fmt::Debug for Request {
    /// Values may be secret: only the command's name and the number of arguments are shown.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.arg(0).escape_ascii(), self.argc())
    }
}
