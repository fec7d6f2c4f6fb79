//! weft does not open the shards to a client that they would refuse.

use crate::support::{Flavor, Mode, PATIENCE, Reply, Shards, Weft, eventually};

#[test]
fn clients_log_in_as_they_would_at_a_shard() {
    for (mode, closing) in [(Mode::Static, "-@write"), (Mode::Cluster, "off")] {
        let shards = Shards::start(mode, Flavor::main(), 2);
        shards.servers().iter().for_each(|server| server.client().must_ok("ACL SETUSER app on >first >second ~* &* +@all"));
        let (password, users) = (tempfile::NamedTempFile::new().unwrap(), tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&password, "first").unwrap();
        let setup = Weft::setup(&shards).set("upstream.username", "app").set("upstream.password_file", password.path().display());
        let weft = setup.clone().start();
        weft.client().must_ok("SET k v");
        weft.client().must_ok("AUTH app first");

        shards.servers()[1].client().must_ok(&format!("ACL SETUSER default {closing}"));
        eventually(PATIENCE, "weft follows the shard", || matches!(weft.client().call("GET k"), Reply::Error(_)));
        let mut later = setup.clone().set("acl_file", users.path().display()).start();
        let mut client = later.client();
        client.must_err("GET k", "NOAUTH");
        for login in ["AUTH wrong", "AUTH default wrong", "AUTH app wrong", "AUTH other first", "HELLO 3 AUTH app wrong"] {
            client.must_err(login, "WRONGPASS");
        }
        client.must_ok("AUTH app first");
        client.must_reply("CONFIG GET requirepass", Reply::array(["requirepass", ""]));
        client.must_ok("ACL SAVE");
        client.call("RESET");
        client.must_err("GET k", "NOAUTH");

        std::fs::write(&password, "second").unwrap();
        weft.client().must_err("AUTH first", "WRONGPASS");
        later.terminate();
        later.start_again();
        later.client().must_ok("AUTH second");

        setup.clone().set("allow_anonymous", true).start().client().must_bulk("GET k", "v");
        let own = setup.set("password", "own").start();
        own.client().must_err("AUTH second", "WRONGPASS");
        own.client().must_err("AUTH app second", "WRONGPASS");
    }
}
