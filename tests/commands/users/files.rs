//! Files of users as people have them.

use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Server, Shards, Weft, eventually, reserved_port};

/// The same commands get the same replies as from the Valkey that has written the file.
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn valkeys_rules_about_databases_hold() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users.acl");
    std::fs::write(&file, "user u on nopass ~* +@all db=1,2 (+select +get ~* db=3)\nuser none on nopass ~* +@all resetdbs\n").unwrap();
    let valkey = Server::start(Flavor::Valkey, &["--aclfile", file.to_str().unwrap()]);
    valkey.client().must_ok("ACL SAVE");
    std::fs::write(&file, format!("# by Valkey\n{}", std::fs::read_to_string(&file).unwrap())).unwrap();
    let commands = "AUTH u x;PING;GET a;DBSIZE;WATCH a;EVAL return(1) 0;SELECT 4;SELECT 1;MSET a 1 b 2;COPY a b DB 0;COPY a b DB 2;MOVE a 4;\
        MOVE a 2;FLUSHALL;SWAPDB 0 1;MULTI;SELECT 2;MGET a b;SELECT 3;GET a;EXEC;MULTI;SELECT 0;EXEC;AUTH none x;GET a;SELECT 0";
    let replies = |mut client: Client| Vec::from_iter(commands.split(';').map(|command| (command, client.call(command))));
    let expected = replies(valkey.client());
    for count in [1, 2] {
        let shards = Shards::start(Mode::Static, Flavor::main(), count);
        let weft = Weft::setup(&shards).set("acl_file", file.display()).start();
        assert_eq!(replies(weft.client()), expected);
        // The next weft reads what this one writes.
        weft.client().must_ok("ACL SAVE");
        let mut client = weft.client();
        ["AUTH u x", "SELECT 2"].iter().for_each(|command| client.must_ok(*command));
        client.must_bulk("EVAL return(redis.call('GET',KEYS[1])) 1 a", "1");
        for call in ["'SELECT',0", "'FLUSHALL'", "'MOVE',KEYS[1],0", "'COPY',KEYS[1],KEYS[1],'DB',0", "'SWAPDB',0,2"] {
            client.must_err(&format!("EVAL redis.call({call})return(1) 1 a"), "ERR ACL failure in script");
        }
        client.must_ok("MULTI");
        ["SELECT 1", "DEL b"].iter().for_each(|command| client.must_queue(*command));
        let saved = std::fs::read(&file).unwrap();
        weft.client().must_ok("ACL SETUSER u db=2");
        std::fs::write(&file, saved).unwrap();
        let reply = client.call("EXEC");
        assert!(matches!(reply.items(), Some([Reply::Error(_), Reply::Error(_)])), "{reply:?}");
    }
}

#[test]
fn a_file_that_guards_the_default_user_lets_weft_listen_beyond_loopback() {
    let (shards, folder, (port, _reservation)) = (Shards::fixed(Flavor::main(), 1), tempfile::tempdir().unwrap(), reserved_port());
    let file = folder.path().join("users.acl");
    // weft takes any name but `localhost` for one that other machines reach.
    let hosts = folder.path().join("hosts");
    std::fs::write(&hosts, "127.0.0.1 outside\n").unwrap();
    let setup =
        || Weft::setup(&shards).finding_names_in(&hosts).also_listening_on(&format!("outside:{port}")).set("acl_file", file.display());
    std::fs::write(&file, "user app on >a ~* +@all\n").unwrap();
    let mut refused = setup().begin();
    assert_eq!(refused.process().must_exit().code(), Some(64));
    assert!(refused.process().log().contains("the default user must be off or have a password"));

    std::fs::write(&file, "user default on >secret ~* +@all\n").unwrap();
    let _weft = setup().start();
    let connect = || Client::connect(([127, 0, 0, 1], port).into());
    let mut client = connect();
    client.must_ok("AUTH secret");
    client.must_int("INCR k", 1);
    std::fs::write(&file, "").unwrap();
    for opening in
        [&["ACL", "SETUSER", "default", "nopass"][..], &["ACL", "LOAD"], &["WEFT", "RELOAD"], &["CONFIG", "SET", "requirepass", ""]]
    {
        client.call(opening);
        connect().must_err("GET k", "NOAUTH");
        connect().must_ok("AUTH secret");
    }
}

/// Checks that the default user accepts exactly the `expected` ones of three passwords.
#[track_caller]
fn must_accept(weft: &Weft, expected: &[&str]) {
    let is_accepted = |password: &&str| !matches!(weft.client().call(&["AUTH", *password]), Reply::Error(_));
    assert_eq!(Vec::from_iter(["old", "new", "other"].into_iter().filter(is_accepted)), expected);
    weft.client().must_err("PING", "NOAUTH");
}

#[test]
fn the_configured_password_rotates_like_any_other() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let users = tempfile::NamedTempFile::new().unwrap();
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "old").unwrap();
    let setup = Weft::setup(&shards).set("acl_file", users.path().display()).set("password_file", password.path().display());
    let weft = setup.clone().start();
    let mut admin = weft.client();
    admin.must_ok("AUTH old");
    for rules in ["<old", "resetpass", ">new nopass", "resetpass >new", "reset on +@all", ">new <old", "<other"] {
        admin.must_err(&format!("ACL SETUSER default {rules}"), "ERR");
        must_accept(&weft, &["old"]);
    }
    admin.must_err("CONFIG SET requirepass new", "ERR CONFIG SET failed");

    admin.must_ok("ACL SETUSER default >new");
    admin.must_ok("ACL SAVE");
    must_accept(&weft, &["old", "new"]);
    let later = setup.start();
    must_accept(&later, &["old", "new"]);

    std::fs::write(&password, "new").unwrap();
    must_accept(&later, &["new"]);
    std::fs::write(&password, "other").unwrap();
    must_accept(&weft, &["new", "other"]);
}

#[test]
fn a_replaced_password_is_revoked_or_weft_says_that_it_is_not() {
    const WARNING: &str = "also accepts passwords from ACL rules";
    let shards = Shards::fixed(Flavor::main(), 1);
    let users = tempfile::NamedTempFile::new().unwrap();
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "old").unwrap();
    let setup = Weft::setup(&shards).set("acl_file", users.path().display()).set("password_file", password.path().display());
    let mut weft = setup.clone().start();
    let mut admin = weft.client();
    for command in ["AUTH old", "ACL SETUSER default >old", "ACL SAVE"] {
        admin.must_ok(command);
    }
    assert!(!setup.clone().start().process().log().contains(WARNING));

    std::fs::write(&password, "new").unwrap();
    eventually(PATIENCE, "weft warns", || weft.process().log().contains(WARNING));
    must_accept(&weft, &["old", "new"]);
    assert!(setup.clone().start().process().log().contains(WARNING));

    // After the last step of the manual, the file alone decides again.
    std::fs::write(&users, "").unwrap();
    admin.call("WEFT RELOAD");
    std::fs::write(&password, "other").unwrap();
    must_accept(&weft, &["other"]);
    let mut later = setup.start();
    must_accept(&later, &["other"]);
    assert!(!later.process().log().contains(WARNING));
}
