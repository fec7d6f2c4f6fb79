//! The optimizations by name, and a switch for each, for tests and benchmarks.
//!
//! `WEFT_WAYS=groups=on,gate=off` forces them. With `off`, weft never takes the optimization. With `on`, it takes it whenever that is safe,
//! whatever the load. Replies are the same either way, except that a flush may fail the EXEC of a parked watch.
//! `docs/internals/optimizations.md` has a row for each.

use std::sync::atomic::{AtomicU32, Ordering};

/// Declares the optimizations: variant and name.
macro_rules! optimizations {
    ($($(#[$doc:meta])* $variant:ident = $name:literal;)*) => {
        /// Something that weft does only to save time or connections.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Optimization {
            $($(#[$doc])* $variant,)*
        }

        impl Optimization {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Its name in `WEFT_WAYS`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

optimizations! {
    /// Plain commands at a static shard share one check of the lock set.
    LockSet = "gate";
    /// Writes that leave to a node together are one script call.
    Runs = "runs";
    /// Small reads overtake large replies on another connection.
    Overtaking = "overtaking";
    /// Reads over shards that begin together are one snapshot.
    SharedSnapshots = "shared_snapshots";
    /// Transactions that wait for the same keys or shards commit as one.
    Groups = "groups";
    /// Scripts that wait for the same key, or follow each other in a pipeline, share one hold and one commit.
    ScriptGroups = "script_groups";
    /// One script carries out a step for many slots.
    Bundles = "bundles";
    /// Only a few records of a large transaction name all participants.
    Anchors = "anchors";
    /// An EXEC after WATCH prepares on the watching connections, without locking its keys first.
    WatchAtOnce = "watch_at_once";
    /// Clients that break each other's watches take turns.
    WatchTurns = "watch_turns";
    /// Idle watches share a connection at a server that runs out of them.
    Parking = "parking";
    /// A connection's requests for one participant go in one round trip.
    Chains = "chains";
    /// A connection has several chains of unproven scripts in flight.
    LastingBatons = "lasting_batons";
    /// A connection's requests for several participants keep their order by locks, and run at once.
    HeldPipelines = "held_pipelines";
    /// The pipelines of a worker share one hold at each shard, and one script that runs their plain commands and releases their locks.
    SharedHolds = "shared_holds";
    /// A pipeline takes its locks while earlier requests of its connection are still under way.
    LockAhead = "lock_ahead";
    /// The commands of a pipeline that has met a lock are sent again together.
    RepeatsTogether = "repeats_together";
    /// The commands that wait for a key follow the first write that gets through.
    Convoys = "convoys";
    /// A writer that waits stops new readers of other proxies.
    Turnstiles = "turnstiles";
    /// A script whose undeclared keys are provably in the groups of its keys needs no sandbox.
    Proofs = "proofs";
    /// Proven scripts, and pipelined MULTIs of one participant, are sent like plain writes.
    DirectCalls = "direct_calls";
}

impl Optimization {
    /// Whether weft may take it.
    #[inline(always)]
    pub fn is_allowed(self) -> bool {
        OFF.load(Ordering::Relaxed) & self.bit() == 0
    }

    /// Whether weft takes it where it is safe. Unless it is forced, that is so if it `pays` under the present load.
    #[inline(always)]
    pub fn is_taken(self, pays: bool) -> bool {
        self.is_allowed() && (pays || ON.load(Ordering::Relaxed) & self.bit() != 0)
    }

    const fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// Forces what `text` lists, the value of `WEFT_WAYS`. To be called before the workers start.
///
/// # Errors
/// The entry that names no optimization, or neither `on` nor `off`.
pub fn force(text: &str) -> Result<(), &str> {
    let (on, off) = parse(text)?;
    ON.store(on, Ordering::Relaxed);
    OFF.store(off, Ordering::Relaxed);
    Ok(())
}

/// The bits of the optimizations that `text` switches on, and of those that it switches off.
fn parse(text: &str) -> Result<(u32, u32), &str> {
    text.split(',').filter(|entry| !entry.is_empty()).try_fold((0, 0), |(on, off), entry| {
        let (name, setting) = entry.split_once('=').ok_or(entry)?;
        let bit = Optimization::ALL.iter().find(|known| known.name() == name).ok_or(entry)?.bit();
        match setting {
            "on" => Ok((on | bit, off)),
            "off" => Ok((on, off | bit)),
            _ => Err(entry),
        }
    })
}

static ON: AtomicU32 = AtomicU32::new(0);
static OFF: AtomicU32 = AtomicU32::new(0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_names_optimizations_and_their_settings() {
        assert_eq!(parse(""), Ok((0, 0)));
        assert_eq!(parse("groups=on,gate=off"), Ok((Optimization::Groups.bit(), Optimization::LockSet.bit())));
        for wrong in ["groups", "groups=yes", "turbo=on"] {
            assert_eq!(parse(&format!("gate=off,{wrong}")), Err(wrong));
        }
    }
}
