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

/// The percentage and the number of moved keys that the console shows.
fn in_console(admin: &Administered) -> (Option<usize>, u64) {
    let overview: serde_json::Value = serde_json::from_str(&admin.answer_to("GET /console.json", "Host: localhost\r\n").2).unwrap();
    let reshard = &overview["reshard"];
    (reshard["percent"].as_u64().map(|percent| percent as usize), reshard["keys"].as_u64().unwrap())
}

/// Adds [`TAGGED`] keys with one hash tag, which is in one of `slots`.
fn fill_one_tag(client: &mut Client, slots: std::ops::Range<usize>) {
    let tag = key_in(slots, "tag");
    let pairs = Vec::from_iter((0..TAGGED).map(|number| format!("{{{tag}}}{number} 1")));
    client.must_ok(&format!("MSET {}", pairs.join(" ")));
}

const TAGGED: usize = 6000;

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

    let (percent, keys) = in_console(&admin);
    assert!(percent.is_none() && run.log().contains(&format!("4096 of 8192 slots and {keys} keys")), "{percent:?}, {keys}: {}", run.log());
    let resumed = operator.until("reshard --resume", " left (");
    assert!(figures(&resumed.log())[0].0 >= 37, "{}", resumed.log());
}

#[test]
fn the_time_left_counts_the_keys_of_a_large_hash_tag_in_any_step() {
    // The tag moves in the first or in the last of four steps.
    for slots in [8192..10240, 14336..16384] {
        let shards = Shards::fixed(Flavor::main(), 2);
        let weft = Weft::setup(&shards).start();
        fill(&mut weft.client());
        fill_one_tag(&mut weft.client(), slots);

        let operator = Operator::of(&shards);
        let run = operator.until("reshard --remove s1 --rate 50", " left (");
        let (_, left) = figures(&run.log())[0];
        let expected = 2 * (TAGGED + FILLED / 2) / 50;
        assert!((expected / 2..expected * 2).contains(&left), "{}", run.log());
    }
}

#[test]
fn a_resumed_reshard_counts_the_keys_that_have_moved_and_not_their_slots() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).start();
    fill(&mut weft.client());
    fill_one_tag(&mut weft.client(), 14336..16384);
    let operator = Operator::of(&shards);
    // Three of four steps move a tenth of the keys, and the last one takes a minute.
    operator.until("reshard --remove s1 --rate 200 --hold-ms 5000", "6144 of 8192 slots").kill();

    let resumed = operator.until("reshard --resume", " left (");
    let (percent, _) = figures(&resumed.log())[0];
    assert!((8..30).contains(&percent), "{}", resumed.log());
}

#[test]
fn the_console_follows_the_percentage_of_the_terminal_within_a_phase() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let admin = Administered::start(&shards);
    fill(&mut admin.weft.client());
    let operator = Operator::of(&shards);
    // The only step copies half of the keys, which takes 50 s.
    let run = operator.until("reshard --affinity k:* --rate 20", " left (");
    let (first, _) = figures(&run.log())[0];
    eventually(3 * PATIENCE, "the console is beyond the first figure", || in_console(&admin).0 > Some(first));

    let shown = in_console(&admin).0.unwrap();
    eventually(PATIENCE, "the terminal is as far", || figures(&run.log()).iter().any(|(percent, _)| *percent >= shown));
    assert!(shown < 45 && !run.log().contains("clients were held"), "{shown}: {}", run.log());
}
