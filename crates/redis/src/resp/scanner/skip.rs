//! Passes over the rest of a reply whose bytes are not kept.

use bytes::{Buf, BytesMut};

use super::{ReplyError, ReplyScanner};

impl ReplyScanner {
    /// Removes from `buf` what belongs to the reply in progress. Returns whether the reply has ended.
    ///
    /// The last call, of this or of [`scan`](Self::scan), must have found the reply incomplete. `buf` has the bytes that it left, with more
    /// appended. After the reply's end the next call is `scan`.
    pub fn skip(&mut self, buf: &mut BytesMut) -> Result<bool, ReplyError> {
        loop {
            if self.passing > 0 {
                let passed = self.passing.min(buf.len());
                buf.advance(passed);
                self.passing -= passed;
                if self.passing > 0 {
                    return Ok(false);
                }
                self.close();
                if self.missing.is_empty() {
                    (self.needed, self.searched) = (0, 0);
                    return Ok(true);
                }
            }
            if let Some(len) = self.walk(buf)? {
                buf.advance(len);
                return Ok(true);
            }
            buf.advance(std::mem::take(&mut self.position));
            // Only a string whose length is known needs more than one byte. The rest of `buf` is its beginning.
            if self.needed <= 1 {
                return Ok(false);
            }
            self.passing = self.needed + buf.len();
        }
    }
}
