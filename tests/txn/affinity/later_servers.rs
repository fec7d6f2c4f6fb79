//! Values that only later servers have. Present servers stand in for those, with other replies or a command of another name.

use weft_redis::resp::Request;
use weft_routing::slot_map::{Mode, ShardId};
use weft_scripts::Script;
use weft_scripts::sandbox::source::Source;
use weft_scripts::sandbox::{Sandbox, Setting, Token};
use weft_settings::affinity::Affinity;

use super::{Reply, eval};
use crate::support::{Flavor, STATE, Shards, Weft};

const FILL: &str = "for number = 1, 3000 do redis.call('SADD', KEYS[1], 'member' .. number) end";

/// Gives the sandbox a `redis` of a later server. That has another `ENCODING` for large values, and its STTL answers `TTL`.
const STAND_IN: &str = "local real = redis local redis = setmetatable({ REDIS_VERSION_NUM = 0x080c00, \
    acl_check_cmd = function(name, ...) return name == 'sTTL' or real.acl_check_cmd(name, ...) end, \
    pcall = function(name, ...) \
      if name == 'sTTL' then return TTL end \
      return name == 'oBJECT' and 'ENCODING' or real.pcall(name, ...) \
    end }, { __index = real }) ";

#[test]
fn only_what_the_undo_log_knows_is_undone_by_elements() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let server = &shards.servers()[0];
    let mut client = server.client();
    let sorted = "for number = 1, 3000 do redis.call('ZADD', KEYS[1], number, 'member' .. number) end";
    for (fill, encoding, ttl, write, dumps) in [
        (sorted, "btree", "nil", "'ZADD', KEYS[1], 7, 'member1'", false),
        (sorted, "unheard", "nil", "'ZADD', KEYS[1], 7, 'member1'", true),
        ("redis.call('SETRANGE', KEYS[1], 9999, 'x')", "roaring", "nil", "'SETBIT', KEYS[1], 7, 1", true),
        (FILL, "hashtable", "{ -1 }", "'SREM', KEYS[1], 'member1'", false),
        (FILL, "hashtable", "{ -1 }", "'SPOP', KEYS[1]", true),
        (FILL, "hashtable", "{ 50 }", "'SREM', KEYS[1], 'member1'", true),
        (FILL, "hashtable", "{ err = 'ERR syntax error' }", "'SREM', KEYS[1], 'member1'", true),
    ] {
        client.call("DEL key");
        eval(&mut client, fill, &["key"], &[]);
        let before = eval(&mut client, STATE, &["key"], &[]);
        let text = format!("redis.call({write}) redis.call('FLUSHALL')");
        let sandbox = Sandbox::new(&Affinity::default(), Mode::Static).into();
        let script = Script::new(Source::script(text.clone().into())).sandboxed(&sandbox, false);
        let form = script.form_at(ShardId::new(0));
        let setting = Setting::new(Token::random(), 0, 0, &shards.participant("key"));
        let request = script.request(&form, &Request::new(&["EVAL", &text, "1", "key"]), &setting);
        let with_stand_in = [STAND_IN.replace("ENCODING", encoding).replace(" TTL", &format!(" {ttl}")).as_bytes(), &form.text].concat();
        let words = Vec::from_iter([&b"EVAL"[..], &with_stand_in].into_iter().chain(request.args_from(2)));
        let dumped = server.calls("dump");
        client.send_raw(Request::new(&words).bytes());
        assert!(matches!(client.receive(), Reply::Error(text) if text.contains("CROSSSLOT")), "{write}");
        assert_eq!(server.calls("dump") > dumped, dumps, "{encoding}, {ttl}");
        assert!(eval(&mut client, STATE, &["key"], &[]) == before, "{encoding}, {ttl}");
    }
}

/// With SMISMEMBER as STTL, a server seems to have members that expire, and never says of one that it does not.
#[test]
fn a_set_whose_members_may_expire_is_copied_whole() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--rename-command", "SMISMEMBER", "STTL"]);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [set, other] = [0, 1].map(|shard| shards.key_on(shard, "set"));
    let server = &shards.servers()[0];
    eval(&mut client, FILL, &[&set], &[]);
    let before = server.calls("dump");
    client.must_reply(&["SMOVE", &set, &other, "member1"], Reply::Integer(1));
    assert!(server.calls("dump") > before);
}
