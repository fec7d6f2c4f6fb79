//! Two clients that only read, through the weft after that of the longest pipelines. One reads now and then, the other at each message.
//!
//! A program's channel has the name of its first key.

use std::net::Shutdown;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use super::{Actor, Request, What};
use crate::support::{Client, Reply};
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::orders::commands::Word;
use crate::swarm::orders::program::Program;
use crate::swarm::stage::Stage;

/// Runs `clients` beside the observers, and returns the requests of all.
pub(super) fn beside(program: &Program, stage: &Stage<'_>, clients: impl FnOnce() -> Vec<Request>) -> Vec<Request> {
    let weft_index = (program.clients[0].0 + 1) % stage.world.wefts();
    let [mut poller, mut listener] = [1, 2].map(|number| Actor::new(stage, program, program.clients.len() + number, weft_index));
    let subscriber = subscribe(program, stage, weft_index);
    let socket = subscriber.as_ref().map(|client| client.stream().try_clone().unwrap());
    let (mut requests, heard) = std::thread::scope(|scope| {
        let ((running, ended), poller) = (channel::<()>(), &mut poller);
        scope.spawn(move || {
            // The pauses grow, so that some looks are left while an event holds a pipeline up.
            let goes_on = |count: u64| ended.recv_timeout(Duration::from_micros(200 * count * count)) == Err(RecvTimeoutError::Timeout);
            (0..).zip(&program.looks).take_while(|(count, _)| goes_on(*count)).for_each(|(_, look)| poller.take(look));
        });
        let heard = scope.spawn(|| subscriber.map(|client| listen(client, &mut listener)).unwrap_or_default());
        let requests = clients();
        drop(running);
        // Only without faults does each message arrive.
        let is_closing = stage.world.is_calm() && Actor::insist(stage, &[vec![b"PUBLISH", &program.keys[0][..], LAST.as_bytes()]]).is_ok();
        drop(socket.filter(|_| !is_closing).map(|socket| socket.shutdown(Shutdown::Both)));
        (requests, heard.join().expect("a listener does not fail"))
    });
    requests.iter_mut().for_each(|request| note_arrival(request, &heard, stage));
    requests.into_iter().chain(poller.requests).chain(listener.requests).collect()
}

fn subscribe(program: &Program, stage: &Stage<'_>, weft_index: usize) -> Option<Client> {
    let mut line = stage.connect(weft_index, &[])?;
    line.call(&[vec![b"SUBSCRIBE", &program.keys[0][..]]]).pop()?.0.items()?;
    Some(line.into_client())
}

/// The text of each message, and a moment after its arrival.
fn listen(mut client: Client, reader: &mut Actor<'_>) -> Vec<(String, Duration)> {
    let (mut heard, mut looks) = (Vec::new(), reader.program.looks.iter().rev().step_by(2));
    reader.connect();
    while let Some(text) = client.try_receive().ok().and_then(|message| message.items()?.last()?.text()) {
        heard.push((text.clone(), reader.stage.now()));
        if text == LAST {
            break;
        }
        looks.next().into_iter().for_each(|look| reader.take(look));
    }
    heard
}

/// If `request` has published a message, gives it the moment at which that was `heard`.
fn note_arrival(request: &mut Request, heard: &[(String, Duration)], stage: &Stage<'_>) {
    let What::One(command) = &request.what else { return };
    if command.name() != "PUBLISH" || command.words[1] != Word::Name(0) || request.has_met_fault() {
        return;
    }
    let moments: Vec<Duration> = heard.iter().filter(|(text, _)| text == command.word(2)).map(|(_, moment)| *moment).collect();
    if heard.last().is_some_and(|(text, _)| text == LAST) && (moments.len() != 1 || request.reply != Some(Reply::Integer(1))) {
        let evidence = format!("{} was answered {:?}, and its only subscriber has heard {heard:?}", command.word(2), request.reply);
        stage.report(Finding::new(Kind::Unexplained, "PUBLISH", evidence));
    }
    if let Some(moment) = moments.first() {
        request.what = What::Heard(*moment);
    }
}

const LAST: &str = "last";
