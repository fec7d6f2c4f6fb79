//! The seal, which keeps wefts from shards whose restore is not complete. It also tells the next restore that the keys there are its own.
//!
//! It replaces the first byte of the layout's key: at each static shard, and in the first slot of each node of a cluster.

use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weft_redis::resp::Request;
use weft_redis::slot::Slot;
use weft_routing::slot_map::Mode;
use weft_shards::topology::layout::{KEY, Layout, SEAL, key_in};
use weft_txn::Participant;

use crate::copier::Servers;
use crate::fleet::proxies;

/// For each server of `target`, whether a seal covers it. Keys move between the nodes of a cluster, so there one covers all.
pub(super) async fn find(target: &mut Servers) -> Result<Vec<bool>> {
    let looks = places(target).into_iter().map(|(at, key)| (at, vec![Request::new(&["GETRANGE", &key, "0", "0"])])).collect();
    let found = Vec::from_iter(target.ask(0, looks).await?.iter().map(|replies| replies[0].text().is_some_and(|first| first == SEAL)));
    Ok(if target.map.mode() == Mode::Cluster { vec![found.contains(&true); target.all.len()] } else { found })
}

/// Seals `target`. Static shards get `layout` under the seal.
pub(super) async fn set(target: &mut Servers, layout: Option<&Layout>) -> Result<()> {
    let seal = |(at, key): (usize, String)| {
        let text = layout.and_then(|layout| Some(layout.text(layout.member(&target.all[at].name)?.id)));
        (at, vec![Request::new(&["EVAL", SET, "1", &key, SEAL, &text.unwrap_or_default()])])
    };
    let seals = places(target).into_iter().map(seal).collect();
    target.ask(0, seals).await?;
    target.await_replicas().await
}

/// Returns when all wefts have seen the seal, and have closed their connections. One of a cluster looks once in `interval`.
pub(super) async fn await_wefts(target: &mut Servers, interval: Duration) -> Result<()> {
    let end = Instant::now() + interval.min(Duration::from_secs(60)) + Duration::from_secs(5);
    while let Some(weft) = proxies::at(target).await?.iter().flatten().find(|connection| connection.process.is_some()) {
        if Instant::now() > end {
            bail!("the weft at {} goes on using these shards; stop it first", weft.address);
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Removes the seal of `target`, whose static shards have `layout` under it.
pub(super) async fn remove(target: &mut Servers, layout: Option<&Layout>) -> Result<()> {
    let (places, format) = match target.map.mode() {
        Mode::Static => (places(target), layout.map_or(1, Layout::format)),
        // Slots may have moved.
        Mode::Cluster => {
            let keys = Vec::from_iter(Slot::all().map(|slot| Bytes::from(key_in(slot))));
            let found =
                Slot::all().zip(target.ask_about(0, &keys, &["EXISTS"]).await?).filter(|(_, replies)| replies[0].integer() == Some(1));
            (found.map(|(slot, _)| Ok((target.owner(&keys[slot.index()])?, key_in(slot)))).collect::<Result<_>>()?, 2)
        }
    };
    let format = format.to_string();
    target.ask(0, places.into_iter().map(|(at, key)| (at, vec![Request::new(&["EVAL", REMOVE, "1", &key, &format])])).collect()).await?;
    target.await_replicas().await
}

/// The key of the seal at each server.
fn places(target: &Servers) -> Vec<(usize, String)> {
    let key = |at| if let Participant::Slot(slot, _) = at { key_in(slot) } else { KEY.to_owned() };
    target.participants(0).into_iter().map(|(server, at)| (server, key(at))).collect()
}

/// An earlier restore may have filled the server.
const SET: &str = "#!lua flags=allow-oom
if ARGV[2] ~= '' then redis.call('SET', KEYS[1], ARGV[2]) end
redis.call('SETRANGE', KEYS[1], 0, ARGV[1])";

const REMOVE: &str = "#!lua flags=allow-oom
if redis.call('SETRANGE', KEYS[1], 0, ARGV[1]) == 1 then redis.call('DEL', KEYS[1]) end";
