//! What an admitted transaction holds in the proxy's memory.

use super::latch::LatchGuard;
use super::permits::Permit;

/// The latches and the permit of a transaction. It drops them when it is over, or has lasted for too long.
pub(crate) struct Admission {
    _latches: LatchGuard,
    permit: Option<Permit>,
}

impl Admission {
    pub(crate) fn new(latches: LatchGuard, permit: Option<Permit>) -> Self {
        Self { _latches: latches, permit }
    }

    /// Gives up the permit only.
    pub(crate) fn give_back_permit(&mut self) {
        self.permit = None;
    }
}

impl From<LatchGuard> for Admission {
    fn from(latches: LatchGuard) -> Self {
        Self::new(latches, None)
    }
}
