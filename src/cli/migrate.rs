//! The arguments of `weft migrate`.

use clap::{ArgGroup, Args};
use weft_ops::Reading;
use weft_ops::migrate::{ACCEPTABLE, Order, Target, Terms};
use weft_settings::affinity::{Edit, Entry};
use weft_settings::config::Config;

use super::source::Source;
use super::{servers, time};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("order").required(true).multiple(true)), group(ArgGroup::new("step")))]
pub(super) struct MigrateArgs {
    #[command(flatten)]
    pub(super) source: Source,
    /// Start copying, and replicate changes until --finish. Give one node of an empty cluster as redis://host:6379, or repeat for each
    /// empty server: URL, NAME=URL, or with Sentinel NAME=MASTER@SENTINEL,SENTINEL
    #[arg(long, value_name = "URL", value_parser = servers::target, group = "order")]
    to: Vec<Target>,
    /// Give the target this affinity rule or preset, after those of the source
    #[arg(long, value_name = "RULE", requires = "to")]
    affinity: Vec<Entry>,
    /// Leave out this affinity rule or preset of the source at the target
    #[arg(long, value_name = "RULE", requires = "to")]
    remove_affinity: Vec<Entry>,
    /// Restart copying and replication after an interruption
    #[arg(long, groups = ["step", "order"])]
    resume: bool,
    /// Compare all keys on both sides, and list those that differ
    #[arg(long, group = "order", conflicts_with_all = ["resume", "finish", "cancel", "status"])]
    verify: bool,
    /// Switch all wefts to the target at once; changes then replicate back to the source
    #[arg(long, groups = ["step", "order"])]
    switch: bool,
    /// Switch all wefts back to the source
    #[arg(long, groups = ["step", "order"])]
    back: bool,
    /// End the migration on the side that serves clients now; this cannot be undone
    #[arg(long, groups = ["step", "order"])]
    finish: bool,
    /// End the migration only if the source serves clients
    #[arg(long, groups = ["step", "order"])]
    cancel: bool,
    /// Print the state of the migration
    #[arg(long, groups = ["step", "order"])]
    status: bool,
    /// Maximum keys to copy or compare per second, not counting those that clients change [default: 0, no limit]
    #[arg(long, value_name = "KEYS")]
    rate: Option<u64>,
    /// Abort and retry a switch that pauses clients for longer than this
    #[arg(long, value_name = "MS", default_value_t = 1000, value_parser = time::millis(50..=60_000))]
    hold_ms: u64,
    /// Continue even if these checks fail
    #[arg(long, value_name = "CHECK,...", value_delimiter = ',', value_parser = ACCEPTABLE)]
    accept: Vec<String>,
    /// How to read the keys and their changes, if this command is the one that copies
    #[arg(long, value_name = "HOW", value_enum, default_value_t)]
    read: Reading,
}

impl MigrateArgs {
    pub(super) fn changes_shards(&self) -> bool {
        !self.to.is_empty() || self.resume || self.switch || self.back || self.finish || self.cancel
    }

    pub(super) fn run(self, config: &'static Config) -> anyhow::Result<()> {
        let flags = [self.verify, self.switch, self.back, self.finish, self.cancel, self.status];
        let all = [Order::Verify, Order::Switch, Order::Back, Order::Finish, Order::Cancel, Order::Status];
        let orders = Vec::from_iter(flags.into_iter().zip(all).filter_map(|(is_given, order)| is_given.then_some(order)));
        let affinity = Edit::new(self.affinity, self.remove_affinity);
        let terms = Terms { to: self.to, affinity, rate: self.rate, hold_ms: self.hold_ms, accepted: self.accept, reading: self.read };
        weft_ops::migrate::run(config, if orders.is_empty() { &[Order::Follow] } else { &orders }, &terms)
    }
}
