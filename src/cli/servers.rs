//! The value of an option that names a server for a new shard: `migrate --to` and `reshard --add`.

use weft_ops::migrate::Target;
use weft_settings::config::{SentinelConfig, StaticShard};
use weft_settings::node_addr::{NodeAddr, ServerUrl};

/// Like [`target`], but takes no unix socket, and a name unless it is a URL.
pub(super) fn added(text: &str) -> Result<Target, &'static str> {
    let wrong = "write it as d=10.0.0.4:6379 or d=redis://10.0.0.4:6379, with a name of letters, digits, `_`, `.` or `-`";
    let (name, server) = split_name(text);
    if name.is_none() && !server.contains("://") {
        return Err(wrong);
    }
    networked(name, server)?.ok_or(wrong)
}

/// An address, a URL or `MASTER@SENTINEL,SENTINEL`, perhaps after `NAME=`.
pub(super) fn target(text: &str) -> Result<Target, &'static str> {
    let wrong = "write it as redis://10.0.0.4:6379, or as d=redis://10.0.0.4:6379 to name the shard; repeat --to for each server";
    let (name, server) = split_name(text);
    if let Some(address) = NodeAddr::socket(server.strip_prefix("unix:").unwrap_or(server)) {
        let name = name.ok_or("give a socket a name, as d=unix:/run/redis.sock")?.to_owned();
        return Ok(Target { shard: StaticShard { name, address, sentinel: None, slots: Vec::new() }, is_tls: None });
    }
    networked(name, server)?.ok_or(wrong)
}

fn split_name(text: &str) -> (Option<&str>, &str) {
    text.split_once('=').filter(|(name, _)| StaticShard::is_name(name)).map_or((None, text), |(name, server)| (Some(name), server))
}

/// The shard at `server`, which is no unix socket. `None` if that is malformed.
fn networked(name: Option<&str>, server: &str) -> Result<Option<Target>, &'static str> {
    // A login would pass for the name of a master, and be sent to the server as that.
    if server.contains('@') && (server.contains("://") || server.starts_with(':')) {
        return Err("each weft needs the login, so put it into their file: under `upstream.overrides` if it differs from `upstream`");
    }
    let (address, sentinel, is_tls) = if let Some((master, sentinels)) = server.split_once('@') {
        let Ok(sentinels) = sentinels.split(',').map(str::parse).collect::<Result<Vec<NodeAddr>, _>>() else { return Ok(None) };
        (sentinels[0].clone(), Some(SentinelConfig { master: master.to_owned(), sentinels, ..SentinelConfig::default() }), None)
    } else {
        let Ok(ServerUrl { address, is_tls }) = server.parse() else { return Ok(None) };
        (address, None, is_tls)
    };
    let name = match name {
        Some(name) => name.to_owned(),
        None if sentinel.is_some() => default_name(server),
        None => default_name(&address.to_string()),
    };
    Ok(Some(Target { shard: StaticShard { name, address, sentinel, slots: Vec::new() }, is_tls }))
}

fn default_name(server: &str) -> String {
    let plain = server.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    // The beginning and the end of a long host tell most.
    if plain.len() > 64 { format!("{}-{}", &plain[..48], &plain[plain.len() - 15..]) } else { plain }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_url_with_or_without_a_name() {
        let read = |text| target(text).map(|Target { shard, is_tls }| format!("{} {} {is_tls:?}", shard.name, shard.address));
        assert_eq!(read("redis://h.example/").as_deref(), Ok("h.example-6379 h.example:6379 Some(false)"));
        assert_eq!(read("d=rediss://[::1]:7000/0").as_deref(), Ok("d [::1]:7000 Some(true)"));
        assert_eq!(read("d=main@s:1,t:2").as_deref(), Ok("d s:1 None"));
        for wrong in ["", "h", "http://h:1", "redis://h:1/3", "redis://u:p=q@h:1", "redis://a:1,redis://b:1", "redis://"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_added_shard_is_a_url_or_has_a_name() {
        let read = |text| added(text).map(|Target { shard, is_tls }| format!("{} {} {is_tls:?}", shard.name, shard.address));
        assert_eq!(read("d=h:1").as_deref(), Ok("d h:1 None"));
        assert_eq!(read("REDISS://h").as_deref(), Ok("h-6379 h:6379 Some(true)"));
        for wrong in ["h:1", "d=unix:/run/redis.sock", "d=:secret@h:1", "d=redis://u:secret@h:1", "d=a:1,b:2"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
