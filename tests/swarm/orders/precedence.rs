//! Which requests of a pipeline must take effect in the order sent: the rules of `pipeline_order`.

use super::commands::{Command, Keys};
use super::limits::Circumstances;
use super::play::{Request, What};
use crate::support::Reply;
use crate::swarm::told;
use crate::swarm::world::Order;

/// What the rules ask about a request.
pub(super) struct Traits {
    is_message: bool,
    /// The keys that it names. A script names those that it declares.
    named: Keys,
}

impl Traits {
    /// `None` if `request` has no place in its pipeline's order: it uses no key, or was refused whatever the data are.
    pub(super) fn of(request: &Request) -> Option<Self> {
        let commands = request.commands();
        let watches = if let What::Exec(_, watches) = &request.what { &watches[..] } else { &[] };
        let named = commands.iter().map(declared).chain(watches.iter().map(|watch| watch.keys)).fold(0, |keys, more| keys | more);
        let is_message = matches!(request.what, What::Heard(_));
        let is_refused = matches!(&request.reply, Some(Reply::Error(text)) if ["EXECABORT", "NOSCRIPT"].contains(&told::code(text)));
        let has_keys = commands.iter().any(|command| command.keys() != 0);
        (is_message || has_keys && !is_refused).then_some(Self { is_message, named })
    }

    /// Whether a `later` request of the same pipeline must take effect after this one.
    pub(super) fn precedes(&self, later: &Self, order: Order, known: &Circumstances<'_>) -> bool {
        if self.is_message {
            return later.is_message && known.keeps_messages_in_order();
        }
        order == Order::All || self.named & later.named != 0
    }
}

fn declared(command: &Command) -> Keys {
    let count = command.word(2).parse().ok().filter(|_| command.is_script()).unwrap_or(usize::MAX);
    command.key_list().take(count).fold(0, |keys, key| keys | 1 << key)
}
