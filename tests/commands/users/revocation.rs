//! A revocation that answers OK holds at every weft, and after a restart.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use crate::support::{Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};

const REFUSED: &str = "ERR nothing was changed";

#[test]
fn only_a_weft_that_is_alone_revokes() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let users = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&users, "user app on >secret ~* &* +@all\n").unwrap();
        let setup = Weft::setup(&shards).set("acl_file", users.path().display());
        let mut other = setup.clone().start();
        // The workers of an idle weft need not be connected.
        for server in shards.servers() {
            let list = server.client().call("CLIENT LIST").text().unwrap();
            for (id, _) in list.lines().filter(|line| line.contains("name=weft-")).filter_map(|line| line[3..].split_once(' ')) {
                server.client().call(&["CLIENT", "KILL", "ID", id]);
            }
        }

        let mut weft = setup.start();
        let mut admin = weft.client();
        for rules in ["app off", "app <secret", "app -get", "app resetkeys ~a", "app resetchannels", "default >first", "unknown off"] {
            admin.must_err(&format!("ACL SETUSER {rules}"), REFUSED);
        }
        admin.must_err("ACL SETUSER app resetpass >secret", REFUSED);
        for command in ["ACL DELUSER app", "ACL DELUSER unknown", "CONFIG SET requirepass first"] {
            admin.must_err(command, REFUSED);
        }
        admin.must_ok("MULTI");
        admin.must_queue("ACL DELUSER app");
        assert!(matches!(admin.call("EXEC").items(), Some([Reply::Error(_)])));
        // Neither takes anything away here, but the other weft may have more.
        admin.must_err("ACL LOAD", REFUSED);
        admin.must_err("ACL SETUSER unknown reset on", REFUSED);
        admin.must_ok("ACL SETUSER app >second");
        admin.must_ok("ACL SETUSER new on >third ~* +@read");
        let mut app = weft.client();
        app.must_ok("AUTH app secret");

        other.terminate();
        eventually(PATIENCE, "the shards have seen it leave", || admin.call("ACL DELUSER app") == Reply::Integer(1));
        app.must_be_closed();
        admin.must_ok("CONFIG SET requirepass first");
        weft.terminate();
        weft.start_again();
        weft.client().must_err("AUTH app secret", "WRONGPASS");
        weft.client().must_err("PING", "NOAUTH");
        weft.client().must_ok("AUTH first");
    }
}

#[test]
fn a_weft_that_is_back_before_another_does_not_revoke() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let (weft, mut other) = (Weft::start(&shards), Weft::start(&shards));
    let mut admin = weft.client();
    let uptime = |info: String| info.lines().find_map(|line| line.trim_end().strip_prefix("uptime_in_seconds:")?.parse::<u64>().ok());
    eventually(PATIENCE, "it is no new weft", || uptime(admin.call("INFO server").text().unwrap()) > Some(3));
    other.process().pause();
    shards.servers()[0].client().call("CLIENT KILL TYPE normal");
    eventually(PATIENCE, "it has reconnected", || admin.call("GET k") == Reply::Nil);
    admin.must_err("ACL SETUSER default -get", REFUSED);
}

#[test]
fn a_weft_that_cannot_see_the_others_does_not_revoke() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    shards.servers()[0].client().must_ok("ACL SETUSER default -client|list");
    weft.client().must_err("ACL SETUSER default -get", REFUSED);
}

#[test]
fn a_revocation_changes_only_its_users_in_the_file_or_is_refused() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let users = tempfile::NamedTempFile::new().unwrap();
    let kept = "# The shop\nuser kept on >secret ~* +@all\n";
    std::fs::write(&users, format!("{kept}user app on >leaked ~* +@all\nuser old on nopass")).unwrap();
    let mut weft = Weft::setup(&shards).set("acl_file", users.path().display()).start();
    let mut admin = weft.client();
    let set_mode = |mode| std::fs::set_permissions(&users, Permissions::from_mode(mode)).unwrap();

    set_mode(0o400);
    for command in ["ACL SETUSER app off", "ACL DELUSER app", "ACL SETUSER default -get", "CONFIG SET requirepass first"] {
        admin.must_err(command, "ERR nothing was changed, because weft cannot write `acl_file`");
    }
    weft.client().must_nil("GET k");
    weft.client().must_ok("AUTH app leaked");
    // A restart does not bring back a user that the file lacks.
    admin.must_ok("ACL SETUSER passing on nopass +@all -get");
    admin.must_int("ACL DELUSER passing", 1);

    set_mode(0o600);
    admin.must_ok("ACL SETUSER default -get");
    admin.must_ok("ACL SETUSER app resetpass >fresh");
    admin.must_int("ACL DELUSER old", 1);
    assert!(std::fs::read_to_string(&users).unwrap().starts_with(kept));
    weft.terminate();
    weft.start_again();
    let mut client = weft.client();
    client.must_err("GET k", "NOPERM");
    client.must_err("AUTH app leaked", "WRONGPASS");
    client.must_err("AUTH old x", "WRONGPASS");
    client.must_ok("AUTH app fresh");
}
