//! The arguments of `weft reshard`.

use clap::{ArgGroup, Args};
use weft_ops::Accepted;
use weft_ops::migrate::Target;
use weft_ops::reshard::{Order, Pace};
use weft_settings::affinity::{Edit, Entry};
use weft_settings::config::{Config, TopologyConfig};
use weft_shards::topology::layout::Change;

use super::source::Source;
use super::{servers, time};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").multiple(true)), group(ArgGroup::new("control").conflicts_with("change")))]
#[command(group(ArgGroup::new("order").required(true).multiple(true)))]
pub(super) struct ReshardArgs {
    #[command(flatten)]
    pub(super) source: Source,
    /// Add an empty server as a shard; also as NAME=URL, or with Sentinel as NAME=MASTER@SENTINEL,SENTINEL
    #[arg(long, value_name = "NAME=HOST:PORT", value_parser = servers::added, groups = ["change", "order"])]
    add: Vec<Target>,
    /// Remove a shard, and move its keys to the others
    #[arg(long, value_name = "NAME", groups = ["change", "order"])]
    remove: Vec<String>,
    /// Distribute the slots by these weights; shards that are not listed have weight 1
    #[arg(long, value_name = "NAME=WEIGHT,...", value_delimiter = ',', value_parser = weight, groups = ["change", "order"])]
    weights: Vec<(String, u16)>,
    /// Add an affinity rule or a preset, and move the keys that it groups
    #[arg(long, value_name = "RULE", groups = ["change", "order"])]
    affinity: Vec<Entry>,
    /// Remove an affinity rule or a preset, and spread its keys again
    #[arg(long, value_name = "RULE", groups = ["change", "order"])]
    remove_affinity: Vec<Entry>,
    /// Convert twemproxy's key distribution to slots; any other change does that too
    #[arg(long, groups = ["change", "order"])]
    to_slots: bool,
    /// Print what the change would move, and the room that each shard would have left; write nothing
    #[arg(long, conflicts_with = "control")]
    dry_run: bool,
    /// Print the layout and the progress
    #[arg(long, groups = ["control", "order"])]
    status: bool,
    /// Pause the running reshard, from any machine
    #[arg(long, groups = ["control", "order"])]
    pause: bool,
    /// Continue a paused or interrupted reshard
    #[arg(long, groups = ["control", "order"])]
    resume: bool,
    /// Stop resharding, and leave the slots and the rules as they are now
    #[arg(long, groups = ["control", "order"])]
    cancel: bool,
    /// Delete the stored layout, so that the next weft uses that of its file. Moves no key
    #[arg(long, groups = ["control", "order"])]
    forget: bool,
    /// Maximum keys to copy or delete per second [default: 0, no limit]
    #[arg(long, value_name = "KEYS")]
    rate: Option<u64>,
    /// Abort and retry a switch that pauses clients for longer than this [default: 1000]
    #[arg(long, value_name = "MS", value_parser = time::millis(50..=60_000))]
    hold_ms: Option<u64>,
    /// Also delete existing keys of the moving slots that are on the wrong shard
    #[arg(long, conflicts_with_all = ["status", "pause", "forget"])]
    delete_strays: bool,
    /// Continue even if these checks fail, and lose what they protect
    #[arg(long, value_name = "CHECK,...", value_delimiter = ',', value_parser = ["compactions", "indexes", "room"])]
    #[arg(conflicts_with_all = ["status", "pause", "forget"])]
    accept: Vec<String>,
}

impl ReshardArgs {
    pub(super) fn changes_shards(&self) -> bool {
        !self.status && !self.dry_run
    }

    pub(super) fn run(self, config: &'static Config) -> anyhow::Result<()> {
        let mut add = Vec::new();
        for target in self.add {
            target.ensure_fits(&config.upstream)?;
            add.push(target.shard);
        }
        if let TopologyConfig::Static(file) = &config.topology {
            let sentinels = add.iter_mut().filter_map(|shard| shard.sentinel.as_mut());
            sentinels.for_each(|sentinel| *sentinel = file.other_sentinels(sentinel.master.clone(), sentinel.sentinels.clone()));
        }
        let change = Change { add, remove: self.remove, weights: self.weights, affinity: Edit::new(self.affinity, self.remove_affinity) };
        let order = match () {
            () if self.status => Order::Status,
            () if self.pause => Order::Pause,
            () if self.resume => Order::Resume,
            () if self.cancel => Order::Cancel,
            () if self.forget => Order::Forget,
            () if self.dry_run => Order::Preview(change),
            () => Order::Begin(change),
        };
        let accepted = Accepted::of(&self.accept);
        weft_ops::reshard::run(config, order, Pace { rate: self.rate, hold_ms: self.hold_ms, deletes_strays: self.delete_strays, accepted })
    }
}

fn weight(text: &str) -> Result<(String, u16), &'static str> {
    let parsed = text.split_once('=').and_then(|(name, weight)| Some((name.to_owned(), weight.parse().ok()?)));
    parsed.filter(|(_, weight)| *weight > 0).ok_or("write it as a=2,b=1, with weights from 1 to 65535")
}
