//! SCAN inside a script that runs on copies: the pages that the sandbox asks for (`crates/scripts/src/sandbox/lua/lib/listing.lua`).
//!
//! A scan goes as a client's does ([`weft_txn::scan`]), with a shorter cursor. A script that takes one page in a call gets one page. A script
//! that scans in a loop gets many, and sixteen times as many whenever it has used them up. So it takes few runs, and may still stop early.

use bytes::Bytes;
use weft_copies::room;
use weft_redis::resp::{Proto, Request, Value, parse_number};
use weft_routing::slot_map::ShardId;
use weft_txn::scan::{FIRST_SCRIPT_CURSOR, Holder, Step};
use weft_txn::{ExecError, Filter};

use super::views::users_own;
use crate::execute::Services;

/// What a script scans for.
#[derive(Clone, Copy)]
struct Scan<'a> {
    filter: Filter<'a>,
    /// The names in a page.
    count: usize,
}

/// A scan pauses when it has found so many names, or has visited so many keys at one shard.
#[derive(Clone, Copy)]
struct Budget {
    names: usize,
    visits: usize,
}

/// Some names, and the cursor after them.
struct Page {
    names: Vec<Bytes>,
    next: u64,
}

impl Services {
    /// The pages of `count` names from `cursor` on, as the sandbox reads them. `round` is 0 for one page, and rises with each view of a loop.
    pub(super) async fn scan_view(&self, filter: Filter<'_>, count: usize, cursor: &[u8], round: u32) -> Result<Vec<Bytes>, ExecError> {
        let growth = GROWTH.saturating_pow(round);
        let budget = Budget {
            names: if round == 0 { count } else { (count / 4).max(GROWTH).saturating_mul(growth) },
            visits: count.saturating_mul(4).max(VISITS_MIN).saturating_mul(growth),
        };
        let given = parse_number(cursor).filter(|cursor| *cursor != FIRST_SCRIPT_CURSOR);
        let mut view = vec![Bytes::copy_from_slice(cursor)];
        for Page { names, next } in self.pages(Scan { filter, count }, given, budget).await? {
            view.extend([next.to_string().into(), names.len().to_string().into()]);
            view.extend(names);
        }
        Ok(view)
    }

    /// All names that pass `filter`.
    pub(super) async fn scan_all(&self, filter: Filter<'_>) -> Result<Vec<Bytes>, ExecError> {
        let pages = self.pages(Scan { filter, count: 1000 }, None, Budget { names: usize::MAX, visits: usize::MAX }).await?;
        let mut names = Vec::from_iter(pages.into_iter().flat_map(|page| page.names));
        // SCAN may return a key twice.
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// The pages from `cursor` on, at least one.
    async fn pages(&self, scan: Scan<'_>, cursor: Option<u64>, mut budget: Budget) -> Result<Vec<Page>, ExecError> {
        let mut progress = self.engine.keyspace.scan(Holder::Script, cursor).await?;
        let visits_per_shard = budget.visits;
        let mut pages = Vec::new();
        let mut bytes = 0;
        while pages.is_empty() || budget.names > 0 && budget.visits > 0 {
            let known = pages.len();
            match progress.step() {
                Step::End if pages.is_empty() => pages.push(Page { names: Vec::new(), next: 0 }),
                Step::End => break,
                Step::Slots => {
                    let page = progress.slot_page(scan.filter, scan.count.max(budget.names.min(VISITS_MIN))).await?;
                    budget.visits = budget.visits.saturating_sub(page.visited);
                    pages.push(Page { names: page.names, next: progress.cursor()? });
                }
                Step::Shard(shard, position) => {
                    let (reply, visits) = self.scan_at(shard, scan, position, budget).await?;
                    let of_shard = self.pages_in(shard, reply)?;
                    if !progress.confirm(shard).await? {
                        continue;
                    }
                    let has_ended = of_shard.last().is_some_and(|page| page.next == 0);
                    budget.visits = if has_ended { visits_per_shard } else { budget.visits.saturating_sub(visits) };
                    for Page { names, next } in of_shard {
                        progress.advance(next);
                        pages.push(Page { names, next: progress.cursor()? });
                    }
                }
            }
            for name in pages[known..].iter().flat_map(|page| &page.names) {
                budget.names = budget.names.saturating_sub(1);
                bytes += name.len() + room::ELEMENT_BYTES;
            }
            room::afford(bytes).await?;
        }
        Ok(pages)
    }

    /// The pages in the `reply` of `shard`, with its own cursors.
    fn pages_in(&self, shard: ShardId, reply: Bytes) -> Result<Vec<Page>, ExecError> {
        let value = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
        let Some(pairs) = value.items().filter(|pairs| pairs.len() >= 2) else { return Err(ExecError::Refused(reply)) };
        let map = self.upstreams.map();
        let page =
            |[next, names]: &[Value; 2]| Some(Page { names: users_own(&map, shard, names).collect(), next: parse_number(next.text()?)? });
        pairs.as_chunks::<2>().0.iter().map(page).collect::<Option<_>>().ok_or(ExecError::Unreachable)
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
        words.extend(["MATCH".into(), Bytes::copy_from_slice(scan.filter.pattern)]);
        if !scan.filter.kind.is_empty() {
            words.extend(["TYPE".into(), Bytes::copy_from_slice(scan.filter.kind)]);
        }
        let reply = self.engine.shards.one_shard(shard, &Request::new(&words), scan.filter.db, Proto::Resp2).await?;
        Ok((reply, visits))
    }
}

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
