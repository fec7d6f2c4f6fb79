//! A queue of bytes in temporary files. What a slow target has not taken yet waits here, and not in the memory of the source.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use bytes::BytesMut;

/// The files have no names, so they vanish with the process. Each goes as soon as it is read.
pub(super) struct Spool {
    files: VecDeque<File>,
    /// Positions from the beginning of the first file.
    read: u64,
    written: u64,
    bytes_max: u64,
}

impl Spool {
    pub(super) fn new(bytes_max: u64) -> io::Result<Self> {
        Ok(Self { files: [tempfile::tempfile()?].into(), read: 0, written: 0, bytes_max })
    }

    pub(super) fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if self.written - self.read > self.bytes_max {
            return Err(io::Error::other(format!("the copy is over {} MiB behind", self.bytes_max >> 20)));
        }
        while !bytes.is_empty() {
            let (index, position) = ((self.written / FILE_BYTES) as usize, self.written % FILE_BYTES);
            if index == self.files.len() {
                self.files.push_back(tempfile::tempfile()?);
            }
            let (part, rest) = bytes.split_at(bytes.len().min((FILE_BYTES - position) as usize));
            self.files[index].write_all_at(part, position)?;
            (self.written, bytes) = (self.written + part.len() as u64, rest);
        }
        Ok(())
    }

    /// Moves some of the oldest bytes to the end of `out`. Returns whether there were any.
    pub(super) fn pop(&mut self, out: &mut BytesMut) -> io::Result<bool> {
        let (count, len) = ((self.written.min(FILE_BYTES) - self.read).min(POP_BYTES), out.len());
        out.resize(len + count as usize, 0);
        self.files[0].read_exact_at(&mut out[len..], self.read)?;
        self.read += count;
        if self.read == self.written {
            // A reader that keeps up uses the same few pages again and again.
            (self.read, self.written) = (0, 0);
        } else if self.read == FILE_BYTES {
            self.files.pop_front();
            (self.read, self.written) = (0, self.written - FILE_BYTES);
        }
        Ok(count > 0)
    }
}

const FILE_BYTES: u64 = if cfg!(test) { 10 } else { 256 << 20 };
const POP_BYTES: u64 = if cfg!(test) { 4 } else { 128 << 10 };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_keep_their_order_wherever_a_file_ends() -> io::Result<()> {
        let bytes = Vec::from_iter(0..100);
        for size in 1..25 {
            let (mut spool, mut out) = (Spool::new(100)?, BytesMut::new());
            for part in bytes.chunks(size) {
                spool.push(part)?;
                spool.pop(&mut out)?;
            }
            while spool.pop(&mut out)? {}
            assert_eq!((&out[..], spool.files.len()), (&bytes[..], 1));
        }
        Ok(())
    }
}
