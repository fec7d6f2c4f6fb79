# Print an optspec for argparse to handle cmd's options that are independent of any subcommand.
function __fish_weft_global_optspecs
    string join \n config= upstream= listen= admin= take-over accept-strays h/help V/version
end

function __fish_weft_needs_command
    # Figure out if the current invocation already has a command.
    set -l cmd (commandline -opc)
    set -e cmd[1]
    argparse -s (__fish_weft_global_optspecs) -- $cmd 2>/dev/null
    or return
    if set -q argv[1]
        # Also print the command, so this can be used to figure out what it is.
        echo $argv[1]
        return 1
    end
    return 0
end

function __fish_weft_using_subcommand
    set -l cmd (__fish_weft_needs_command)
    test -z "$cmd"
    and return 1
    contains -- $cmd[1] $argv
end

complete -c weft -n "__fish_weft_needs_command" -l config -d 'The configuration file; the sample `proxy.yaml` documents every key' -r -F
complete -c weft -n "__fish_weft_needs_command" -l upstream -d 'Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_needs_command" -l listen -d 'Address or port for clients; overrides `listen` of the file [env: WEFT_LISTEN] [default: 127.0.0.1:6380]' -r
complete -c weft -n "__fish_weft_needs_command" -l admin -d 'Address or port of the console, metrics and probes; overrides `admin` of the file [env: WEFT_ADMIN]' -r
complete -c weft -n "__fish_weft_needs_command" -l take-over -d 'Take over the listening sockets of the running weft, which drains and exits. Needs `hand_over` in the configuration'
complete -c weft -n "__fish_weft_needs_command" -l accept-strays -d 'Start on static shards even if existing keys are on the wrong shard, where clients will not find them'
complete -c weft -n "__fish_weft_needs_command" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_needs_command" -s V -l version -d 'Print version'
complete -c weft -n "__fish_weft_needs_command" -f -a "advise" -d 'Tell from a server\'s traffic what sharding will cost, and how to make it cheaper. Writes nothing'
complete -c weft -n "__fish_weft_needs_command" -f -a "replay" -d 'Run recorded traffic on one server and on shards behind weft, and compare all replies and keys'
complete -c weft -n "__fish_weft_needs_command" -f -a "check" -d 'Validate a configuration, and print it with all defaults'
complete -c weft -n "__fish_weft_needs_command" -f -a "doctor" -d 'Check the shards for problems, and suggest fixes. Writes no key'
complete -c weft -n "__fish_weft_needs_command" -f -a "dev" -d 'Start temporary shards with weft in front of them, for development'
complete -c weft -n "__fish_weft_needs_command" -f -a "reshard" -d 'Add, remove or rebalance static shards, online'
complete -c weft -n "__fish_weft_needs_command" -f -a "migrate" -d 'Move all keys from static shards to a cluster or to other servers, online and reversibly'
complete -c weft -n "__fish_weft_needs_command" -f -a "backup" -d 'Take a consistent backup of all shards, online'
complete -c weft -n "__fish_weft_needs_command" -f -a "restore" -d 'Restore a backup or RDB files into any topology, or get some keys back'
complete -c weft -n "__fish_weft_needs_command" -f -a "declare-lost" -d 'Go on without the data of a shard that is lost or has come back empty, and finish its transactions'
complete -c weft -n "__fish_weft_needs_command" -f -a "outbox" -d 'Apply Redis writes that commit with a PostgreSQL transaction, exactly once'
complete -c weft -n "__fish_weft_needs_command" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c weft -n "__fish_weft_using_subcommand advise" -l upstream -d 'The Redis or weft to listen to, as redis://host:6379 or rediss://user@host:6379. Its password comes from WEFT_UPSTREAM_PASSWORD [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand advise" -l seconds -d 'How long to listen; Ctrl-C ends it sooner' -r
complete -c weft -n "__fish_weft_using_subcommand advise" -l from -d 'Instead of listening, read what `redis-cli monitor` has saved. `-` is the standard input' -r -F
complete -c weft -n "__fish_weft_using_subcommand advise" -l shards -d 'The number of shards to plan for [default: as load and memory need, and at least 3]' -r
complete -c weft -n "__fish_weft_using_subcommand advise" -l maxmemory -d 'The memory of each shard to plan for, such as 4gb [default: the server\'s `maxmemory`]' -r
complete -c weft -n "__fish_weft_using_subcommand advise" -l cluster -d 'Plan for a Redis Cluster instead of static shards'
complete -c weft -n "__fish_weft_using_subcommand advise" -l json -d 'Print JSON'
complete -c weft -n "__fish_weft_using_subcommand advise" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand replay" -l upstream -d 'The Redis to record, as for `weft advise`. With --from it is only asked for scripts and functions [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand replay" -l seconds -d 'How long to record; Ctrl-C begins the replay sooner' -r
complete -c weft -n "__fish_weft_using_subcommand replay" -l from -d 'Instead of recording, read what `redis-cli monitor` has saved. `-` is the standard input' -r -F
complete -c weft -n "__fish_weft_using_subcommand replay" -l rdb -d 'An RDB file with the data to begin with; can be repeated' -r -F
complete -c weft -n "__fish_weft_using_subcommand replay" -l script -d 'A file with a script or a library of functions, or a folder of such files; can be repeated' -r -F
complete -c weft -n "__fish_weft_using_subcommand replay" -l config -d 'Take the settings, the rules, and the kind and number of shards from this file. Its servers are not used' -r -F
complete -c weft -n "__fish_weft_using_subcommand replay" -l shards -d 'The number of temporary shards [default: that of --config, or 3]' -r
complete -c weft -n "__fish_weft_using_subcommand replay" -l affinity -d 'Add an affinity rule or a preset' -r
complete -c weft -n "__fish_weft_using_subcommand replay" -l against -d 'Instead of temporary shards, use this empty server or proxy [env for its password: WEFT_AGAINST_PASSWORD]' -r
complete -c weft -n "__fish_weft_using_subcommand replay" -l server -d 'The server to run [default: redis-server or valkey-server from PATH]' -r -F
complete -c weft -n "__fish_weft_using_subcommand replay" -l cluster -d 'Make them a Redis Cluster instead of static shards'
complete -c weft -n "__fish_weft_using_subcommand replay" -l evicting -d 'Tell weft that the shards may evict any key, as with allkeys-lru [default: as the recorded server does]'
complete -c weft -n "__fish_weft_using_subcommand replay" -l values -d 'Show the first request of each difference and both replies, with their keys and values'
complete -c weft -n "__fish_weft_using_subcommand replay" -l json -d 'Print JSON'
complete -c weft -n "__fish_weft_using_subcommand replay" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand check" -l config -d 'The configuration file; the sample `proxy.yaml` documents every key' -r -F
complete -c weft -n "__fish_weft_using_subcommand check" -l upstream -d 'Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand check" -l listen -d 'Address or port for clients; overrides `listen` of the file [env: WEFT_LISTEN] [default: 127.0.0.1:6380]' -r
complete -c weft -n "__fish_weft_using_subcommand check" -l admin -d 'Address or port of the console, metrics and probes; overrides `admin` of the file [env: WEFT_ADMIN]' -r
complete -c weft -n "__fish_weft_using_subcommand check" -l import -d 'Convert this twemproxy configuration, and print the result' -r -F
complete -c weft -n "__fish_weft_using_subcommand check" -l pool -d 'The pool to import, if the file has several' -r
complete -c weft -n "__fish_weft_using_subcommand check" -l shards -d 'Compare the configuration with the layout and keys of the static shards, and print the layout. For a cluster, run `doctor`'
complete -c weft -n "__fish_weft_using_subcommand check" -l accept-strays -d 'Only warn if keys are on the wrong shard'
complete -c weft -n "__fish_weft_using_subcommand check" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand doctor" -l config -d 'The configuration file; the sample `proxy.yaml` documents every key' -r -F
complete -c weft -n "__fish_weft_using_subcommand doctor" -l upstream -d 'Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand doctor" -l listen -d 'Address or port for clients; overrides `listen` of the file [env: WEFT_LISTEN] [default: 127.0.0.1:6380]' -r
complete -c weft -n "__fish_weft_using_subcommand doctor" -l admin -d 'Address or port of the console, metrics and probes; overrides `admin` of the file [env: WEFT_ADMIN]' -r
complete -c weft -n "__fish_weft_using_subcommand doctor" -l json -d 'Print JSON'
complete -c weft -n "__fish_weft_using_subcommand doctor" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand dev" -l shards -d 'Number of shards' -r
complete -c weft -n "__fish_weft_using_subcommand dev" -l mode -d 'Independent servers, or a Redis Cluster' -r -f -a "static\t''
cluster\t''"
complete -c weft -n "__fish_weft_using_subcommand dev" -l listen -d 'Address or port for clients, on loopback' -r
complete -c weft -n "__fish_weft_using_subcommand dev" -l admin -d 'Address or port of the console, metrics and probes, on loopback' -r
complete -c weft -n "__fish_weft_using_subcommand dev" -l workers -d 'Number of worker threads; a single one handles all clients\' commands in arrival order [default: one per core]' -r
complete -c weft -n "__fish_weft_using_subcommand dev" -l server -d 'The server to run [default: redis-server or valkey-server from PATH]' -r -F
complete -c weft -n "__fish_weft_using_subcommand dev" -l demo -d 'Run some transfers across shards, then keep serving'
complete -c weft -n "__fish_weft_using_subcommand dev" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l config -d 'The configuration file; the sample `proxy.yaml` documents every key' -r -F
complete -c weft -n "__fish_weft_using_subcommand reshard" -l upstream -d 'Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l listen -d 'Address or port for clients; overrides `listen` of the file [env: WEFT_LISTEN] [default: 127.0.0.1:6380]' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l admin -d 'Address or port of the console, metrics and probes; overrides `admin` of the file [env: WEFT_ADMIN]' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l add -d 'Add an empty server as a shard; also as NAME=URL, or with Sentinel as NAME=MASTER@SENTINEL,SENTINEL' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l remove -d 'Remove a shard, and move its keys to the others' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l weights -d 'Distribute the slots by these weights; shards that are not listed have weight 1' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l affinity -d 'Add an affinity rule or a preset, and move the keys that it groups' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l remove-affinity -d 'Remove an affinity rule or a preset, and spread its keys again' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l rate -d 'Maximum keys to copy or delete per second [default: 0, no limit]' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l hold-ms -d 'Abort and retry a switch that pauses clients for longer than this [default: 1000]' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l accept -d 'Continue even if these checks fail, and lose what they protect' -r -f -a "compactions\t''
indexes\t''
room\t''"
complete -c weft -n "__fish_weft_using_subcommand reshard" -l to-slots -d 'Convert twemproxy\'s key distribution to slots; any other change does that too'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l dry-run -d 'Print what the change would move, and the room that each shard would have left; write nothing'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l status -d 'Print the layout and the progress'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l pause -d 'Pause the running reshard, from any machine'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l resume -d 'Continue a paused or interrupted reshard'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l cancel -d 'Stop resharding, and leave the slots and the rules as they are now'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l forget -d 'Delete the stored layout, so that the next weft uses that of its file. Moves no key'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l delete-strays -d 'Also delete existing keys of the moving slots that are on the wrong shard'
complete -c weft -n "__fish_weft_using_subcommand reshard" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l config -d 'The configuration file; the sample `proxy.yaml` documents every key' -r -F
complete -c weft -n "__fish_weft_using_subcommand migrate" -l upstream -d 'Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l listen -d 'Address or port for clients; overrides `listen` of the file [env: WEFT_LISTEN] [default: 127.0.0.1:6380]' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l admin -d 'Address or port of the console, metrics and probes; overrides `admin` of the file [env: WEFT_ADMIN]' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l to -d 'Start copying, and replicate changes until --finish. Give one node of an empty cluster as redis://host:6379, or repeat for each empty server: URL, NAME=URL, or with Sentinel NAME=MASTER@SENTINEL,SENTINEL' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l affinity -d 'Give the target this affinity rule or preset, after those of the source' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l remove-affinity -d 'Leave out this affinity rule or preset of the source at the target' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l rate -d 'Maximum keys to copy or compare per second, not counting those that clients change [default: 0, no limit]' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l hold-ms -d 'Abort and retry a switch that pauses clients for longer than this' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l accept -d 'Continue even if these checks fail' -r -f -a "affinity\t''
compactions\t''
databases\t''
deletions\t''
indexes\t''
room\t''
strays\t''
writers\t''"
complete -c weft -n "__fish_weft_using_subcommand migrate" -l read -d 'How to read the keys and their changes, if this command is the one that copies' -r -f -a "auto\t'The replication stream where the servers allow that, and otherwise SCAN'
stream\t'The replication stream of the primaries'
replicas\t'The replication stream of replicas where there are any, so that the primaries do not fork'
scan\t'SCAN and DUMP; a key that changes is read again whole'"
complete -c weft -n "__fish_weft_using_subcommand migrate" -l resume -d 'Restart copying and replication after an interruption'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l verify -d 'Compare all keys on both sides, and list those that differ'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l switch -d 'Switch all wefts to the target at once; changes then replicate back to the source'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l back -d 'Switch all wefts back to the source'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l finish -d 'End the migration on the side that serves clients now; this cannot be undone'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l cancel -d 'End the migration only if the source serves clients'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l status -d 'Print the state of the migration'
complete -c weft -n "__fish_weft_using_subcommand migrate" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c weft -n "__fish_weft_using_subcommand backup" -l config -d 'The configuration file; the sample `proxy.yaml` documents every key' -r -F
complete -c weft -n "__fish_weft_using_subcommand backup" -l upstream -d 'Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand backup" -l listen -d 'Address or port for clients; overrides `listen` of the file [env: WEFT_LISTEN] [default: 127.0.0.1:6380]' -r
complete -c weft -n "__fish_weft_using_subcommand backup" -l admin -d 'Address or port of the console, metrics and probes; overrides `admin` of the file [env: WEFT_ADMIN]' -r
complete -c weft -n "__fish_weft_using_subcommand backup" -l to -d 'The folder for the backup; it is created if missing. `-` is the standard output' -r -F
complete -c weft -n "__fish_weft_using_subcommand backup" -l verify -d 'Check the backup in this folder or file instead, without a server. `-` is the standard input' -r -F
complete -c weft -n "__fish_weft_using_subcommand backup" -l rate -d 'Maximum keys to read per second, not counting those that clients change [default: 0, no limit]' -r
complete -c weft -n "__fish_weft_using_subcommand backup" -l hold-ms -d 'Abort and retry the final step if it pauses writes for longer than this' -r
complete -c weft -n "__fish_weft_using_subcommand backup" -l read -d 'How to read the keys and their changes' -r -f -a "auto\t'The replication stream where the servers allow that, and otherwise SCAN'
stream\t'The replication stream of the primaries'
replicas\t'The replication stream of replicas where there are any, so that the primaries do not fork'
scan\t'SCAN and DUMP; a key that changes is read again whole'"
complete -c weft -n "__fish_weft_using_subcommand backup" -l accept -d 'Continue even if these checks fail, and leave out what they protect' -r -f -a "compactions\t''
indexes\t''"
complete -c weft -n "__fish_weft_using_subcommand backup" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c weft -n "__fish_weft_using_subcommand restore" -l config -d 'The configuration file; the sample `proxy.yaml` documents every key' -r -F
complete -c weft -n "__fish_weft_using_subcommand restore" -l upstream -d 'Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand restore" -l listen -d 'Address or port for clients; overrides `listen` of the file [env: WEFT_LISTEN] [default: 127.0.0.1:6380]' -r
complete -c weft -n "__fish_weft_using_subcommand restore" -l admin -d 'Address or port of the console, metrics and probes; overrides `admin` of the file [env: WEFT_ADMIN]' -r
complete -c weft -n "__fish_weft_using_subcommand restore" -l from -d 'The folder or file of a backup, or one or more RDB files. `-` is the standard input' -r -F
complete -c weft -n "__fish_weft_using_subcommand restore" -l match -d 'Restore only the keys that match this pattern, as in SCAN; can be repeated' -r
complete -c weft -n "__fish_weft_using_subcommand restore" -l db -d 'Restore only the keys of these databases' -r
complete -c weft -n "__fish_weft_using_subcommand restore" -l rate -d 'Maximum keys to write per second [default: 0, no limit]' -r
complete -c weft -n "__fish_weft_using_subcommand restore" -l accept -d 'Continue even if these checks fail, and lose what they protect; `room` counts only with --live' -r -f -a "compactions\t''
indexes\t''
room\t''"
complete -c weft -n "__fish_weft_using_subcommand restore" -l live -d 'Restore into shards that serve clients, and replace keys of the same names. Without it the shards must be empty'
complete -c weft -n "__fish_weft_using_subcommand restore" -l dry-run -d 'Check the target, and list each key that would be replaced or created; write nothing'
complete -c weft -n "__fish_weft_using_subcommand restore" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand declare-lost" -l config -d 'The configuration file; the sample `proxy.yaml` documents every key' -r -F
complete -c weft -n "__fish_weft_using_subcommand declare-lost" -l upstream -d 'Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand declare-lost" -l listen -d 'Address or port for clients; overrides `listen` of the file [env: WEFT_LISTEN] [default: 127.0.0.1:6380]' -r
complete -c weft -n "__fish_weft_using_subcommand declare-lost" -l admin -d 'Address or port of the console, metrics and probes; overrides `admin` of the file [env: WEFT_ADMIN]' -r
complete -c weft -n "__fish_weft_using_subcommand declare-lost" -l apply -d 'Carry it out; without this, nothing is changed'
complete -c weft -n "__fish_weft_using_subcommand declare-lost" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand outbox; and not __fish_seen_subcommand_from schema run status skip retry dismiss cursor help" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand outbox; and not __fish_seen_subcommand_from schema run status skip retry dismiss cursor help" -f -a "schema" -d 'Print the SQL that creates the outbox or migrates an older one, for your migrations'
complete -c weft -n "__fish_weft_using_subcommand outbox; and not __fish_seen_subcommand_from schema run status skip retry dismiss cursor help" -f -a "run" -d 'Apply committed rows to Redis, each once and in order. Any number of relays may run'
complete -c weft -n "__fish_weft_using_subcommand outbox; and not __fish_seen_subcommand_from schema run status skip retry dismiss cursor help" -f -a "status" -d 'Show the rows that wait and those with errors, and check the cursor'
complete -c weft -n "__fish_weft_using_subcommand outbox; and not __fish_seen_subcommand_from schema run status skip retry dismiss cursor help" -f -a "skip" -d 'Skip rows that wait, and keep them for `retry`'
complete -c weft -n "__fish_weft_using_subcommand outbox; and not __fish_seen_subcommand_from schema run status skip retry dismiss cursor help" -f -a "retry" -d 'Queue skipped rows again'
complete -c weft -n "__fish_weft_using_subcommand outbox; and not __fish_seen_subcommand_from schema run status skip retry dismiss cursor help" -f -a "dismiss" -d 'Close the errors of skipped or failed rows, which are then removed like any other'
complete -c weft -n "__fish_weft_using_subcommand outbox; and not __fish_seen_subcommand_from schema run status skip retry dismiss cursor help" -f -a "cursor" -d 'Move the cursor, after Redis or the database has lost data'
complete -c weft -n "__fish_weft_using_subcommand outbox; and not __fish_seen_subcommand_from schema run status skip retry dismiss cursor help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from schema" -l deletes-only -d 'Accept only DEL and UNLINK, and keep no cursor; for a cache that evicts'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from schema" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l database -d 'PostgreSQL, as postgres://user@host/name or as key=value pairs [default: WEFT_OUTBOX_DATABASE]' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l database-password-file -d 'The file with its password; without it, PGPASSWORD counts' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l redis -d 'A weft or a single server, as redis://user@host:6380/0, or rediss:// for TLS [default: WEFT_OUTBOX_REDIS]' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l redis-password-file -d 'The file with its password; without it, WEFT_OUTBOX_REDIS_PASSWORD counts' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l redis-ca-cert-file -d 'The authorities of its certificate [default: those of the system]' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l redis-cert-file -d 'The certificate that the relay shows' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l redis-key-file -d 'The private key of that certificate' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l admin -d 'Address or port of the metrics and probes' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l keep-hours -d 'How long applied rows stay, for a replay' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l poll-ms -d 'The pause of an idle relay between two looks for rows' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l lag-max-ms -d 'Fail /readyz while a row has waited for longer' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -l replay -d 'If the cursor has gone back, apply the rows after it again without asking. Shards that have not gone back get them twice'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from run" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from status" -l database -d 'PostgreSQL, as postgres://user@host/name or as key=value pairs [default: WEFT_OUTBOX_DATABASE]' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from status" -l database-password-file -d 'The file with its password; without it, PGPASSWORD counts' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from status" -l redis -d 'A weft or a single server, as redis://user@host:6380/0, or rediss:// for TLS [default: WEFT_OUTBOX_REDIS]' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from status" -l redis-password-file -d 'The file with its password; without it, WEFT_OUTBOX_REDIS_PASSWORD counts' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from status" -l redis-ca-cert-file -d 'The authorities of its certificate [default: those of the system]' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from status" -l redis-cert-file -d 'The certificate that the relay shows' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from status" -l redis-key-file -d 'The private key of that certificate' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from status" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from skip" -l database -d 'PostgreSQL, as postgres://user@host/name or as key=value pairs [default: WEFT_OUTBOX_DATABASE]' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from skip" -l database-password-file -d 'The file with its password; without it, PGPASSWORD counts' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from skip" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from retry" -l database -d 'PostgreSQL, as postgres://user@host/name or as key=value pairs [default: WEFT_OUTBOX_DATABASE]' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from retry" -l database-password-file -d 'The file with its password; without it, PGPASSWORD counts' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from retry" -l all -d 'All such rows'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from retry" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from dismiss" -l database -d 'PostgreSQL, as postgres://user@host/name or as key=value pairs [default: WEFT_OUTBOX_DATABASE]' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from dismiss" -l database-password-file -d 'The file with its password; without it, PGPASSWORD counts' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from dismiss" -l all -d 'All such rows'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from dismiss" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l database -d 'PostgreSQL, as postgres://user@host/name or as key=value pairs [default: WEFT_OUTBOX_DATABASE]' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l database-password-file -d 'The file with its password; without it, PGPASSWORD counts' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l redis -d 'A weft or a single server, as redis://user@host:6380/0, or rediss:// for TLS [default: WEFT_OUTBOX_REDIS]' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l redis-password-file -d 'The file with its password; without it, WEFT_OUTBOX_REDIS_PASSWORD counts' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l redis-ca-cert-file -d 'The authorities of its certificate [default: those of the system]' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l redis-cert-file -d 'The certificate that the relay shows' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l redis-key-file -d 'The private key of that certificate' -r -F
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l to -d 'Go on after this position, even if that repeats rows or leaves some out' -r
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l replay -d 'Apply the rows again that follow a cursor that has gone back'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -l resume -d 'Go on after the last row that is known to be applied. Lost writes stay lost'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from cursor" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from help" -f -a "schema" -d 'Print the SQL that creates the outbox or migrates an older one, for your migrations'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from help" -f -a "run" -d 'Apply committed rows to Redis, each once and in order. Any number of relays may run'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from help" -f -a "status" -d 'Show the rows that wait and those with errors, and check the cursor'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from help" -f -a "skip" -d 'Skip rows that wait, and keep them for `retry`'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from help" -f -a "retry" -d 'Queue skipped rows again'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from help" -f -a "dismiss" -d 'Close the errors of skipped or failed rows, which are then removed like any other'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from help" -f -a "cursor" -d 'Move the cursor, after Redis or the database has lost data'
complete -c weft -n "__fish_weft_using_subcommand outbox; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "advise" -d 'Tell from a server\'s traffic what sharding will cost, and how to make it cheaper. Writes nothing'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "replay" -d 'Run recorded traffic on one server and on shards behind weft, and compare all replies and keys'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "check" -d 'Validate a configuration, and print it with all defaults'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "doctor" -d 'Check the shards for problems, and suggest fixes. Writes no key'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "dev" -d 'Start temporary shards with weft in front of them, for development'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "reshard" -d 'Add, remove or rebalance static shards, online'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "migrate" -d 'Move all keys from static shards to a cluster or to other servers, online and reversibly'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "backup" -d 'Take a consistent backup of all shards, online'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "restore" -d 'Restore a backup or RDB files into any topology, or get some keys back'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "declare-lost" -d 'Go on without the data of a shard that is lost or has come back empty, and finish its transactions'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "outbox" -d 'Apply Redis writes that commit with a PostgreSQL transaction, exactly once'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from advise replay check doctor dev reshard migrate backup restore declare-lost outbox help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c weft -n "__fish_weft_using_subcommand help; and __fish_seen_subcommand_from outbox" -f -a "schema" -d 'Print the SQL that creates the outbox or migrates an older one, for your migrations'
complete -c weft -n "__fish_weft_using_subcommand help; and __fish_seen_subcommand_from outbox" -f -a "run" -d 'Apply committed rows to Redis, each once and in order. Any number of relays may run'
complete -c weft -n "__fish_weft_using_subcommand help; and __fish_seen_subcommand_from outbox" -f -a "status" -d 'Show the rows that wait and those with errors, and check the cursor'
complete -c weft -n "__fish_weft_using_subcommand help; and __fish_seen_subcommand_from outbox" -f -a "skip" -d 'Skip rows that wait, and keep them for `retry`'
complete -c weft -n "__fish_weft_using_subcommand help; and __fish_seen_subcommand_from outbox" -f -a "retry" -d 'Queue skipped rows again'
complete -c weft -n "__fish_weft_using_subcommand help; and __fish_seen_subcommand_from outbox" -f -a "dismiss" -d 'Close the errors of skipped or failed rows, which are then removed like any other'
complete -c weft -n "__fish_weft_using_subcommand help; and __fish_seen_subcommand_from outbox" -f -a "cursor" -d 'Move the cursor, after Redis or the database has lost data'
