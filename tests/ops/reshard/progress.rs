//! A reshard has one figure of progress for all of its steps.

use super::*;
use crate::support::Administered;

/// The percentage and the seconds left in each line of progress.
fn figures(log: &str) -> Vec<(usize, usize)> {
    let parse = |line: &str| {
        let (percent, rest) = line.split_once("% done, ")?;
        let (left, unit) = rest.split_once(' ')?;
        Some((percent.parse().ok()?, left.parse::<usize>().ok()? * if unit.starts_with("min") { 60 } else { 1 }))
    };
    log.lines().filter_map(parse).collect()
}

#[test]
fn the_time_left_covers_all_steps_and_a_resumed_reshard_keeps_its_percentage() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let admin = Administered::start(&shards);
    fill(&mut admin.weft.client());
    let operator = Operator::of(&shards);
    // Four steps copy half of the keys, and delete as many.
    let mut run = operator.until("reshard --remove s1 --rate 50 --hold-ms 5000", "4096 of 8192 slots");
    run.kill();
    let told = figures(&run.log());
    assert!(told.len() > 1 && told.is_sorted_by_key(|(percent, _)| *percent), "{}", run.log());
    for (percent, left) in told {
        let least = FILLED * (100 - percent) / 100 / 50;
        assert!(percent <= 50 && left > least / 2, "{}", run.log());
    }

    let overview: serde_json::Value = serde_json::from_str(&admin.answer_to("GET /console.json", "Host: localhost\r\n").2).unwrap();
    assert!(overview["reshard"]["percent"].as_u64() >= Some(25), "{overview}");
    let resumed = operator.until("reshard --resume", " left (");
    assert!(figures(&resumed.log())[0].0 >= 37, "{}", resumed.log());
}
