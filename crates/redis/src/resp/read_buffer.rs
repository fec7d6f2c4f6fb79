//! How the buffer of a large frame grows while the frame arrives.
//!
//! [`BytesMut::reserve`] at least doubles a buffer, so a value of 33 MB would take 64 MB. Here the buffer grows to the length that the
//! frame announces. It grows by little more than has arrived, so a peer that announces much and sends little causes no large allocation.

use std::collections::TryReserveError;

use bytes::{Bytes, BytesMut};

/// Makes room in `buf` for at least one more byte of a large frame that needs at least `needed` more.
///
/// # Errors
/// The allocator has no such block, and `buf` is as before. That can happen within the budget, because freed blocks fragment the heap.
pub fn make_room(buf: &mut BytesMut, needed: usize) -> Result<(), TryReserveError> {
    let growth = growth(buf, needed);
    if growth == 0 {
        return Ok(());
    }
    let mut bytes = Vec::from(std::mem::take(buf));
    let reserved = bytes.try_reserve_exact(growth);
    *buf = Bytes::from(bytes).into();
    reserved
}

/// How much memory the frame in `buf` will take in all, as far as is known before [`make_room`].
pub fn wanted(buf: &BytesMut, needed: usize) -> usize {
    buf.len() + needed.max(growth(buf, needed))
}

/// The length of an array is not known before its end. A quarter of what has arrived keeps the number of steps small. Doubling the buffer
/// of a string leaves at least that much for the last step, which ends at the string's length.
fn growth(buf: &BytesMut, needed: usize) -> usize {
    let arrived = buf.len();
    match () {
        () if buf.capacity() > arrived => 0,
        () if needed > arrived + arrived / 2 => arrived.max(STEP_BYTES_MIN),
        () => needed.max(arrived / 4).max(STEP_BYTES_MIN),
    }
}

/// The smallest step.
const STEP_BYTES_MIN: usize = 64 * 1024;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;

    /// Reads a frame of `len` bytes, of which `needed` tells how many are known to come. Returns the largest capacity.
    fn read(len: usize, needed: impl Fn(usize) -> usize) -> usize {
        let mut buf = BytesMut::from(&[b'x'; 100][..]);
        let mut steps = 0;
        while buf.len() < len {
            let before = buf.len();
            make_room(&mut buf, needed(before)).unwrap();
            assert!(buf.capacity() <= (5 * before / 2).max(before + STEP_BYTES_MIN), "{} after {before}", buf.capacity());
            let more = (buf.capacity() - before).min(len - before);
            buf.resize(before + more, b'x');
            steps += 1;
        }
        assert!(steps < 50 && buf.iter().all(|byte| *byte == b'x'));
        buf.capacity()
    }

    #[test]
    fn a_buffer_grows_to_the_announced_length_and_not_beyond() {
        assert_eq!(read(33 * MIB, |arrived| 33 * MIB - arrived), 33 * MIB);
        assert!(read(33 * MIB, |_| 1) <= 42 * MIB, "the length of an array is unknown");
    }

    #[test]
    fn what_is_only_announced_is_not_allocated() {
        let mut buf = BytesMut::from(&b"$4000000000\r\n"[..]);
        make_room(&mut buf, 4_000_000_002).unwrap();
        assert!(buf.capacity() < 2 * STEP_BYTES_MIN && &buf[..] == b"$4000000000\r\n");
    }
}
