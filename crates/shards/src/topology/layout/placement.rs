//! The slots of static servers: as configured, or divided evenly.

use weft_routing::slot_map::SlotMap;
use weft_settings::config::StaticConfig;

use super::Layout;

/// The map that `config` describes.
pub fn place(config: &StaticConfig) -> SlotMap {
    Layout::of(config).map(&config.affinity)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use weft_routing::slot_map::{Mode, ShardId};
    use weft_settings::config::{Config, TopologyConfig};

    use super::*;

    fn placed(shards: &str) -> SlotMap {
        let text = format!("topology: {{static: {{shards: [{shards}]}}}}");
        let TopologyConfig::Static(config) = Config::parse(&text, "test").unwrap().topology else { unreachable!() };
        place(&config)
    }

    #[test]
    fn three_shards_share_evenly_as_redis_cli_divides() {
        let map = placed("{name: a, address: 'h:1'}, {name: b, address: 'h:2'}, {name: c, address: 'h:3'}");
        let ranges: Vec<_> = map.ids().flat_map(|id| map.ranges(id)).collect();
        assert_eq!(ranges, [0..=5460, 5461..=10922, 10923..=16383]);
        assert_eq!(map.shard_named("c"), Some(ShardId::new(2)));
    }

    #[test]
    fn keys_of_a_group_have_one_shard() {
        let text = "{topology: {static: {shards: [{name: a, address: 'h:1'}, {name: b, address: 'h:2'}]}}, affinity: ['app:{user}:*']}";
        let TopologyConfig::Static(config) = Config::parse(text, "test").unwrap().topology else { unreachable!() };
        let map = place(&config);
        let owners = |keys: &[&str]| keys.iter().map(|key| map.owner(map.affinity().slot(key.as_bytes()))).collect::<Vec<_>>();
        for user in ["a", "b", "c", "d"] {
            let owners = owners(&[&format!("app:{user}:x"), &format!("app:{user}:y:z"), &format!("app:{user}")]);
            assert!(owners.iter().all(|owner| *owner == owners[0]), "{user}");
        }
    }

    #[test]
    fn explicit_ranges_are_kept() {
        let map = placed("{name: a, address: 'h:1', slots: [100, 0-98]}, {name: b, address: 'h:2', slots: [99, 101-16383]}");
        assert_eq!(map.ranges(ShardId::new(0)), [0..=98, 100..=100]);
        assert_eq!(map.ranges(ShardId::new(1)), [99..=99, 101..=16383]);
        assert_eq!(map.mode(), Mode::Static);
    }
}
