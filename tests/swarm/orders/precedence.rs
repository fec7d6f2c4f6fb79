//! Which requests of a pipeline must take effect in the order sent: the rules of `pipeline_order`.

use super::commands::{Command, Keys, each};
use super::limits::Circumstances;
use super::play::{Request, What};
use super::program::Program;
use crate::support::Reply;
use crate::swarm::told;
use crate::swarm::world::Order;

/// What the rules ask about a request.
pub(super) struct Traits {
    class: Class,
    /// The keys that it names. A script names those that it declares.
    named: Keys,
    participants: Vec<usize>,
    is_write: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Class {
    /// A command of one participant. `wakes` says whether it can wake a blocked client.
    Plain {
        wakes: Option<bool>,
    },
    /// A script, a MULTI, or a command over participants.
    Compound,
    Message,
}

impl Traits {
    /// `None` if `request` has no place in its pipeline's order: it uses no key, or was refused whatever the data are.
    pub(super) fn of(request: &Request, program: &Program, known: &Circumstances<'_>) -> Option<Self> {
        let commands = request.commands();
        let watches = if let What::Exec(_, watches) = &request.what { &watches[..] } else { &[] };
        let named = commands.iter().map(declared).chain(watches.iter().map(|watch| watch.keys)).fold(0, |keys, more| keys | more);
        let mut participants: Vec<usize> = each(named).map(|key| known.participant_of(&program.keys[key])).collect();
        participants.dedup();
        let class = match &request.what {
            What::Heard(_) => Class::Message,
            _ if commands.iter().all(|command| command.keys() == 0) => return None,
            _ if matches!(&request.reply, Some(Reply::Error(text)) if ["EXECABORT", "NOSCRIPT"].contains(&told::code(text))) => {
                return None;
            }
            _ if participants.len() > 1 && known.keeps_participants_apart() => Class::Compound,
            What::One(command) if !command.is_script() => Class::Plain { wakes: wakes(command) },
            _ => Class::Compound,
        };
        let is_write = commands.iter().any(|command| command.writes() != 0 && command.all().all(|one| one.name() != "PFCOUNT"));
        Some(Self { class, named, participants, is_write })
    }

    /// Whether a `later` request of the same pipeline must take effect after this one.
    pub(super) fn precedes(&self, later: &Self, order: Order, known: &Circumstances<'_>) -> bool {
        match (order, self.class, later.class) {
            (_, Class::Message, class) => class == Class::Message && known.keeps_messages_in_order(),
            (Order::None, ..) => self.named & later.named != 0,
            (Order::All, ..) => true,
            (_, _, Class::Message) => self.is_write,
            (_, Class::Compound, _) | (_, _, Class::Compound) => true,
            (Order::Transactions, Class::Plain { wakes: Some(false) }, Class::Plain { wakes: Some(true) }) if self.is_write => true,
            _ => self.participants.iter().any(|own| later.participants.contains(own)),
        }
    }
}

fn declared(command: &Command) -> Keys {
    let count = command.word(2).parse().ok().filter(|_| command.is_script()).unwrap_or(usize::MAX);
    command.key_list().take(count).fold(0, |keys, key| keys | 1 << key)
}

/// Whether `command` can give a blocked client an element. `None` if that depends on its options or on the data.
fn wakes(command: &Command) -> Option<bool> {
    const PARTS: [&str; 11] = ["PUSH", "MOVE", "STORE", "RENAME", "COPY", "SORT", "GEO", "LINSERT", "ZINCRBY", "XGROUP", "XSETID"];
    match command.name() {
        "LPUSH" | "RPUSH" | "ZADD" | "XADD" => Some(true),
        name if PARTS.iter().any(|part| name.contains(part)) => None,
        _ => Some(false),
    }
}
