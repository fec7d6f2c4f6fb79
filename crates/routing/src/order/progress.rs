//! Which of a connection's rounds may still be sent, and which may still go again, while several are under way (pure).
//!
//! A round is sent when the one before it is *fixed*: answered, or sent under its locks. A fixed round can still leave a request unrun, as
//! when its hold is lost. That request may only go again if no later round has been sent, and then none will be.

/// What the rounds under way have done. Later rounds have greater numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Progress {
    last_sent: u64,
    /// The first round that has left a request to go again.
    first_unfinished: Option<u64>,
}

impl Progress {
    /// Notes that `round` is sent, unless an earlier request goes again. Returns whether it may be.
    pub fn send(&mut self, round: u64) -> bool {
        let may_send = self.first_unfinished.is_none_or(|first| round <= first);
        if may_send {
            self.last_sent = self.last_sent.max(round);
        }
        may_send
    }

    /// Whether `round` or a later one is sent.
    pub fn has_sent(self, round: u64) -> bool {
        self.last_sent >= round
    }

    /// Notes that `round` has left a request unrun. Returns whether that may go again. Otherwise it has to fail.
    pub fn leave_unrun(&mut self, round: u64) -> bool {
        let may_repeat = self.last_sent <= round;
        if may_repeat {
            self.first_unfinished = Some(self.first_unfinished.map_or(round, |first| first.min(round)));
        }
        may_repeat
    }

    /// Whether a further round may begin before those under way have ended.
    pub fn may_go_on(self) -> bool {
        self.first_unfinished.is_none()
    }
}
