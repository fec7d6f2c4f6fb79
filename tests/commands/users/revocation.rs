//! A revocation that answers OK holds at every weft, and after a restart once it is saved.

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
        admin.must_ok("ACL LOAD");
        admin.must_ok("ACL SETUSER app >second");
        admin.must_ok("ACL SETUSER new reset on >third ~* +@all -@dangerous");
        admin.must_err("ACL LOAD", REFUSED);
        let mut app = weft.client();
        app.must_ok("AUTH app secret");

        other.terminate();
        eventually(PATIENCE, "the shards have seen it leave", || admin.call("ACL DELUSER app") == Reply::Integer(1));
        app.must_be_closed();
        admin.must_ok("CONFIG SET requirepass first");
        admin.must_ok("ACL SAVE");
        weft.terminate();
        weft.start_again();
        weft.client().must_err("AUTH app secret", "WRONGPASS");
        weft.client().must_err("PING", "NOAUTH");
        weft.client().must_ok("AUTH first");
    }
}

#[test]
fn a_weft_that_cannot_see_the_others_does_not_revoke() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    shards.servers()[0].client().must_ok("ACL SETUSER default -client|list");
    weft.client().must_err("ACL SETUSER default -get", REFUSED);
}
