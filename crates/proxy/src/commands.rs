//! Commands without keys: those that weft answers itself, those for all shards, and the operator's `WEFT` commands.

pub(crate) mod all_shards;
pub(crate) mod info;
pub(crate) mod learnt;
pub(crate) mod local;
pub(crate) mod operator;
pub(crate) mod revocation;

use std::rc::Rc;

use self::all_shards::AllShardsCommands;
use self::all_shards::config::ConfigCommands;
use self::info::InfoCommand;
use self::learnt::LearntCommands;
use self::local::LocalSettings;
use self::operator::OperatorCommands;
use self::revocation::RevocationGuard;

/// A worker's handlers for commands without keys. Each returns its reply, and the session writes it.
pub(crate) struct Commands {
    pub(crate) settings: Rc<LocalSettings>,
    pub(crate) all_shards: AllShardsCommands,
    pub(crate) config: ConfigCommands,
    pub(crate) info: InfoCommand,
    pub(crate) learnt: LearntCommands,
    pub(crate) operator: OperatorCommands,
    pub(crate) revocation: RevocationGuard,
}
