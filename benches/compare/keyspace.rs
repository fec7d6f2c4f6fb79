//! The keys: their names, the shard of each, and how an operation draws its two keys.

use anyhow::bail;
use serde::{Deserialize, Serialize};
use weft_redis::slot::Slot;

use crate::client::Client;
use crate::load::random::Random;
use crate::operation::Draw;

/// The length of every key: a prefix and twelve digits, as redis-benchmark names them.
pub(crate) const KEY_BYTES: usize = PREFIX.len() + DIGITS;
pub(crate) const PREFIX: &[u8] = b"key:";
const DIGITS: usize = 12;

/// Values of this length are numbers, so that GET, SET and INCRBY can share their keys.
pub(crate) const NUMBER_BYTES: usize = 18;

/// How many keys [`Draw::FewKeys`] uses.
const FEW_KEYS: usize = 200;

/// How many SETs are in flight during the first fill.
const FILL_CHUNK: usize = 500;

/// The key numbered `id`.
pub(crate) fn key(id: u32) -> [u8; KEY_BYTES] {
    let mut key = [b'0'; KEY_BYTES];
    key[..PREFIX.len()].copy_from_slice(PREFIX);
    let mut rest = id;
    for digit in key[PREFIX.len()..].iter_mut().rev() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    key
}

/// The keys on each shard.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Placement {
    shards: Vec<Vec<u32>>,
    /// In a cluster, pairs of keys that share a slot.
    in_one_slot: Vec<[u32; 2]>,
}

impl Placement {
    /// All of `keys` keys on one shard.
    pub(crate) fn on_one_server(keys: u32) -> Self {
        Self { shards: vec![(0..keys).collect()], ..Self::default() }
    }

    /// Asks every shard which keys it holds. This works with any hash that a proxy may use.
    pub(crate) fn learn(shards: &mut [Client], keys: u32) -> anyhow::Result<Self> {
        let mut placement = Self::default();
        for shard in shards {
            let names: Vec<String> = shard.call_as(&["KEYS", "key:*"])?;
            placement.shards.push(names.iter().filter_map(|name| name.strip_prefix("key:")?.parse().ok()).collect());
        }
        let found: usize = placement.shards.iter().map(Vec::len).sum();
        if found != keys as usize || placement.shards.iter().any(|shard| shard.len() < 2) {
            bail!("of {keys} keys the shards hold {:?}", placement.shards.iter().map(Vec::len).collect::<Vec<_>>());
        }
        Ok(placement)
    }

    /// The same in a cluster, where keys of "one shard" are keys of one slot.
    pub(crate) fn in_slots(self) -> Self {
        let mut keys: Vec<(Slot, u32)> = self.shards.iter().flatten().map(|id| (Slot::of(&key(*id)), *id)).collect();
        keys.sort_unstable();
        Self { in_one_slot: keys.windows(2).filter(|pair| pair[0].0 == pair[1].0).map(|pair| [pair[0].1, pair[1].1]).collect(), ..self }
    }

    /// Whether `draw` can choose its keys from this placement.
    pub(crate) fn allows(&self, draw: Draw) -> bool {
        !matches!(draw, Draw::Apart(shards) if shards > self.shards.len())
    }

    /// Fills `ids` with the keys for the next operations of connection `client`, out of `clients` connections.
    pub(crate) fn draw(&self, draw: Draw, (client, clients): (usize, usize), random: &mut Random, ids: &mut [u32]) {
        if let Draw::Apart(shards) = draw {
            return self.deal(shards, (client, clients), random, ids);
        }
        for pair in ids.as_chunks_mut::<2>().0 {
            pair.copy_from_slice(&self.pair(draw, random));
        }
    }

    /// Two different keys, both on one shard or on two.
    fn pair(&self, draw: Draw, random: &mut Random) -> [u32; 2] {
        if draw == Draw::SameShard && !self.in_one_slot.is_empty() {
            return self.in_one_slot[random.below(self.in_one_slot.len())];
        }
        if draw == Draw::Popular {
            return [self.popular(random), self.popular(random)];
        }
        // One server plays both shards, so that the same program runs there.
        let (one, other) =
            self.shards.get(1).map_or_else(|| self.shards[0].split_at(self.shards[0].len() / 2), |other| (&self.shards[0], other));
        let mut among = |keys: &[u32], most: usize| keys[random.below(keys.len().min(most))];
        match draw {
            Draw::HotPair => return [one[0], other[0]],
            Draw::HotKey => return [one[0], among(other, usize::MAX)],
            Draw::FewKeys => return [among(one, FEW_KEYS / 2), among(other, FEW_KEYS / 2)],
            Draw::OneServer | Draw::SameShard | Draw::TwoShards | Draw::Popular | Draw::Apart(_) => {}
        }
        let (first, shards) = (random.below(self.shards.len()), self.shards.len());
        let second = if draw == Draw::TwoShards && shards > 1 { (first + 1 + random.below(shards - 1)) % shards } else { first };
        let (ours, theirs) = (&self.shards[first], &self.shards[second]);
        let place = random.below(ours.len());
        // Within one shard, a step of at least one selects another key.
        let step = 1 + random.below(theirs.len() - 1);
        [ours[place], theirs[(place + step) % theirs.len()]]
    }

    /// A key whose rank is uniform on a logarithmic scale. The ranks take turns at the shards.
    fn popular(&self, random: &mut Random) -> u32 {
        let keys: usize = self.shards.iter().map(Vec::len).sum();
        let rank = (keys as f64).powf(random.fraction()) as usize - 1;
        let shard = &self.shards[rank % self.shards.len()];
        shard[rank / self.shards.len() % shard.len()]
    }

    /// Deals consecutive keys to each of `shards` shards in turn. They start at a random place in this connection's part of each shard.
    fn deal(&self, shards: usize, (client, clients): (usize, usize), random: &mut Random, ids: &mut [u32]) {
        let start = random.below(u16::MAX.into());
        for (index, id) in ids.iter_mut().enumerate() {
            let shard = &self.shards[(client + index % shards) % self.shards.len()];
            let part = &shard[shard.len() * client / clients..shard.len() * (client + 1) / clients];
            let part = if part.is_empty() { shard } else { part };
            *id = part[(start + index / shards) % part.len()];
        }
    }
}

/// The byte that values of this length consist of.
pub(crate) fn filler(value_bytes: usize) -> u8 {
    if value_bytes == NUMBER_BYTES { b'1' } else { b'x' }
}

/// Sets every key to a value of `value_bytes` bytes.
pub(crate) fn fill(client: &mut Client, keys: u32, value_bytes: usize) -> anyhow::Result<()> {
    let value = vec![filler(value_bytes); value_bytes];
    let ids: Vec<u32> = (0..keys).collect();
    for chunk in ids.chunks(FILL_CHUNK) {
        let mut requests = Vec::with_capacity(chunk.len() * (value_bytes + 64));
        for &id in chunk {
            requests.extend(redis::cmd("SET").arg(&key(id)[..]).arg(&value[..]).get_packed_command());
        }
        client.send(&requests)?;
        for _ in chunk {
            client.receive()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_numbered_in_twelve_digits() {
        assert_eq!(&key(0), b"key:000000000000");
        assert_eq!(&key(99_907), b"key:000000099907");
        assert_eq!(&key(u32::MAX), b"key:004294967295");
    }

    #[test]
    fn keys_are_drawn_from_the_shards_asked_for() {
        let placement = Placement { shards: vec![(0..10).collect(), (10..13).collect(), (13..15).collect()], ..Placement::default() };
        let shard_of = |id| placement.shards.iter().position(|shard| shard.contains(&id));
        let mut random = Random::new(1);
        let mut drawn = |draw| {
            let mut ids = [0; 2];
            placement.draw(draw, (0, 1), &mut random, &mut ids);
            ids
        };
        for _ in 0..1000 {
            let [a, b] = drawn(Draw::SameShard);
            assert!(a != b && shard_of(a) == shard_of(b), "{a} {b}");
            let [a, b] = drawn(Draw::TwoShards);
            assert!(shard_of(a) != shard_of(b), "{a} {b}");
            let [a, b] = drawn(Draw::HotKey);
            assert!(a == 0 && shard_of(b) == Some(1), "{a} {b}");
            assert_eq!(drawn(Draw::HotPair), [0, 10]);
        }
    }

    #[test]
    fn connections_with_parts_of_their_own_never_meet() {
        let placement = Placement { shards: vec![(0..40).collect(), (40..80).collect(), (80..120).collect()], ..Placement::default() };
        let mut random = Random::new(1);
        let mut owner = [None; 120];
        for round in 0..400 {
            let (client, mut ids) = (round % 4, [0; 6]);
            placement.draw(Draw::Apart(2), (client, 4), &mut random, &mut ids);
            let shards: Vec<u32> = ids.iter().map(|id| id / 40).collect();
            assert!(shards[0] != shards[1] && shards[..2] == shards[2..4] && shards[..2] == shards[4..], "{shards:?}");
            for id in ids {
                assert_eq!(*owner[id as usize].get_or_insert(client), client);
            }
            assert!(ids[0] != ids[2] && ids[2] != ids[4], "{ids:?}");
        }
    }

    #[test]
    fn one_server_plays_two_shards_but_deals_to_one_only() {
        let (placement, mut random) = (Placement::on_one_server(1000), Random::new(1));
        assert!(placement.allows(Draw::Apart(1)) && !placement.allows(Draw::Apart(2)));
        assert_eq!(placement.pair(Draw::HotPair, &mut random), [0, 500]);
        let few: std::collections::BTreeSet<u32> = (0..5000).flat_map(|_| placement.pair(Draw::FewKeys, &mut random)).collect();
        assert!(few.into_iter().eq((0..100).chain(500..600)));
    }
}
