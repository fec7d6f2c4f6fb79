//! The three cases in which `docs/guarantees.md` lets WATCH differ from a single server. Every other EXEC has to be explained.

use super::event::Event;
use crate::support::Reply;

/// Takes the requirement from each EXEC among `events` that one of these cases concerns. `keys` are those of the program.
pub(super) fn excuse(events: &mut [Event], keys: &[String]) {
    for first in 0..events.len() {
        let watch = &events[first];
        let ends = |later: &usize| watch.watches() && events[*later].client == watch.client && events[*later].ends_watch();
        let Some(last) = (first..events.len()).find(ends) else { continue };
        let (exec, watched) = (&events[last], &watch.commands[0][1..]);
        let is_transaction =
            |event: &Event| event.ends_watch() || event.commands.iter().flatten().filter(|word| keys.contains(word)).count() > 1;
        let meanwhile = events.iter().enumerate().filter(|(number, event)| {
            ![first, last].contains(number) && watch.invoked <= event.completed && event.invoked <= exec.completed && is_transaction(event)
        });
        let commands = meanwhile.flat_map(|(_, event)| event.commands.iter().map(move |command| (event, command)));
        let mut commands = commands.filter(|(_, command)| command.iter().any(|word| watched.contains(word)));
        if exec.is_broken() {
            if commands.any(|(event, command)| UNWATCHED.contains(&command[0].as_str()) || exec.invoked <= event.completed) {
                (events[last].commands, events[last].replies) = (vec![vec!["UNWATCH".to_owned()]], vec![Some(Reply::ok())]);
            }
        } else if commands.any(|(_, command)| ["ZADD", "LTRIM"].contains(&command[0].as_str())) {
            (events[first].commands, events[first].replies) = (Vec::new(), Vec::new());
        }
    }
}

/// These write a stream, and break no watch on a single server.
const UNWATCHED: [&str; 5] = ["XREADGROUP", "XACK", "XAUTOCLAIM", "XGROUP", "XSETID"];
