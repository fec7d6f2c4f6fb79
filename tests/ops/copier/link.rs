//! The connection on which a replication stream is read, and servers that withhold it.

use super::*;

#[test]
fn the_reader_confirms_no_write_and_goes_on_from_its_offset() {
    for flavor in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey] {
        let [source, target] = [(); 2].map(|()| Shards::fixed(flavor, 1));
        let ((wire, operator), server) = (behind_wire(&source), &source.servers()[0]);
        let (mover, mut client) = (operator.until(&to(&target), FOLLOWS), server.client());
        for count in 1..=3 {
            client.must_int("INCR n", count);
            eventually(PATIENCE, "it is copied", || target.servers()[0].client().call("GET n").text() == Some(count.to_string()));
            match count {
                1 => client.must_int("CLIENT KILL TYPE replica", 1),
                2 => wire.cut_all(),
                _ => client.must_int("WAIT 1 700", 0),
            }
        }
        assert!(client.call("INFO replication").text().unwrap().contains("port=0,state=online,offset=0,"));
        assert_eq!(["sync_full", "sync_partial_ok"].map(|name| figure(server, name)), [1, 2], "{}", mover.log());
    }
}

#[test]
fn writes_for_a_target_that_stalls_do_not_wait_at_the_source() {
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
    let (operator, server) =
        (Operator::with(&format!("topology: {}\nupstream: {{reply_timeout_ms: 60000}}", source.topology())), &source.servers()[0]);
    let _mover = operator.until(&to(&target), FOLLOWS);
    target.servers()[0].client().must_ok("CLIENT PAUSE 60000 WRITE");
    repeat(server, 300, "'SET', 'k', string.rep('x', 100000) .. i");
    eventually(PATIENCE, "all is sent", || figure(server, "total_net_repl_output_bytes") > 30_000_000);
    target.servers()[0].client().must_ok("CLIENT UNPAUSE");
    eventually(PATIENCE, "it is copied", || target.servers()[0].client().call("GETRANGE k -3 -1") == "300".into());
    assert_eq!(figure(server, "sync_full"), 1);
}

#[test]
fn a_backup_reads_a_replica_whose_snapshot_is_a_file() {
    let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
    let (replica, mut client) = (source.follower_of(0), source.servers()[0].client());
    replica.client().must_ok("CONFIG SET repl-diskless-sync no");
    run(&mut client, "SELECT 3,INCR n");
    let (wire, operator, mut backup) = held_before_cut(&source, "--read replicas");
    client.must_int("INCR n", 2);
    wire.release();
    backup.must_succeed(5 * PATIENCE);
    assert_eq!([&source.servers()[0], &replica].map(|server| figure(server, "sync_full")), [1, 1]);
    drop(restored(&operator.path("b"), &target));
    target.servers()[0].client().must_bulk(&["EVAL", "redis.call('SELECT', 3) return redis.call('GET', 'n')", "0"], "2");
}

#[test]
fn each_side_is_read_in_the_way_that_it_allows() {
    let (renamed, forbidden) = (["--rename-command", "PSYNC", ""], ["--user", "default", "on", "nopass", "~*", "&*", "+@all", "-replconf"]);
    for (options, ways) in [([&renamed[..], &[]], "by the by"), ([&[], &forbidden[..]], "the by the")] {
        let [source, target] = options.map(|options| Shards::fixed_with(Flavor::main(), 1, options));
        let (operator, weft) = (Operator::of(&source), Weft::start(&source));
        run(&mut weft.client(), "XADD x 1 a 1,XADD x 2 a 2,XGROUP CREATE x g 0");
        let mover = operator.until(&to(&target), FOLLOWS);
        for order in [SWITCH, BACK] {
            run(&mut weft.client(), "INCR n,XREADGROUP GROUP g me COUNT 1 STREAMS x >");
            operator.must_run(&format!("{order} --accept writers"));
        }
        weft.client().must_int("INCR n", 3);
        weft.client().must_int("XACK x g 1 2", 2);
        assert_eq!(Vec::from_iter(mover.log().lines().filter_map(|line| line.strip_prefix("reading ")?.split(' ').next())).join(" "), ways);
    }
}

#[test]
fn the_stream_is_not_read_where_that_would_stand_in_for_a_replica_or_is_refused() {
    let source = Shards::fixed_with(Flavor::main(), 1, &["--min-replicas-to-write", "1"]);
    let (operator, _replica) = (Operator::of(&source), source.follower_of(0));
    let told = operator.must_run(&format!("{BACKUP} b"));
    assert!(told.contains("`min-replicas-to-write`") && told.contains("reading by SCAN"), "{told}");
    source.servers()[0].client().must_ok("ACL SETUSER default -psync");
    operator.must_fail(&format!("{BACKUP} c --read stream"), "PSYNC is answered with NOPERM");
}
