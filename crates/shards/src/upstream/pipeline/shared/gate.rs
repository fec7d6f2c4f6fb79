//! What the connection knows of its participant's gate, and how far to rely on it.

/// The gate checks that were sent, and the last answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Gate {
    /// The stream offset of the last check that was put into the output.
    asked_at: Option<u64>,
    /// Whether the last answered check found the gate free: no transaction held a lock.
    free: bool,
    /// How many requests avoid the gate, with checks of their own, until it is tried again. Then how many avoid it after the next failure.
    avoid: (u32, u32),
}

impl Gate {
    /// Whether a request at stream offset `end` needs a new check in front of it; if so, notes that check. All bytes before `written` were
    /// sent.
    pub fn needs_check(&mut self, written: u64, end: u64) -> bool {
        let owes = self.asked_at.is_none_or(|at| at < written);
        if owes {
            self.asked_at = Some(end);
        }
        owes
    }

    /// Takes in the answer to a check.
    pub fn answered(&mut self, frame: &[u8]) {
        self.free = frame == b":0\r\n";
        let next = self.avoid.1.clamp(AVOID.0, AVOID.1);
        self.avoid = if self.free { (0, AVOID.0) } else { (next, next * 2) };
    }

    /// Whether replies behind the last answered check count.
    pub fn is_free(&self) -> bool {
        self.free
    }

    /// Whether the next request should rely on the gate.
    #[inline]
    pub fn is_trusted(&mut self) -> bool {
        let avoid = &mut self.avoid.0;
        let trusted = *avoid == 0;
        *avoid = avoid.saturating_sub(1);
        trusted
    }

    /// Outstanding checks will not be answered.
    pub fn forget(&mut self) {
        self.asked_at = None;
    }
}

/// How many requests avoid a gate that was closed: at first, and at most.
const AVOID: (u32, u32) = (32, 1024);
