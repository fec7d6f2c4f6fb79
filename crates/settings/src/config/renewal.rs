//! When an open connection to a server sends AUTH again.
//!
//! Managed services cut a connection whose token has expired, unless it has sent a newer one. So each connection remembers what its server
//! has accepted, and compares that with the [`Credentials`] now and then.
//!
//! A server that refuses AUTH leaves the connection as it was. It may learn the password later than weft, so the connection tries again,
//! with growing pauses.
//!
//! Redis since 7.2 does not answer a wrong password at all while it has other output for the connection. Counting replies would then give
//! each client that of another. So in a pipeline an unknown command follows AUTH, and only the reply to that one is counted.
//!
//! If a shard refuses the new password, weft logs that and keeps trying; open connections continue, but new ones fail. A server without
//! RESP3 still cuts the connection for subscriptions when a token expires. A new password for sentinels applies only to new connections.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Credentials;

/// How one connection is authenticated. At most one AUTH is in flight.
pub struct Renewal {
    credentials: Credentials,
    accepted: Option<Token>,
    asked: Option<Token>,
    /// AUTH is answered, and [`END`](Self::END) is not.
    awaits_end: bool,
    /// What was refused last, and when it is tried again.
    refused: Option<(Token, Instant)>,
    pause: Duration,
    next_look: Instant,
}

/// A user, unless it is the default one, and a password.
type Token = (Option<String>, Arc<str>);

impl Renewal {
    /// For a connection that is about to authenticate. Made afterwards, it could miss a change in between.
    pub fn new(credentials: &Credentials) -> Self {
        let accepted = credentials.login().map(|login| (login.username, login.password.last()));
        Self {
            credentials: credentials.clone(),
            accepted,
            asked: None,
            awaits_end: false,
            refused: None,
            pause: PAUSE.0,
            next_look: Instant::now(),
        }
    }

    /// How often a connection compares.
    pub const LOOK: Duration = Duration::from_millis(500);

    /// The request that follows AUTH in a pipeline. A server that is busy, loads its data or denies PING still repeats its name.
    pub const END: &[u8] = b"*1\r\n$12\r\nweft-renewed\r\n";

    /// The command to send, if it is time for one. If it goes alone, [`answered`](Self::answered) takes its reply, or else [`ends`](Self::ends).
    #[inline]
    pub fn due(&mut self, now: Instant) -> Option<[&str; 3]> {
        if now < self.next_look || self.is_asked() { None } else { self.look(now) }
    }

    #[cold]
    fn look(&mut self, now: Instant) -> Option<[&str; 3]> {
        self.next_look = now + Self::LOOK;
        let token = self.credentials.login().map(|login| (login.username, login.password.recent(now)))?;
        match &self.refused {
            _ if self.accepted.as_ref() == Some(&token) => return None,
            Some((refused, retry)) if *refused == token && now < *retry => return None,
            Some((refused, _)) if *refused == token => self.pause = (self.pause * 2).min(PAUSE.1),
            _ => self.pause = PAUSE.0,
        }
        let (user, password) = &*self.asked.insert(token);
        Some(["AUTH", user.as_deref().unwrap_or("default"), password])
    }

    /// Whether an AUTH waits for its reply.
    pub fn is_asked(&self) -> bool {
        self.asked.is_some() || self.awaits_end
    }

    /// Takes in a `reply` to AUTH or to [`END`](Self::END), and returns whether it is the latter.
    #[cold]
    pub fn ends(&mut self, reply: &[u8]) -> bool {
        if !std::mem::take(&mut self.awaits_end) {
            self.awaits_end = memchr::memmem::find(reply, b"weft-renewed").is_none();
            self.answered(if self.awaits_end { reply } else { b"-WRONGPASS" });
        }
        !self.awaits_end
    }

    /// Takes in the `reply` to AUTH. After one that was buffered for an earlier connection, this one sends its own.
    #[cold]
    pub fn answered(&mut self, reply: &[u8]) {
        if reply.starts_with(b"+OK") {
            (self.accepted, self.refused) = (self.asked.take(), None);
            return;
        }
        self.refused = self.asked.take().map(|token| (token, Instant::now() + self.pause));
        if self.credentials.login().is_some_and(|login| login.password.note_refusal()) {
            // The rest of an error may repeat the password.
            let code: String = reply.iter().skip(1).map(|byte| char::from(*byte)).take_while(char::is_ascii_uppercase).take(20).collect();
            tracing::warn!(code, "a shard refuses the new password; open connections go on with the former one, and try again");
        }
    }
}

/// The pause after a refusal, doubled up to the second value.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_password_is_sent_until_it_is_accepted() {
        let credentials = Credentials::password("one");
        let mut renewal = Renewal::new(&credentials);
        let minute = |count: u64| Instant::now() + Duration::from_secs(60 * count);
        assert_eq!(renewal.due(minute(1)), None);
        credentials.replace(&Credentials::password("two"));
        assert_eq!(renewal.due(minute(2)), Some(["AUTH", "default", "two"]));
        assert_eq!(renewal.due(minute(3)), None);
        renewal.answered(b"-WRONGPASS\r\n");
        assert_eq!(renewal.due(minute(4)), Some(["AUTH", "default", "two"]));
        renewal.answered(b"+OK\r\n");
        assert_eq!(renewal.due(minute(5)), None);
    }
}
