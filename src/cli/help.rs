//! The examples of `--help`, and the tips for a word in the wrong place.

use clap::CommandFactory as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Adds the option to an `error` about a stray word that looks like its value, or the right order to one about a late command.
pub fn suggest_option(error: &mut clap::Error) {
    let stray = match error.kind() {
        ErrorKind::InvalidSubcommand | ErrorKind::ArgumentConflict => error.get(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        _ => None,
    };
    let Some(ContextValue::String(word)) = stray else { return };
    let tip = if [".yaml", ".yml", ".conf"].iter().any(|ending| word.ends_with(*ending)) {
        format!("to name a configuration file, use '--config {word}'")
    } else if word.starts_with("postgres") && word.contains("://") {
        "to name a database, use '--database'".to_owned()
    } else if word.contains(':') {
        format!("to name a server, use '--upstream {word}'")
    } else if error.kind() == ErrorKind::ArgumentConflict && super::Cli::command().find_subcommand(word).is_some() {
        "a command comes before its options, as in 'weft check --config proxy.yaml'".to_owned()
    } else if error.kind() != ErrorKind::UnknownArgument && ["serve", "server", "start", "run", "proxy"].contains(&word.as_str()) {
        "weft serves without a command, as in 'weft --config proxy.yaml'".to_owned()
    } else {
        return;
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
}

pub(super) const WEFT: &str = "Examples:
  weft dev --demo
  weft --upstream redis://127.0.0.1:6379 --admin 9380
  weft --config proxy.yaml";

pub(super) const ADVISE: &str = "Examples:
  weft advise --upstream redis://127.0.0.1:6379
  weft advise --from monitor.log --shards 6 --cluster";

#[cfg(feature = "replay")]
pub(super) const REPLAY: &str = "Examples:
  weft replay --upstream redis://127.0.0.1:6379
  weft replay --from monitor.log --rdb dump.rdb --config proxy.yaml
  weft replay --from monitor.log --against redis://staging:6380";

pub(super) const CHECK: &str = "Examples:
  weft check --config proxy.yaml
  weft check --import nutcracker.yml > proxy.yaml";

pub(super) const DOCTOR: &str = "Examples:
  weft doctor --upstream redis://127.0.0.1:6379
  weft doctor --config proxy.yaml --json";

pub(super) const DEV: &str = "Examples:
  weft dev --admin 9380
  weft dev --mode cluster --shards 6";

pub(super) const RESHARD: &str = "Examples:
  weft reshard --config proxy.yaml --add d=10.0.0.4:6379
  weft reshard --config proxy.yaml --status";

pub(super) const MIGRATE: &str = "Examples:
  weft migrate --config proxy.yaml --to redis://10.0.1.1:6379
  weft migrate --config proxy.yaml --verify --switch
  weft migrate --config proxy.yaml --finish";

pub(super) const BACKUP: &str = "Examples:
  weft backup --upstream redis://127.0.0.1:6379 --to monday
  weft backup --verify monday";

pub(super) const RESTORE: &str = "Examples:
  weft restore --upstream redis://127.0.0.1:6379 --from monday
  weft restore --config proxy.yaml --from monday --match 'cart:*' --live --dry-run
  weft restore --config proxy.yaml --from monday --match 'cart:*' --live";

pub(super) const DECLARE_LOST: &str = "Examples:
  weft declare-lost --config proxy.yaml b
  weft declare-lost --config proxy.yaml b --apply";

#[cfg(feature = "outbox")]
pub(super) const OUTBOX: &str = "Examples:
  weft outbox schema > outbox.sql
  weft outbox run --database postgres://weft_relay@127.0.0.1/shop --redis redis://127.0.0.1:6380
  weft outbox status --database postgres://weft_relay@127.0.0.1/shop";
