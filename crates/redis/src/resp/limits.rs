//! How large a request may be.
//!
//! The defaults are Redis's own, so weft accepts whatever Redis accepts. A client that has not authenticated yet gets far lower limits.
//! Otherwise it could make the proxy hold gigabytes before it has authenticated (CVE-2021-32675). They suffice for AUTH and HELLO, no more.
//! The limits are read anew for each frame, so a session must not decode ahead of an AUTH that it has not run yet.

use super::ProtocolError;

/// The limits that [`RequestDecoder`](super::RequestDecoder) enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Longest argument (Redis: `proto-max-bulk-len`).
    pub bulk_bytes_max: u32,
    /// Most arguments of one command, its name included.
    pub multibulk_len_max: u32,
    /// Longest inline command, and longest line that announces a count or a length.
    pub inline_bytes_max: u32,
}

impl Limits {
    /// For a client that must authenticate and has not done so.
    pub const UNAUTHENTICATED: Self = Self { bulk_bytes_max: 16_384, multibulk_len_max: 10, inline_bytes_max: DEFAULT.inline_bytes_max };

    /// The error for a number of arguments above the limit.
    pub(super) fn multibulk_error(&self, count: u64) -> ProtocolError {
        if *self == Self::UNAUTHENTICATED && count <= u64::from(DEFAULT.multibulk_len_max) {
            ProtocolError::UnauthenticatedMultibulkLength
        } else {
            ProtocolError::MultibulkLength
        }
    }

    /// The error for an argument's length above the limit.
    pub(super) fn bulk_error(&self, len: u64) -> ProtocolError {
        if *self == Self::UNAUTHENTICATED && len <= u64::from(DEFAULT.bulk_bytes_max) {
            ProtocolError::UnauthenticatedBulkLength
        } else {
            ProtocolError::BulkLength
        }
    }
}

impl Default for Limits {
    /// Redis 7.0's defaults.
    fn default() -> Self {
        DEFAULT
    }
}

const DEFAULT: Limits = Limits { bulk_bytes_max: 512 << 20, multibulk_len_max: i32::MAX as u32, inline_bytes_max: 64 << 10 };
