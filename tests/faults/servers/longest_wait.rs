//! No request waits longer for a failing shard than `weft check` says.

use std::time::Instant;

use super::*;
use crate::support::{Operator, in_tests};

#[derive(Clone, Copy, Debug)]
enum Failure {
    Frozen,
    WritesPaused,
}

/// `setup` with the settings that the manual gives to clients which wait for three seconds.
fn with_recipe(mut setup: Setup) -> Setup {
    let page = std::fs::read_to_string(in_tests("../docs/use/clients.md")).unwrap();
    let recipe = page.split_once("```yaml\n").and_then(|(_, rest)| rest.split_once("```")).expect("a recipe").0;
    let mut section = "";
    for line in recipe.lines() {
        match line.trim().split_once(": ") {
            Some((key, value)) => setup = setup.set(&format!("{section}.{key}"), value),
            None => section = line.trim_end_matches(':'),
        }
    }
    setup
}

/// The figure that `weft check` prints for the file of `weft`.
fn longest_wait(weft: &Weft) -> Duration {
    let mut run = Operator::begin_in(weft.folder(), "check --config proxy.yaml");
    run.must_succeed(crate::support::PATIENCE);
    let printed = run.log();
    let (_, figure) = printed.split_once("waits for up to ").expect("the longest wait");
    Duration::from_millis(figure.split(' ').next().unwrap().parse().unwrap())
}

/// Requests of each kind that need the first shard. Each has keys of its own.
fn requests(shards: &Shards) -> Vec<String> {
    let templates = [
        "GET <unhealthy>",
        "INCR <unhealthy>",
        "MGET <unhealthy> <healthy>",
        "MSET <unhealthy> 1 <healthy> 1",
        "COPY <healthy> <unhealthy> REPLACE",
        "WATCH <unhealthy> <healthy>",
        "EVAL return(redis.call('INCR',KEYS[1])) 1 <unhealthy>",
        "EVAL return(redis.call('INCR',ARGV[1])) 1 <healthy> <unhealthy>",
        "SPUBLISH <unhealthy> message",
        "SCRIPT LOAD return(1)",
        "DBSIZE",
    ];
    let request = |(number, template): (usize, &&str)| {
        let [unhealthy, healthy] = [0, 1].map(|shard| shards.key_on(shard, &format!("k{number}:")));
        template.replace("<unhealthy>", &unhealthy).replace("<healthy>", &healthy)
    };
    templates.iter().enumerate().map(request).collect()
}

fn must_answer_in_time(shards: &mut Shards, weft: &Weft, failure: Failure) {
    let limit = longest_wait(weft);
    let mut clients = Vec::from_iter(requests(shards).into_iter().map(|request| (weft.client(), request)));
    for (client, request) in &mut clients {
        client.call(request);
    }
    match failure {
        Failure::Frozen => shards.server(0).process().pause(),
        Failure::WritesPaused => shards.servers()[0].client().must_ok("CLIENT PAUSE 600000 WRITE"),
    }
    std::thread::scope(|scope| {
        for (client, request) in &mut clients {
            scope.spawn(move || {
                // The second request finds a shard that is known to be unhealthy.
                for _ in 0..2 {
                    let start = Instant::now();
                    let reply = client.call(request);
                    assert!(start.elapsed() <= limit, "{failure:?}: {request} got {reply:?} after {:?} of {limit:?}", start.elapsed());
                }
            });
        }
    });
}

#[test]
fn the_recipe_of_the_manual_answers_within_three_seconds() {
    for mode in Mode::ALL {
        for failure in [Failure::Frozen, Failure::WritesPaused] {
            let mut shards = Shards::start(mode, Flavor::main(), 2);
            let weft = with_recipe(Weft::setup(&shards).with_shipped_times()).start();
            assert!(longest_wait(&weft) < Duration::from_secs(3));
            must_answer_in_time(&mut shards, &weft, failure);
        }
    }
}

#[test]
fn the_figure_follows_the_setting_that_decides() {
    for (setting, millis) in [("transactions.patience_ms", 3000), ("upstream.reply_timeout_ms", 800)] {
        let mut shards = static_shards(2);
        let weft = with_recipe(Weft::setup(&shards).with_shipped_times()).set(setting, millis).start();
        must_answer_in_time(&mut shards, &weft, Failure::Frozen);
    }
}

#[test]
fn the_manual_has_the_figure_of_the_defaults() {
    let shards = static_shards(1);
    let figure = longest_wait(&Weft::setup(&shards).with_shipped_times().start());
    let page = std::fs::read_to_string(in_tests("../docs/use/clients.md")).unwrap();
    assert!(page.contains(&format!(" {} s", figure.as_secs_f64())), "{figure:?}");
}
