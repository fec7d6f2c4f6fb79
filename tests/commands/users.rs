//! Users and their rights, compared with a plain server: the same rules and the same attempts get the same answers, wherever the keys are.

mod files;
mod revocation;
mod scripts;
mod shards_password;

use std::collections::BTreeMap;

use rustix::process::Signal;

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Server, Shards, Weft, binary, eventually};

/// Who sends what, line by line. Each name is a connection of its own.
const RULES: &str = "\
admin ACL WHOAMI
admin ACL SETUSER app on >secret ~app:* %R~read:* %W~write:* &news* +@all -@dangerous -@admin +config|get +acl|whoami +sort
admin ACL SETUSER off >secret
admin ACL SETUSER split on nopass (+@read ~r:*) (+@write ~w:*)
admin ACL GETUSER split
admin ACL GETUSER nobody
admin ACL USERS
admin ACL SETUSER app +nonsense
admin ACL SETUSER app ~* ~a
admin ACL SETUSER app allchannels &a
admin ACL SETUSER app <other
admin ACL SETUSER app #0
admin ACL SETUSER app nonsense
admin ACL SETUSER app (
admin ACL SETUSER app +config|get|x
admin ACL SETUSER app +@nonsense
admin ACL CAT nonsense
admin ACL GENPASS 0
admin ACL DELUSER default
admin ACL DRYRUN app GET app:1
admin ACL DRYRUN app GET other
admin ACL DRYRUN app FLUSHALL
admin ACL DRYRUN app PUBLISH other x
admin ACL DRYRUN nobody GET a
admin ACL DRYRUN app GET
app AUTH app wrong
app AUTH off secret
app AUTH app secret
app ACL WHOAMI
app SET app:1 1
app GET other
app GET read:1
app SET read:1 1
app SET write:1 1
app GET write:1
app SET write:1 2 GET
app EXISTS write:1 read:1
app MSET app:1 1 app:2 2 app:3 3 app:4 4
app MGET app:1 app:2 app:3 app:4
app MGET app:1 app:2 other app:4
app DEL app:1 other
app RENAME app:1 app:5
app RENAME app:5 other
app COPY read:1 write:2
app COPY write:2 read:1
app SUNIONSTORE app:u app:s1 app:s2
app SUNIONSTORE app:u app:s1 other
app FLUSHALL
app KEYS nothing*
app CONFIG SET maxmemory 0
app MONITOR
app ACL LIST
app PUBLISH news:1 x
app PUBLISH other x
app SPUBLISH other x
app SUBSCRIBE other
app PSUBSCRIBE news:*
app PSUBSCRIBE news*
app PUNSUBSCRIBE
app WATCH other
app WATCH app:1 app:2
app MULTI
app SET app:1 a
app SET app:2 b
app EXEC
app MULTI
app SET app:1 c
app SET other c
app EXEC
app GET app:1
app SORT app:l BY w_*
app SORT app:l GET #
app SORT app:l BY nosort
app SELECT 1
app SELECT 0
app RESET
app ACL WHOAMI
split AUTH split any
split SET w:1 1
split GET w:1
split GET r:1
split SET r:1 1
split COPY r:1 w:1
split PING
split AUTH default any
split ACL WHOAMI
admin ACL SETUSER default off
other PING
admin ACL SETUSER default on -get
admin GET a
admin ACL SETUSER default +@all";

/// Scripts, of which each call is held to the same rights.
const SCRIPTS: &str = "\
admin ACL SETUSER app on nopass ~app:* %R~read:* &news* +@all -@dangerous -hset +sort
app AUTH app any
app EVAL return(redis.call('set',KEYS[1],ARGV[1])) 1 app:1 v
app EVAL return(redis.call('get',KEYS[1])) 1 app:1
app EVAL return(redis.call('get',KEYS[1])) 1 other
app EVAL return(redis.call('set','app:2','v')) 0
app EVAL return(redis.call('get','app:2')) 0
app EVAL return(redis.call('get','other')) 0
app EVAL return(redis.call('get','read:1')) 0
app EVAL return(redis.call('set','read:1','v')) 0
app EVAL return(redis.call('hset',KEYS[1],'f','v')) 1 app:h
app EVAL return(redis.pcall('hset',KEYS[1],'f','v').err) 1 app:h
app EVAL redis.call('set',KEYS[1],'half')redis.call('set','other','x')return(1) 1 app:3
app GET app:3
app EVAL redis.call('set',KEYS[1],'whole')redis.pcall('set','other','x')return(1) 1 app:3
app GET app:3
admin GET other
app EVAL return(redis.call('mget',KEYS[1],KEYS[2],KEYS[3])) 3 app:1 app:2 app:3
app EVAL return(redis.call('mget',KEYS[1],KEYS[2],'other')) 2 app:1 app:2
app EVAL redis.call('set',KEYS[1],'half')redis.call('set',KEYS[2],'half')redis.call('set','other','x') 2 app:1 app:2
app MGET app:1 app:2
app EVAL redis.call('publish','news:1','x')return(1) 1 app:1
app EVAL return(redis.call('publish','other','x')) 1 app:1
app EVAL return(redis.call('flushall')) 0
app EVAL return(redis.call('config','get','x')) 0
app EVAL return(redis.call('nonsense')) 0
app EVAL return(redis.call('sort',KEYS[1],'by','w_*')) 1 app:l
app EVAL return(redis.call('exists','other')) 0
app EVAL_RO return(redis.call('get',KEYS[1])) 1 read:1
app EVAL return(1) 1 read:1
app MULTI
app EVAL return(redis.call('get',KEYS[1])) 1 app:3
app EVAL return(redis.call('get','other')) 1 app:3
app SET app:1 after
app EXEC
app GET app:1
admin ACL SETUSER app -eval
app EVAL return(1) 0";

/// The answers to `lines`, each beside its line.
fn answers(lines: &str, connect: impl Fn() -> Client) -> Vec<(String, String)> {
    let mut clients: BTreeMap<&str, Client> = BTreeMap::new();
    let mut answers = Vec::new();
    for line in lines.lines() {
        let (name, command) = line.split_once(' ').unwrap();
        let client = clients.entry(name).or_insert_with(&connect);
        answers.push((line.to_owned(), format!("{:?}", client.call(command))));
    }
    answers
}

/// The entries of ACL LOG without the client and the time, the newest first.
fn denials(client: &mut Client) -> Vec<Vec<Reply>> {
    let entries = client.call("ACL LOG 1000");
    entries.items().unwrap().iter().map(|entry| entry.items().unwrap()[..10].to_vec()).collect()
}

/// The words of `text`. In the error of a script's call, Valkey has its own name and no digest, so these do not count on it.
fn comparable(text: &str) -> Vec<&str> {
    let differs = |word: &str| matches!(word, "Redis" | "Valkey") || word.len() == 41 && word.ends_with(',');
    text.split(' ').filter(|word| Flavor::main() != Flavor::Valkey || !differs(word)).collect()
}

#[track_caller]
fn must_agree(shards: &Shards, lines: &str) {
    // weft checks the rights itself, and words its answers as Redis 7.0 does in front of any server.
    let (plain, weft) = (Server::start(Flavor::Redis7, &[]), Weft::start(shards));
    let expected = answers(lines, || plain.client());
    for ((line, expected), (_, found)) in expected.into_iter().zip(answers(lines, || weft.client())) {
        assert_eq!(comparable(&expected), comparable(&found), "{:?}, {line}", shards.mode());
    }
    assert_eq!(denials(&mut plain.client()), denials(&mut weft.client()), "{:?}", shards.mode());
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn requests_are_held_to_the_rights_of_their_user_as_by_a_plain_server() {
    must_agree(&Shards::fixed(Flavor::main(), 3), RULES);
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn scripts_are_held_to_the_rights_of_their_caller_wherever_they_run() {
    for shards in [Shards::fixed(Flavor::main(), 3), Shards::fixed(Flavor::main(), 1), Shards::cluster(Flavor::main(), 3)] {
        must_agree(&shards, SCRIPTS);
    }
}

#[test]
fn exec_checks_the_rights_again_however_its_client_tracks_keys() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut admin = weft.client();
    for tracking in ["OFF", "ON", "ON NOLOOP", "ON BCAST NOLOOP"] {
        admin.must_ok("ACL SETUSER app on nopass ~* &* +@all");
        let mut app = weft.client();
        app.call("HELLO 3 AUTH app x");
        app.must_ok(&format!("CLIENT TRACKING {tracking}"));
        app.must_ok("MULTI");
        app.must_queue("GET k");
        app.must_queue("SET k 1");
        admin.must_ok("ACL SETUSER app -set");
        let replies = app.call("EXEC").items().unwrap().to_vec();
        assert!(replies[1].text().unwrap().starts_with("NOPERM"), "tracking {tracking}: {replies:?}");
        admin.must_nil("GET k");
    }
}

#[test]
fn a_change_of_the_rules_counts_for_clients_that_are_connected() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut admin, mut app, mut listener) = (weft.client(), weft.client(), weft.client());
    admin.must_ok("ACL SETUSER app on nopass ~* &* +@all");
    app.must_ok("AUTH app x");
    listener.must_ok("AUTH app x");
    listener.call("SUBSCRIBE a");
    let [one, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    app.must_ok("MULTI");
    app.must_queue(&format!("SET {one} 1"));
    app.must_queue(&format!("INCR {other}"));
    admin.must_ok("ACL SETUSER app -incr");
    let replies = app.call("EXEC").items().unwrap().to_vec();
    assert_eq!(replies[0], Reply::ok());
    assert!(replies[1].text().unwrap().starts_with("NOPERM ACLs rules changed between the moment"), "{replies:?}");
    admin.must_nil(&format!("GET {other}"));
    app.must_err(&format!("INCR {one}"), "NOPERM this user has no permissions to run the 'incr' command");
    assert!(admin.call("CLIENT LIST").text().unwrap().contains(" user=app "));

    admin.must_ok("ACL SETUSER app resetchannels &b");
    listener.must_be_closed();
    app.must_reply("PING", Reply::Simple("PONG".to_owned()));
    admin.must_int("ACL DELUSER app nobody", 1);
    app.must_be_closed();
}

#[test]
fn users_are_read_from_their_file_and_saved_there() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users.acl");
    std::fs::write(&file, "user app on >secret ~* +@all\nuser old on nopass ~* +@all\n").unwrap();
    let mut weft = Weft::setup(&shards).set("acl_file", file.display()).start();
    let (mut admin, mut app, mut old) = (weft.client(), weft.client(), weft.client());
    app.must_ok("AUTH app secret");
    old.must_ok("AUTH old x");
    admin.must_ok("ACL SETUSER new on nopass +get ~n*");
    admin.must_ok("ACL SAVE");
    let saved = std::fs::read_to_string(&file).unwrap();
    assert!(saved.contains("user new on nopass ~n* resetchannels -@all +get\n") && !saved.contains("secret"), "{saved}");

    std::fs::write(&file, saved.replace("user old", "user older")).unwrap();
    weft.process().signal(Signal::HUP);
    old.must_be_closed();
    app.must_ok("SET a 1");
    std::fs::write(&file, "user app on nonsense\n").unwrap();
    admin.must_err("ACL LOAD", "ERR ");
    admin.must_err("WEFT RELOAD", "ERR The configuration was not reloaded");
    app.must_ok("SET a 1");
    std::fs::write(&file, "user app on >secret ~* +get\n").unwrap();
    admin.must_ok("ACL LOAD");
    app.must_err("SET a 1", "NOPERM");
    admin.must_reply("ACL USERS", Reply::array(["app", "default"]));

    admin.must_ok("ACL SETUSER passing on nopass +@all");
    let mut passing = weft.client();
    passing.must_ok("AUTH passing x");
    passing.must_ok("ACL LOAD");
    passing.must_be_closed();
}

#[test]
fn weft_does_not_start_with_a_wrong_file_of_users() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users.acl");
    for (text, problem) in [
        ("user app on +nonsense\n", "users.acl:1: Error in applying operation '+nonsense': Unknown command"),
        ("user default on nopass ~* +@all\n", "the default user has nopass here, and `password`"),
    ] {
        std::fs::write(&file, text).unwrap();
        let mut weft = Weft::setup(&shards).set("password", "sesame").set("acl_file", file.display()).begin();
        assert_eq!(weft.process().must_exit().code(), Some(64));
        assert!(weft.process().log().contains(problem), "{}", weft.process().log());
    }
}

#[test]
fn the_password_of_the_configuration_is_the_default_users() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("password", "sesame").start();
    let mut client = weft.client();
    client.must_err("ACL WHOAMI", "NOAUTH");
    client.must_ok("AUTH sesame");
    client.must_err("ACL SETUSER default nopass", "ERR The password of the 'default' user is set by `password`");
    client.must_ok("ACL SETUSER app on >other +ping");
    let hash = "d9298a10d1b0735837dc4bd85dac641b0f3cef27a47e5d53a54f2f3f5b2fcffa";
    let app = format!("user app on #{hash} resetchannels -@all +ping");
    client.must_reply("ACL LIST", Reply::array([&app[..], "user default on ~* &* +@all"]));
    let mut app = weft.client();
    app.must_err("PING", "NOAUTH");
    app.must_err("AUTH default other", "WRONGPASS");
    assert!(matches!(app.call("HELLO 3 AUTH app other"), Reply::Map(_)));
    app.must_reply("PING", Reply::Simple("PONG".to_owned()));
}

/// Commands of Redis 8.8 that weft's table lacks. Each rule comes before the first use of its command.
const NEWER: &str = "\
admin ACL SETUSER reader on nopass ~* +@all -@write
admin ACL SETUSER named on nopass ~k* +@all -delex -@array +arget -cluster -@dangerous
admin ACL SETUSER writer on nopass %R~r* ~k* -@all +@write +@scripting -@stream
admin ACL SETUSER reader +nonsense
admin ACL SETUSER reader -@nonsense
admin MSET k 1 r 1
reader AUTH reader x
reader DELEX k
reader INCREX k
reader ARSET k1 0 a
reader XACKDEL k2 g IDS 1 1-1
reader DIGEST k
reader MULTI
reader DELEX k
reader EXEC
reader EVAL return(redis.call('DELEX',KEYS[1])) 1 k
reader EVAL return(redis.call('ARSET',KEYS[2],0,'a')) 3 k k1 k2
reader EVAL return(redis.call('DIGEST',KEYS[1])) 3 k k1 k2
reader EVAL return(redis.acl_check_cmd('DELEX',KEYS[1])) 1 k
reader EVAL return(redis.acl_check_cmd('DIGEST',KEYS[1])) 1 k
reader FCALL remove 1 k
named AUTH named x
named DELEX k
named ARLEN k1
named ARGET k1 0
named ARGET r1 0
named CLUSTER MIGRATION STATUS ALL
named EVAL return(redis.call('ARLEN',KEYS[1])) 1 k1
named EVAL return(redis.call('ARGET',KEYS[1],0)) 1 k1
named EVAL return(redis.call('DIGEST','r')) 1 k
writer AUTH writer x
writer ARSET k1 0 a
writer ARGET k1 0
writer XACKDEL k2 g IDS 1 1-1
writer DELEX r
writer EVAL return(redis.call('DELEX','r')) 1 k
writer EVAL return(redis.call('DIGEST',KEYS[1])) 1 k
writer FCALL remove 1 k
admin MGET k r";

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn commands_that_only_the_shards_know_are_in_the_categories_that_the_shards_name() {
    let library = "#!lua name=l\nredis.register_function('remove', function(keys) return redis.call('DELEX', keys[1]) end)";
    // Redis 8 has other words for a denial than Redis 7.0.
    let outcomes = |connect: &dyn Fn() -> Client| {
        connect().must_bulk(&["FUNCTION", "LOAD", library], "l");
        let is_denial = |reply: &str| ["NOPERM", "ACL failure", "The user executing the script"].iter().any(|text| reply.contains(text));
        Vec::from_iter(
            answers(NEWER, connect).into_iter().map(|(line, reply)| (line, if is_denial(&reply) { "denied".into() } else { reply })),
        )
    };
    let plain = Server::start(Flavor::Redis8, &[]);
    let expected = outcomes(&|| plain.client());
    for shards in [Shards::fixed(Flavor::Redis8, 3), Shards::fixed(Flavor::Redis8, 1), Shards::start(Mode::Cluster, Flavor::Redis8, 3)] {
        let weft = Weft::start(&shards);
        for (expected, found) in expected.iter().zip(outcomes(&|| weft.client())) {
            assert_eq!(*expected, found, "{:?}", shards.mode());
        }
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_command_without_categories_is_denied_to_a_user_with_any_denial_unless_a_rule_names_it() {
    let shards = Shards::fixed(Flavor::Redis8, 2);
    let weft = Weft::start(&shards);
    for (rules, is_allowed) in [
        ("+@all", true),
        ("+@all -@write", false),
        ("+@all -flushall", false),
        ("+@all +vcard -flushall", true),
        ("+@all +vcard -@write", false),
        ("+@all -@write +vcard", true),
        ("+@read +@scripting", false),
    ] {
        let mut client = weft.client();
        client.must_ok(&format!("ACL SETUSER u reset on nopass ~k {rules}"));
        client.must_ok("AUTH u x");
        for command in ["VCARD k", "EVAL return(redis.call('VCARD',KEYS[1])) 1 k"] {
            assert_eq!(client.call(command) == Reply::Integer(0), is_allowed, "{rules}: {command}");
        }
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn one_newer_shard_is_enough_for_rules_and_questions_about_its_commands() {
    let (old, new) = (Shards::fixed(Flavor::Redis7, 1), Shards::fixed(Flavor::Redis8, 1));
    let [first, second] = [&old, &new].map(|shards| shards.servers()[0].address());
    let topology = format!("{{static: {{shards: [{{name: old, address: \"{first}\"}}, {{name: new, address: \"{second}\"}}]}}}}");
    let start = || Weft::setup(&old).before(&topology).start();
    let weft = start();
    let mut client = weft.client();
    client.must_ok("ACL SETUSER default -@write");
    client.must_err("DELEX k", "NOPERM");
    start().client().must_ok("ACL SETUSER u on +delex +@array");
    start().client().must_ok("ACL DRYRUN default DELEX k");
    let weft = start();
    assert!(weft.client().call("ACL CAT write").items().unwrap().contains(&"increx".into()));
    assert!(weft.client().call("ACL CAT").items().unwrap().contains(&"array".into()));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_name_in_the_file_is_wrong_only_when_the_shards_have_answered() {
    let (mut shards, folder) = (Shards::fixed(Flavor::Redis8, 1), tempfile::tempdir().unwrap());
    let file = folder.path().join("users.acl");
    shards.server(0).process().kill();
    let right = "user app on nopass ~* +@all -delex -@array\n";
    std::fs::write(&file, right).unwrap();
    let mut weft = Weft::setup(&shards).set("acl_file", file.display()).set("upstream.reply_timeout_ms", 1000).begin();
    let config = weft.folder().join("proxy.yaml");
    let must_check = |code, part: &str| {
        let output = std::process::Command::new(binary()).args(["check", "--config"]).arg(&config).output().unwrap();
        let told = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(code) && told.contains(part), "{told}");
    };
    must_check(0, &format!("could not be asked about names that weft does not know: {}:1: '-delex'\n", file.display()));
    eventually(PATIENCE, "weft waits", || weft.process().log().contains("could not be asked"));
    shards.server(0).restart();
    eventually(PATIENCE, "weft serves", || weft.process().log().contains("serving"));
    let mut client = weft.client();
    client.must_ok("AUTH app x");
    client.must_err("DELEX k", "NOPERM");

    std::fs::write(&file, "user app -nonsense\n").unwrap();
    must_check(64, "Unknown command");
    shards.server(0).process().kill();
    for wrong in [format!("{right}user other (\n"), format!("user other (\n{right}")] {
        std::fs::write(&file, wrong).unwrap();
        must_check(64, "Unmatched parenthesis");
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_file_of_users_may_name_what_only_the_shards_know() {
    let shards = Shards::fixed(Flavor::Redis8, 1);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users.acl");
    std::fs::write(&file, "").unwrap();
    let start = || Weft::setup(&shards).set("acl_file", file.display()).start();
    let reloaded = start();
    // ACL LOAD needs a weft that is alone.
    let own_shards = Shards::fixed(Flavor::Redis8, 1);
    let loaded = Weft::setup(&own_shards).set("acl_file", file.display()).start();
    std::fs::write(&file, "user app on nopass ~* +@all -@array -delex -@stream +xnack\n").unwrap();
    assert!(!matches!(reloaded.client().call("WEFT RELOAD"), Reply::Error(_)));
    loaded.client().must_ok("ACL LOAD");
    loaded.client().must_ok("ACL SAVE");
    for weft in [reloaded, loaded, start()] {
        let mut client = weft.client();
        client.must_ok("AUTH app x");
        ["ARLEN k", "DELEX k", "XACKDEL k g IDS 1 1-1"].into_iter().for_each(|command| drop(client.must_err(command, "NOPERM")));
        client.must_nil("DIGEST k");
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_blocked_client_takes_nothing_from_a_key_to_which_it_has_lost_the_right() {
    let shards = Shards::fixed(Flavor::Valkey, 2);
    let weft = Weft::start(&shards);
    let (mut admin, mut app) = (weft.client(), weft.client());
    admin.must_ok("ACL SETUSER app on nopass +@all allkeys");
    app.must_ok("AUTH app any");
    app.send("BLPOP jobs 0");
    eventually(PATIENCE, "it waits", || admin.call("INFO clients").text().unwrap().contains("blocked_clients:1"));
    admin.must_ok("ACL SETUSER app resetkeys");
    admin.must_int("RPUSH jobs one", 1);
    assert!(app.receive_frame().starts_with(b"-NOPERM "));
    admin.must_int("LLEN jobs", 1);
    // The log names the command that was refused, not the one before it.
    app.must_err("GET other", "NOPERM");
    admin.send("ACL LOG 1");
    assert!(String::from_utf8_lossy(&admin.receive_frame()).contains(" cmd=get "));
}

#[test]
fn exec_without_authentication_is_aborted() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("password", "secret").start();
    weft.client().must_err("EXEC", "EXECABORT Transaction discarded because of: NOAUTH");
}
