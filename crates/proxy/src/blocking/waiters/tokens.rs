//! The tokens that a waiting client holds.
//!
//! A token reaches a client by way of each of its keys. The client holds it once all the same, or the tokens would multiply with each client
//! that passes them on. A client waits for one token at a time, and tokens that nobody waits for are dropped before the set grows. So a set
//! is never much larger than the number of clients.

use std::sync::Arc;

use foldhash::HashMap;
use tokio::sync::oneshot;

/// Held by the clients that have yet to try because of one write. The writer waits at the other end until all clones are dropped.
pub(crate) type WakeToken = Arc<oneshot::Sender<()>>;

/// A set of tokens, by their addresses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tokens(HashMap<usize, WakeToken>);

impl Tokens {
    /// Adds those of `other`. That takes as long as the smaller set is large.
    pub(crate) fn add(&mut self, mut other: Self) {
        if other.0.len() > self.0.len() {
            std::mem::swap(self, &mut other);
        }
        if self.0.len() + other.0.len() > self.0.capacity() {
            self.0.retain(|_, token| !token.is_closed());
        }
        self.0.extend(other.0);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl From<WakeToken> for Tokens {
    fn from(token: WakeToken) -> Self {
        Self([(Arc::as_ptr(&token).addr(), token)].into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_held_once_and_not_long_after_its_writer_has_left() {
        let (token, _writer) = oneshot::channel();
        let mut tokens = Tokens::from(WakeToken::new(token));
        tokens.add(tokens.clone());
        assert_eq!(tokens.len(), 1);
        (0..1000).for_each(|_| tokens.add(WakeToken::new(oneshot::channel().0).into()));
        assert!(tokens.len() < 8);
    }
}
