//! What the connection knows of its participant's lock set.

/// The lock set checks that were sent, and the last answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LockSet {
    /// The stream offset of the last check that was put into the output.
    asked_at: Option<u64>,
    /// Whether the last answered check found the lock set empty: no transaction held a lock.
    empty: bool,
}

impl LockSet {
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
        self.empty = frame == b":0\r\n";
    }

    /// Whether replies behind the last answered check count.
    pub fn is_empty(&self) -> bool {
        self.empty
    }

    /// Outstanding checks will not be answered.
    pub fn forget(&mut self) {
        self.asked_at = None;
    }
}
