//! The text of a finding: the commands of each client with their times and replies, and where the explanations end.

use std::fmt;

use super::SHARDS;
use super::commands::TEXTS;
use super::event::Event;
use super::program::Program;
use crate::support::Reply;

/// A program whose replies no order explains.
pub(super) struct Finding {
    pub(super) seed: u64,
    pub(super) mode: String,
    pub(super) program: Program,
    pub(super) events: Vec<Event>,
    /// The longest order that a plain server confirms.
    pub(super) order: Vec<usize>,
    /// The plain server's replies to the commands that could come next.
    pub(super) next: Vec<(usize, Vec<Reply>)>,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "no order of these commands explains their replies ({} shards, WEFT_ORDERS_SEED={})", self.mode, self.seed)?;
        let keys = self.program.keys.iter().enumerate().map(|(place, key)| format!("{key} on shard {}", place % SHARDS));
        writeln!(f, "{}", keys.collect::<Vec<_>>().join(", "))?;
        for client in 0..=self.program.clients.len() {
            match self.program.doors.get(client) {
                Some(door) => writeln!(f, "client {client}, through weft {door}{}", if self.program.resp3 { ", RESP3" } else { "" })?,
                None => writeln!(f, "at the end")?,
            }
            let own = |(_, event): &(usize, &Event)| event.client == client && !event.commands.is_empty();
            for (number, event) in self.events.iter().enumerate().filter(own) {
                let [from, to] = [event.invoked, event.completed].map(|time| time.as_secs_f64() * 1_000.0);
                let replies: Vec<String> = event.replies.iter().map(|reply| reply.as_ref().map_or("anything".to_owned(), show)).collect();
                writeln!(f, "  #{number:<3} {from:8.3} to {to:8.3} ms  {}", exchange(event, &replies))?;
            }
        }
        let order: Vec<String> =
            self.order.iter().filter(|number| !self.events[**number].commands.is_empty()).map(|number| format!("#{number}")).collect();
        writeln!(f, "a plain server answers the same as far as {}; then it says", order.join(" "))?;
        for (number, replies) in &self.next {
            writeln!(f, "  #{number:<3} {}", exchange(&self.events[*number], &replies.iter().map(show).collect::<Vec<_>>()))?;
        }
        let is_used = |text: &&&str| self.events.iter().any(|event| event.commands.iter().flatten().any(|word| word == **text));
        TEXTS.iter().enumerate().filter(|(_, text)| is_used(text)).try_for_each(|(number, text)| writeln!(f, "@{number} is {text}"))
    }
}

/// The commands with their replies. A transaction has only its last reply.
fn exchange(event: &Event, replies: &[String]) -> String {
    let word = |word: &String| TEXTS.iter().position(|text| text == word).map_or(word.clone(), |number| format!("@{number}"));
    let commands: Vec<String> = event.commands.iter().map(|command| command.iter().map(word).collect::<Vec<_>>().join(" ")).collect();
    if event.ends_watch() {
        return format!("{}: {}", commands.join("; "), replies.last().map_or("", String::as_str));
    }
    let pairs: Vec<String> = commands.iter().zip(replies).map(|(command, reply)| format!("{command}: {reply}")).collect();
    pairs.join("; ")
}

/// A reply on one line, in the style of redis-cli.
fn show(reply: &Reply) -> String {
    let list = |items: &[Reply]| items.iter().map(show).collect::<Vec<_>>().join(" ");
    match reply {
        Reply::Integer(number) => number.to_string(),
        Reply::Bulk(bytes) => format!("{:?}", String::from_utf8_lossy(bytes)),
        Reply::Nil | Reply::NilArray => "nil".to_owned(),
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => format!("[{}]", list(items)),
        Reply::Map(pairs) => {
            format!("{{{}}}", pairs.iter().map(|(key, value)| list(&[key.clone(), value.clone()])).collect::<Vec<_>>().join(" "))
        }
        Reply::Error(text) if text.starts_with("WRONGTYPE") => "WRONGTYPE".to_owned(),
        Reply::Simple(text) | Reply::Error(text) | Reply::Double(text) => text.clone(),
        other => format!("{other:?}"),
    }
}
