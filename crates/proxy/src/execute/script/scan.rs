//! SCAN inside a script that runs on copies: the pages that the sandbox asks for (`crates/scripts/src/sandbox/lua/lib/listing.lua`).
//!
//! A scan visits one shard after the other, with their own cursors. A script that takes one page in a call gets one page. A script that
//! scans in a loop gets many, and sixteen times as many whenever it has used them up. So it takes few runs, and may still stop early.
//!
//! # The cursor
//!
//! It is [`FIRST_CURSOR`] plus `position * shards + shard`, with a checksum of the shards in ten more bits. Scripts turn cursors into
//! numbers, which Lua prints with 14 digits, so the wider cursor of a plain SCAN would not do. If the checksum differs, a scan restarts.
//!
//! Version 0.6.0 lists all names for each page, and its cursor is the digest of the next name. It would take a cursor of this module for the
//! end of the scan. So if such a proxy may exist when a scan begins, the sandbox gets all names for each page, and answers as 0.6.0 does.

use bytes::Bytes;
use futures::future::try_join_all;
use weft_redis::resp::{Proto, Request, Value};
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_scripts::room;
use weft_txn::ExecError;

use super::views::users_own;
use crate::execute::Services;

/// What a script scans for.
#[derive(Clone, Copy)]
pub(super) struct Scan<'a> {
    pub(super) db: u32,
    /// The type of the values, unless this is empty.
    pub(super) kind: &'a [u8],
    pub(super) pattern: &'a [u8],
    /// The names in a page.
    pub(super) count: usize,
}

/// A scan of a shard pauses when it has found so many names, or has visited so many keys.
#[derive(Clone, Copy)]
struct Budget {
    names: usize,
    visits: usize,
}

/// Some names of one shard, and its cursor after them.
struct Page {
    names: Vec<Bytes>,
    next: u64,
}

impl Services {
    /// The pages from `cursor` on, as the sandbox reads them. `round` is 0 for one page, and rises with each view of a loop.
    pub(super) async fn scan_view(&self, scan: Scan<'_>, cursor: &[u8], round: u32) -> Result<Vec<Bytes>, ExecError> {
        let map = self.upstreams.map();
        let order = Order::of(&map);
        let (first, position) = order.decode(cursor).unwrap_or_default();
        let growth = GROWTH.saturating_pow(round);
        let budget = Budget {
            names: if round == 0 { scan.count } else { (scan.count / 4).max(GROWTH).saturating_mul(growth) },
            visits: scan.count.saturating_mul(4).max(VISITS_MIN).saturating_mul(growth),
        };
        let pages = self.pages(*order.shards.get(first).ok_or(ExecError::Unreachable)?, scan, position, budget).await?;
        let found: usize = pages.iter().map(|page| page.names.len()).sum();
        let mut of_shards = vec![pages];
        if found < budget.names && has_ended(&of_shards[0]) {
            let rest = Budget { names: budget.names - found, ..budget };
            of_shards.extend(try_join_all(order.shards[first + 1..].iter().map(|shard| self.pages(*shard, scan, 0, rest))).await?);
        }
        let mut view = vec![Bytes::copy_from_slice(cursor)];
        for (shard, pages) in (first..).zip(of_shards) {
            let is_last = !has_ended(&pages);
            for Page { names, next } in pages {
                let next = order.encode(if next == 0 { shard + 1 } else { shard }, next);
                view.extend([next, names.len().to_string().into()]);
                view.extend(names);
            }
            if is_last {
                break;
            }
        }
        Ok(view)
    }

    /// Whether the scan at `cursor` goes in the order of digests. Its first page decides that.
    pub(super) async fn scans_by_digest(&self, cursor: &[u8]) -> Result<bool, ExecError> {
        match number::<u128>(cursor) {
            Some(FIRST_CURSOR) => self.older_proxies.may_exist(&self.engine.shards).await,
            other => Ok(other.is_some_and(|cursor| cursor < FIRST_CURSOR)),
        }
    }

    /// All names that `scan` finds.
    pub(super) async fn scan_all(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, ExecError> {
        let mut names = Vec::new();
        for shard in self.upstreams.map().ids() {
            let pages = self.pages(shard, scan, 0, Budget { names: usize::MAX, visits: usize::MAX }).await?;
            names.extend(pages.into_iter().flat_map(|page| page.names));
        }
        // SCAN may return a key twice.
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// The pages of `shard` from `position` on, at least one.
    async fn pages(&self, shard: ShardId, scan: Scan<'_>, mut position: u64, mut budget: Budget) -> Result<Vec<Page>, ExecError> {
        let mut pages = Vec::new();
        let mut bytes = 0;
        loop {
            let (reply, visits) = self.scan_at(shard, scan, position, budget).await?;
            let value = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
            let Some(pairs) = value.items().filter(|pairs| pairs.len() >= 2) else { return Err(ExecError::Refused(reply)) };
            let map = self.upstreams.map();
            for pair in pairs.as_chunks::<2>().0 {
                position = pair[0].text().and_then(|next| number(next)).ok_or(ExecError::Unreachable)?;
                let names = Vec::from_iter(users_own(&map, shard, &pair[1]));
                budget.names = budget.names.saturating_sub(names.len());
                bytes += names.len() * room::ELEMENT_BYTES;
                pages.push(Page { names, next: position });
            }
            bytes += reply.len();
            room::afford(bytes).await?;
            budget.visits = budget.visits.saturating_sub(visits);
            if position == 0 || budget.names == 0 || budget.visits == 0 {
                return Ok(pages);
            }
        }
    }

    /// One request for pages. Returns the reply, in which the names of each page follow its cursor, and the visits that it may have made.
    async fn scan_at(&self, shard: ShardId, scan: Scan<'_>, position: u64, budget: Budget) -> Result<(Bytes, usize), ExecError> {
        let digits = |number: usize| Bytes::from(number.to_string());
        let position = Bytes::from(position.to_string());
        // Behind an endpoint, a script would see the keys of only one server.
        let (mut words, visits) = if self.engine.shards.abilities().keep_to_one_slot() {
            let visits = scan.count.max(budget.names.min(VISITS_MIN));
            (vec!["SCAN".into(), position, "COUNT".into(), digits(visits)], visits)
        } else {
            let visits = budget.visits.min(VISITS_AT_ONCE_MAX);
            let limits = [scan.count, budget.names.min(visits), visits].map(digits);
            (Vec::from_iter(["EVAL".into(), PAGES.into(), "0".into(), position].into_iter().chain(limits)), visits)
        };
        words.extend(["MATCH".into(), Bytes::copy_from_slice(scan.pattern)]);
        if !scan.kind.is_empty() {
            words.extend(["TYPE".into(), Bytes::copy_from_slice(scan.kind)]);
        }
        let reply = self.engine.shards.one_shard(shard, &Request::new(&words), scan.db, Proto::Resp2).await?;
        Ok((reply, visits))
    }
}

/// The shards in the order of a scan, on which all proxies agree.
struct Order {
    shards: Vec<ShardId>,
    checksum: u128,
}

impl Order {
    fn of(map: &SlotMap) -> Self {
        let order = map.scan_order();
        let shards = if order.shards.is_empty() { map.ids().collect() } else { order.shards.to_vec() };
        Self { shards, checksum: (u128::from(order.digest) + u128::from(map.moves().switches)) % CHECKSUMS }
    }

    /// The shard and the position in `cursor`. `None` if the scan has to begin again.
    fn decode(&self, cursor: &[u8]) -> Option<(usize, u64)> {
        let number = number::<u128>(cursor)?.checked_sub(FIRST_CURSOR).filter(|number| number % CHECKSUMS == self.checksum)?;
        let shards = self.shards.len() as u128;
        let offset = number / CHECKSUMS;
        Some((offset.checked_rem(shards)? as usize, (offset / shards).try_into().ok()?))
    }

    /// The cursor for `position` at `shard`; 0 after the last shard.
    fn encode(&self, shard: usize, position: u64) -> Bytes {
        if shard == self.shards.len() {
            return "0".into();
        }
        let offset = u128::from(position) * self.shards.len() as u128 + shard as u128;
        (FIRST_CURSOR + offset * CHECKSUMS + self.checksum).to_string().into()
    }
}

fn has_ended(pages: &[Page]) -> bool {
    pages.last().is_some_and(|page| page.next == 0)
}

pub(super) fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Lower cursors are digests, or the sandbox's own, which it does not pass on.
const FIRST_CURSOR: u128 = 1 << 29;

const CHECKSUMS: u128 = 1 << 10;

const GROWTH: usize = 16;

/// So many keys cost a shard less than the call of a script on copies does.
const VISITS_MIN: usize = 1000;

/// Other clients of the shard wait for one request.
const VISITS_AT_ONCE_MAX: usize = 50_000;

/// Scans a shard, and fills each page. The fewer keys have matched so far, the more it visits in one step.
/// ARGV: the cursor, the names in a page, the budget of names and of visits, and SCAN's options.
const PAGES: &str = "#!lua flags=no-writes\n\
    local cursor, count, wanted, visits = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[4])\n\
    local pages, names, visited, found = {}, {}, 1, 1\n\
    repeat\n\
        local missing = math.max(math.min(count - #names, wanted), count / 8)\n\
        local step = math.ceil(math.min(missing * math.max(visited / found, 1), visits))\n\
        local page = redis.call('sCAN', cursor, 'COUNT', step, unpack(ARGV, 5))\n\
        cursor, visits = page[1], visits - step\n\
        visited, found = visited + step, found + #page[2]\n\
        for _, name in ipairs(page[2]) do\n\
            if string.sub(name, 1, 7) ~= '__weft:' then names[#names + 1], wanted = name, wanted - 1 end\n\
        end\n\
        local is_over = cursor == '0' or wanted <= 0 or visits <= 0\n\
        if is_over or #names >= count then\n\
            pages[#pages + 1] = cursor\n\
            pages[#pages + 1] = names\n\
            names = {}\n\
        end\n\
    until is_over\n\
    return pages";
