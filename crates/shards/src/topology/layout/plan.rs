//! From one layout to the next: which slots a reshard moves, and in which steps.
//!
//! New affinity rules take one step of their own, because the keys of a new group come from all slots and must meet at one moment.

use weft_redis::slot::SLOT_COUNT;
use weft_settings::affinity::{Edit, Rule};
use weft_settings::config::StaticShard;

use super::{Layout, Member, Phase, Ranges, Reshard, Step, ranges};

/// What an operator asks for.
#[derive(Clone, Debug, Default)]
pub struct Change {
    /// New shards. Each gets an average share.
    pub add: Vec<StaticShard>,
    /// The names of shards that give all of their slots away.
    pub remove: Vec<String>,
    /// The shares of shards by name; 1 for the others. Without any, the shards keep their proportions.
    pub weights: Vec<(String, u16)>,
    /// The affinity rules to add and to remove.
    pub affinity: Edit,
}

impl Layout {
    /// The next epoch, with the reshard changed by `change`.
    #[must_use]
    pub fn with(&self, change: impl FnOnce(&mut Reshard)) -> Self {
        let mut next = Self { epoch: self.epoch + 1, ..self.clone() };
        next.reshard.as_mut().map(change);
        next
    }

    /// The next epoch, with the step or the migration's switch in `phase`.
    #[must_use]
    pub fn in_phase(&self, phase: Phase) -> Self {
        let mut next = self.with(|reshard| reshard.step.iter_mut().for_each(|step| step.phase = phase));
        next.migration.iter_mut().for_each(|migration| migration.switch = Some(phase));
        next
    }

    /// The next epoch, for another `mover`. A switch that has begun is given up.
    #[must_use]
    pub fn for_mover(&self, mover: u64) -> Self {
        let mut next = if self.is_switching() { self.in_phase(Phase::Copying) } else { self.with(|_| {}) };
        next.reshard.iter_mut().for_each(|reshard| reshard.mover = mover);
        next.migration.iter_mut().for_each(|migration| (migration.mover, migration.switch) = (mover, None));
        next
    }

    /// The next epoch, in which `change` begins. Only shards above their share give slots away, and only those below it get some.
    ///
    /// # Errors
    /// Why the change is not possible.
    pub fn planned(&self, change: &Change) -> Result<Self, String> {
        let mut next = self.with(|_| {});
        for (number, shard) in (0..).zip(&change.add) {
            if next.member(&shard.name).is_some() {
                return Err(format!("there is a shard `{}` already", shard.name));
            }
            next.removed.retain(|name| *name != shard.name);
            next.members.push(Member::new(next.new_id(number), shard, Ranges::new()));
        }
        let weights = next.weights(change)?;
        let (total, mut sum, mut given) = (weights.iter().sum::<usize>(), 0, 0);
        let (mut kept, mut spare) = (Vec::new(), Vec::new());
        for (member, weight) in next.members.iter().zip(weights) {
            sum += weight;
            let share = (sum * usize::from(SLOT_COUNT) + total / 2) / total - given;
            given += share;
            if share == 0 && weight > 0 {
                return Err(format!("`{}` would get no slot", member.name));
            }
            // The highest go, so that slot 0 stays with its channels and its scripts.
            let mut slots: Vec<u16> = each(&member.slots).collect();
            spare.extend(slots.drain(share.min(slots.len())..));
            kept.push((slots, share));
        }
        let mut spare = spare.into_iter();
        for (member, (mut slots, share)) in next.members.iter_mut().zip(kept) {
            slots.extend(spare.by_ref().take(share - slots.len()));
            slots.sort_unstable();
            member.goal = ranges(slots);
        }
        let rules = self.affinity.as_deref().unwrap_or_default();
        let affinity = Some(change.affinity.apply(rules)?).filter(|goal| goal.as_slice() != rules);
        if affinity.is_some() {
            next.rules_epoch.get_or_insert(next.epoch);
        }
        next.reshard = Some(Reshard { slots: next.slots_to_move().len(), affinity, ..Reshard::default() });
        Ok(next)
    }

    /// The layout after the loss of some shards. They get other ids, so that no proxy uses their former servers again. Those that are
    /// `gone` become [vacant](Self::is_vacant), and the caller gives it to the servers of the `emptied` ones.
    #[must_use]
    pub fn after_loss(&self, gone: &[String], emptied: &[String]) -> Self {
        let mut next = Self { epoch: self.epoch + EPOCH_LEAP, ..self.for_mover(0) };
        let first_id = next.new_id(0);
        for (member, number) in next.members.iter_mut().zip(0..) {
            if gone.contains(&member.name) {
                member.id = first_id + number;
            } else if emptied.contains(&member.name) {
                member.id = first_id + number - u64::from(SLOT_COUNT);
            }
        }
        next
    }

    /// Whether this epoch has declared `member` lost, so that a server without a layout may take its place. No other epoch gives a member
    /// both a new id and slots.
    pub fn is_vacant(&self, member: &Member) -> bool {
        member.id / u64::from(SLOT_COUNT) == self.epoch && !member.slots.is_empty()
    }

    /// The id of the member with this `number` among those that this epoch adds.
    pub(super) fn new_id(&self, number: u64) -> u64 {
        self.epoch * u64::from(SLOT_COUNT) + number
    }

    fn weights(&self, change: &Change) -> Result<Vec<usize>, String> {
        let mut named = change.remove.iter().chain(change.weights.iter().map(|(name, _)| name));
        if let Some(name) = named.find(|name| self.member(name).is_none()) {
            return Err(format!("there is no shard `{name}`"));
        }
        let count = self.members.len() - change.add.len();
        let present = |index: usize| match self.pool.as_ref().filter(|(pool, _)| pool.servers.len() == count) {
            Some((pool, _)) => pool.servers[index].1 as usize,
            None => each(&self.members[index].slots).count(),
        };
        // A shard that replaces another one takes over exactly its slots.
        let leaving = (0..count).filter(|index| change.remove.contains(&self.members[*index].name));
        let mut replaced = leaving.filter(|_| change.remove.len() == change.add.len());
        let weight = |(index, member): (usize, &Member)| match change.weights.iter().find(|(name, _)| *name == member.name) {
            _ if change.remove.contains(&member.name) => 0,
            Some((_, weight)) => usize::from(*weight),
            None if !change.weights.is_empty() => 1,
            None if index < count => present(index) * count,
            None => replaced.next().map_or_else(|| (0..count).map(present).sum(), |other| present(other) * count),
        };
        let weights: Vec<usize> = self.members.iter().enumerate().map(weight).collect();
        match weights.len() {
            _ if weights.iter().all(|weight| *weight == 0) => Err("no shard would be left".into()),
            1001.. => Err("there would be more than 1000 shards".into()),
            _ => Ok(weights),
        }
    }

    /// The slots whose keys are not at their goal yet. Those that twemproxy's placement still has come first.
    pub fn slots_to_move(&self) -> Vec<u16> {
        let first = self.pool.as_ref().map_or(SLOT_COUNT, |(_, first)| *first);
        let given = self.members.iter().flat_map(|member| each(&member.slots).filter(|slot| *slot < first && !has(&member.goal, *slot)));
        (first..SLOT_COUNT).chain(given).collect()
    }

    /// The rules that the next switch brings. They come before slots move, so that the keys of a single server move only once. But they
    /// wait for the end of twemproxy's placement, which knows no rules.
    pub fn next_rules(&self) -> Option<&[Rule]> {
        let reshard = self.reshard.as_ref().filter(|reshard| !reshard.is_cancelled && reshard.affinity != self.affinity)?;
        reshard.affinity.as_deref().filter(|_| self.pool.is_none())
    }

    /// About how many steps have yet to take slots from `member`.
    pub fn steps_from(&self, member: &Member) -> usize {
        let first = self.pool.as_ref().map_or(SLOT_COUNT, |(_, first)| *first);
        let given = each(&member.slots).filter(|slot| *slot < first && !has(&member.goal, *slot));
        (first..SLOT_COUNT).len().div_ceil(STEP_SLOTS) + given.count().div_ceil(STEP_SLOTS)
    }

    /// The next epoch after a step: another step, or the end of the reshard.
    #[must_use]
    pub fn stepped(&self) -> Self {
        if self.next_rules().is_some() {
            let owners = Vec::from_iter(self.members.iter().filter(|member| !member.slots.is_empty()).map(|member| member.name.clone()));
            let step = Step { slots: ranges(0..SLOT_COUNT), sources: owners.clone(), targets: owners, phase: Phase::Copying };
            return self.with(|reshard| reshard.step = Some(step));
        }
        let slots = if self.reshard.as_ref().is_some_and(|reshard| reshard.is_cancelled) { Vec::new() } else { self.slots_to_move() };
        let Some(&first) = slots.first() else {
            return Self { reshard: None, ..self.with(|_| {}).without_idle_members().without_needless_rules() };
        };
        let (sources, within): (Vec<&Member>, _) = match &self.pool {
            Some((pool, _)) => (self.members.iter().take(pool.servers.len()).collect(), None),
            None => {
                let owner = self.members.iter().find(|member| has(&member.slots, first));
                (owner.into_iter().collect(), owner)
            }
        };
        let is_taken = |slot: &u16| *slot >= first && within.is_none_or(|owner| has(&owner.slots, *slot));
        let slots = ranges(slots.into_iter().take_while(is_taken).take(STEP_SLOTS));
        let targets = self.members.iter().filter(|member| each(&slots).any(|slot| has(&member.goal, slot))).collect();
        let [sources, targets] = [sources, targets].map(|members| members.iter().map(|member| member.name.clone()).collect());
        self.with(|reshard| reshard.step = Some(Step { slots, sources, targets, phase: Phase::Copying }))
    }

    /// What follows a fenced step or migration whose `keys` are all at their targets.
    #[must_use]
    pub fn switched(&self, keys: u64) -> Self {
        // Two epochs, so that it wins if a failover makes the decider forget it and give the switch up.
        let mut next = self.in_phase(Phase::Cleaning).with(|reshard| reshard.keys += keys);
        (next.drained, next.switches) = (self.fence(), self.switches + 1);
        next.swap_sides();
        let Some(step) = self.step() else { return next };
        if let Some(rules) = self.next_rules() {
            return Self { affinity: Some(rules.to_vec()), ..next };
        }
        for Member { slots, goal, .. } in &mut next.members {
            *slots = ranges((0..SLOT_COUNT).filter(|slot| has(if has(&step.slots, *slot) { goal } else { slots }, *slot)));
        }
        let behind = step.slots.last().map_or(0, |last| last.end() + 1);
        next.pool = next.pool.take().filter(|_| behind < SLOT_COUNT).map(|(pool, _)| (pool, behind));
        next
    }

    /// The next epoch, in which all keys stay where they are, and only copies are left to delete.
    #[must_use]
    pub fn cancelled(&self) -> Self {
        let mut next = self.in_phase(Phase::Cleaning);
        next.members.iter_mut().for_each(|member| member.goal = member.slots.clone());
        next.reshard.iter_mut().for_each(|reshard| reshard.is_cancelled = true);
        // A new shard that has died must not keep this from ending.
        if self.step().is_some_and(|step| step.phase == Phase::Cleaning) { next } else { next.without_idle_members() }
    }

    /// The same without owners for the slots of its step, for a proxy that cannot learn whether they have moved.
    #[must_use]
    pub fn in_doubt(&self) -> Self {
        let mut layout = self.clone();
        for member in &mut layout.members {
            member.slots = ranges(each(&member.slots).filter(|slot| self.step().is_none_or(|step| !has(&step.slots, *slot))));
        }
        layout
    }

    fn without_idle_members(mut self) -> Self {
        let pooled = self.pool.as_ref().map_or(0, |(pool, _)| pool.servers.len());
        self.switches += u64::from(self.members[pooled..].iter().any(|member| member.slots.is_empty()));
        self.removed.extend(self.members.extract_if(pooled.., |member| member.slots.is_empty()).map(|member| member.name));
        self
    }
}

impl Step {
    /// Whether `shard` is one of its sources or targets.
    pub fn involves(&self, shard: &str) -> bool {
        self.sources.iter().chain(&self.targets).any(|name| name == shard)
    }

    /// Whether `slot` is among its slots.
    pub fn has(&self, slot: weft_redis::slot::Slot) -> bool {
        has(&self.slots, slot.index() as u16)
    }
}

/// A lost server may have decided some epochs that no other has heard of. They must not win if it comes back.
const EPOCH_LEAP: u64 = 1000;

fn each(ranges: &Ranges) -> impl Iterator<Item = u16> {
    ranges.iter().cloned().flatten()
}

fn has(ranges: &Ranges, slot: u16) -> bool {
    ranges.iter().any(|range| range.contains(&slot))
}

/// Each step scans its sources twice and holds clients up once. But its keys take memory twice, and an interruption repeats it.
const STEP_SLOTS: usize = 2048;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_settings::config::StaticConfig;

    use super::*;

    fn shard(name: &str) -> StaticShard {
        StaticShard { name: name.into(), address: "h:1".parse().unwrap(), sentinel: None, slots: Vec::new() }
    }

    fn three() -> Layout {
        Layout::of(&StaticConfig {
            databases: 1,
            shards: ["a", "b", "c"].map(shard).into(),
            affinity: Vec::new(),
            pool: None,
            default_database: 0,
            is_shared: false,
            accepts_strays: false,
        })
    }

    /// How many slots move for `change`, and how many each shard has then.
    fn carried_out(change: &Change) -> (usize, Vec<usize>) {
        let (mut layout, mut moved) = (three().planned(change).unwrap().stepped(), 0);
        while let Some(step) = layout.step() {
            moved += each(&step.slots).count();
            layout = layout.in_phase(Phase::Draining).in_phase(Phase::Fenced).switched(0).stepped();
            assert_eq!(layout.map(&[]).covered(), 16384);
            assert_eq!(Layout::parse(layout.text(7).as_bytes()).as_ref(), Some(&layout));
        }
        (moved, layout.members.iter().map(|member| each(&member.slots).count()).collect())
    }

    #[test]
    fn as_few_slots_move_as_are_needed() {
        let (add, remove, none) = (vec![shard("d")], vec!["b".to_owned()], Change::default);
        assert_eq!(carried_out(&none()), (0, vec![5461, 5462, 5461]));
        assert_eq!(carried_out(&Change { add: add.clone(), ..none() }), (4096, vec![4096; 4]));
        assert_eq!(carried_out(&Change { remove: remove.clone(), ..none() }), (5462, vec![8192; 2]));
        assert_eq!(carried_out(&Change { add, remove, ..none() }), (5462, vec![5461, 5461, 5462]));
        assert_eq!(carried_out(&Change { weights: vec![("c".into(), 2)], ..none() }), (2731, vec![4096, 4096, 8192]));
    }

    #[test]
    fn the_stored_form_is_format_1() {
        let text = three().text(5461);
        assert!(text.starts_with("1 1 0 0 265887521842078 5461 {\"rules1\":"), "{text}");
        assert_eq!(Layout::parse(text.replacen('1', "2", 1).as_bytes()), None);
        assert_eq!(Layout::parse(text.replace("16383", "65535").as_bytes()), None);
    }
}
