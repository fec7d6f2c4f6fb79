//! The checker compared with the definition: for small histories, good and bad, its verdict must equal that of trying all orders.

use std::cell::Cell;

use proptest::test_runner::TestRunner;

use super::*;

const KEYS: Key = 2;
const CASES: u32 = 4_000;

#[test]
fn the_verdict_is_that_of_trying_all_orders() {
    let (good, bad) = (Cell::new(0), Cell::new(0));
    let mut runner = TestRunner::new(ProptestConfig { cases: CASES, failure_persistence: None, ..ProptestConfig::default() });
    let result = runner.run(&(drafts(), any::<u64>()), |(drafts, seed)| {
        let mut history = history(&drafts, seed);
        if seed % 2 == 0 {
            history = with_set(&history, 1);
        }
        let is_good = has_an_order(&history, &(0..history.len()).collect::<Vec<_>>(), &vec![Vec::new(); KEYS as usize]);
        let count = if is_good { &good } else { &bad };
        count.set(count.get() + 1);
        let report = check(&history);
        prop_assert_eq!(report.is_clean(), is_good, "{}", report);
        Ok(())
    });
    result.unwrap();
    assert!(good.get() > CASES / 5 && bad.get() > CASES / 5, "{} good and {} bad histories say little", good.get(), bad.get());
}

/// Whether some order of the operations `left` explains what they saw, starting from `lists`. It contains all those that happened, and any
/// of those with unknown outcome.
fn has_an_order(history: &[Operation], left: &[usize], lists: &[Vec<Value>]) -> bool {
    if !left.iter().any(|number| history[*number].happened()) {
        return true;
    }
    left.iter().any(|&number| {
        let operation = &history[number];
        let is_next = operation.outcome != Outcome::Failed && !left.iter().any(|other| precedes(&history[*other], operation));
        let mut lists = lists.to_vec();
        let left: Vec<usize> = left.iter().copied().filter(|other| *other != number).collect();
        is_next && explains(operation, &mut lists) && has_an_order(history, &left, &lists)
    })
}

/// Whether `operation` can see what it saw in `lists`; applies its appends to them.
fn explains(operation: &Operation, lists: &mut [Vec<Value>]) -> bool {
    operation.steps.iter().all(|step| match step {
        Step::Append { key, value } => {
            lists[(key & !SET) as usize].push(*value);
            true
        }
        Step::Read { .. } if operation.outcome != Outcome::Ok => true,
        Step::Read { key, seen } if key & SET == 0 => *seen == lists[*key as usize],
        Step::Read { key, seen } => sorted(seen) == sorted(&lists[(key & !SET) as usize]),
    })
}

fn sorted(values: &[Value]) -> Vec<Value> {
    let mut values = values.to_vec();
    values.sort_unstable();
    values
}

/// A random operation: its steps (append or read, and the key), its outcome, its start and its duration.
type Draft = (Vec<(Key, bool)>, (Outcome, bool), (u64, u64));

fn drafts() -> impl Strategy<Value = Vec<Draft>> {
    let steps = prop::collection::vec((0..KEYS, any::<bool>()), 1..4);
    prop::collection::vec((steps, outcomes(), (0..20_u64, 1..20_u64)), 1..5)
}

/// A random history. Its lists grow roughly in the order of `drafts`, and each read sees a random part of them.
fn history(drafts: &[Draft], seed: u64) -> Vec<Operation> {
    let mut random = random(seed);
    let mut lists: Vec<Vec<Value>> = vec![Vec::new(); KEYS as usize];
    let mut history = Vec::new();
    for ((draft, (outcome, applied), (invoked, length)), client) in drafts.iter().zip(0..) {
        let happens = but(*outcome, op(0, ONCE, &[])).happened() || *outcome == Outcome::Unknown && *applied;
        let steps = draft.iter().zip(1..).map(|(&(key, is_append), number)| {
            let value = 10 * client as Value + number;
            let list = &mut lists[key as usize];
            if is_append && happens != (random(30) == 0) {
                let at = if random(10) == 0 { random(list.len() + 1) } else { list.len() };
                list.insert(at, value);
            }
            if is_append { append(key, value) } else { read(key, &[]) }
        });
        let steps: Vec<Step> = steps.collect();
        history.push(but(*outcome, op(client, (*invoked, invoked + length), &steps)));
    }
    for operation in history.iter_mut().filter(|operation| operation.outcome == Outcome::Ok) {
        let own = operation.steps.clone();
        for (index, step) in operation.steps.iter_mut().enumerate() {
            if let Step::Read { key, seen } = step {
                *seen = look(*key, &lists[*key as usize], &own, index, &mut random);
            }
        }
    }
    history.push(finally_all(&lists));
    history
}

/// A random result for the read at `index` of the steps `own`. It is either `list` up to the operation's own earlier appends, or a part of
/// the others' appends.
fn look(key: Key, list: &[Value], own: &[Step], index: usize, random: &mut impl FnMut(usize) -> usize) -> Vec<Value> {
    let is_own = |value: &Value, steps: &[Step]| steps.contains(&append(key, *value));
    let before = list.iter().rposition(|value| is_own(value, &own[..index])).map(|at| at + 1);
    let after = list.iter().position(|value| is_own(value, &own[index..])).unwrap_or(list.len());
    let length = match before {
        Some(before) if random(10) > 0 => before,
        _ if random(10) > 0 => after - random(after + 1).min(random(after + 1)),
        _ => random(list.len() + 1),
    };
    list[..length].to_vec()
}
