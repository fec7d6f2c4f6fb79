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

complete -c weft -n "__fish_weft_needs_command" -l config -d 'The configuration; `proxy.yaml` of the repository documents every key' -r -F
complete -c weft -n "__fish_weft_needs_command" -l upstream -d 'Without a file: one server, or nodes of a cluster, as redis://host:6379 or rediss://user@host:6379. Each key of the file then has a variable, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_needs_command" -l listen -d 'Without a file: where clients connect [env: WEFT_LISTEN] [default: 127.0.0.1:6380]' -r
complete -c weft -n "__fish_weft_needs_command" -l admin -d 'Without a file: the port of the console, metrics and probes [env: WEFT_ADMIN]' -r
complete -c weft -n "__fish_weft_needs_command" -l take-over -d 'Take the listening sockets over from the weft that serves now; it drains and ends. Needs `hand_over` in the file'
complete -c weft -n "__fish_weft_needs_command" -l accept-strays -d 'Store a first layout at static shards although many of their keys lie where weft will not look for them'
complete -c weft -n "__fish_weft_needs_command" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_needs_command" -s V -l version -d 'Print version'
complete -c weft -n "__fish_weft_needs_command" -f -a "check" -d 'Check a configuration and print what it means, defaults included'
complete -c weft -n "__fish_weft_needs_command" -f -a "doctor" -d 'Ask the shards whether weft can serve before them, and print what is wrong with its remedy. It writes no key'
complete -c weft -n "__fish_weft_needs_command" -f -a "dev" -d 'Start real shards in a temporary folder and serve before them'
complete -c weft -n "__fish_weft_needs_command" -f -a "reshard" -d 'Add static shards, remove them or change their shares, while clients work'
complete -c weft -n "__fish_weft_needs_command" -f -a "migrate" -d 'Take all keys from static shards to a cluster or other servers while clients work, with a way back'
complete -c weft -n "__fish_weft_needs_command" -f -a "backup" -d 'Write one instant of all shards into a folder, while clients work'
complete -c weft -n "__fish_weft_needs_command" -f -a "restore" -d 'Fill empty shards of any shape from a backup'
complete -c weft -n "__fish_weft_needs_command" -f -a "declare-lost" -d 'List the transactions of a shard that is lost for good, and free their keys at the other shards'
complete -c weft -n "__fish_weft_needs_command" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c weft -n "__fish_weft_using_subcommand check" -l config -d 'The file to check' -r -F
complete -c weft -n "__fish_weft_using_subcommand check" -l import -d 'Print the configuration with which weft takes the place of the twemproxy of this file' -r -F
complete -c weft -n "__fish_weft_using_subcommand check" -l pool -d 'The pool to import, if the file has several' -r
complete -c weft -n "__fish_weft_using_subcommand check" -l shards -d 'Ask the static shards whether they and their keys agree with the file, and print their layout instead. For a cluster, as `doctor`'
complete -c weft -n "__fish_weft_using_subcommand check" -l accept-strays -d 'Only warn if many keys of the shards lie where weft does not look for them'
complete -c weft -n "__fish_weft_using_subcommand check" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand doctor" -l config -d 'The configuration; `proxy.yaml` of the repository documents every key' -r -F
complete -c weft -n "__fish_weft_using_subcommand doctor" -l upstream -d 'Without a file: one server, or nodes of a cluster, as redis://host:6379 or rediss://user@host:6379. Each key of the file then has a variable, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]' -r
complete -c weft -n "__fish_weft_using_subcommand doctor" -l json -d 'Print JSON'
complete -c weft -n "__fish_weft_using_subcommand doctor" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand dev" -l shards -d 'How many shards' -r
complete -c weft -n "__fish_weft_using_subcommand dev" -l mode -d 'Single servers, or a Redis Cluster' -r -f -a "static\t''
cluster\t''"
complete -c weft -n "__fish_weft_using_subcommand dev" -l listen -d 'Where to listen, on loopback' -r
complete -c weft -n "__fish_weft_using_subcommand dev" -l workers -d 'How many worker threads; one takes the commands of all clients in the order in which they come [default: one for each core]' -r
complete -c weft -n "__fish_weft_using_subcommand dev" -l server -d 'The server to run [default: redis-server or valkey-server from PATH]' -r -F
complete -c weft -n "__fish_weft_using_subcommand dev" -l demo -d 'Move money between accounts on different shards, then go on serving'
complete -c weft -n "__fish_weft_using_subcommand dev" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l config -d 'The file with which the proxies serve' -r -F
complete -c weft -n "__fish_weft_using_subcommand reshard" -l add -d 'Give an empty server its share of the keys; with Sentinel, NAME=MASTER@SENTINEL,SENTINEL' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l remove -d 'Give the keys of a shard to the others' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l weights -d 'Divide the slots in these proportions; a shard that is not named has 1' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l rate -d 'Copy or delete at most so many keys in a second [default: 0, no limit]' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l hold-ms -d 'Give a switch up, and try it again, if it holds clients for longer [default: 1000]' -r
complete -c weft -n "__fish_weft_using_subcommand reshard" -l to-slots -d 'Go from twemproxy\'s placement to slots; every other change does that too'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l status -d 'Print the layout, and how far a change is'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l pause -d 'Stop the run that moves keys, wherever it was started'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l resume -d 'Go on with a change that was paused or interrupted'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l cancel -d 'End a change with the slots where they are now'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l forget -d 'Delete the layout at the shards, so that the next proxy places keys as its file says. Moves no key'
complete -c weft -n "__fish_weft_using_subcommand reshard" -l delete-strays -d 'Also delete keys of the moving slots that lie on the wrong shard and are no copies of this reshard'
complete -c weft -n "__fish_weft_using_subcommand reshard" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l config -d 'The file with which the proxies serve' -r -F
complete -c weft -n "__fish_weft_using_subcommand migrate" -l to -d 'Check, copy, and follow the changes until --finish. A node of an empty cluster as redis://host:6379; or once for each empty server, also as NAME=URL, and with Sentinel as NAME=MASTER@SENTINEL,SENTINEL' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l rate -d 'Copy or compare at most so many keys in a second, apart from those that clients change [default: 0, no limit]' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l hold-ms -d 'Give a switch up, and try it again, if it holds clients for longer' -r
complete -c weft -n "__fish_weft_using_subcommand migrate" -l accept -d 'Go on although these checks fail' -r -f -a "affinity\t''
databases\t''
deletions\t''
room\t''
strays\t''
writers\t''"
complete -c weft -n "__fish_weft_using_subcommand migrate" -l resume -d 'Copy and follow again, after the command that did so has ended'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l verify -d 'Compare all keys at both sides, and name those that differ'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l switch -d 'Move all wefts to the target at one instant; changes then flow back to the source'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l back -d 'Move all wefts back to the source'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l finish -d 'End the migration where clients work now; after that there is no way back'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l cancel -d 'End it only if they work at the source'
complete -c weft -n "__fish_weft_using_subcommand migrate" -l status -d 'Print where it stands'
complete -c weft -n "__fish_weft_using_subcommand migrate" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand backup" -l config -d 'The file with which the proxies serve' -r -F
complete -c weft -n "__fish_weft_using_subcommand backup" -l to -d 'The folder for the backup; it is made if it is missing' -r -F
complete -c weft -n "__fish_weft_using_subcommand backup" -l verify -d 'Read the backup in this folder through instead; that needs no file and no server' -r -F
complete -c weft -n "__fish_weft_using_subcommand backup" -l rate -d 'Read at most so many keys in a second, apart from those that clients change [default: 0, no limit]' -r
complete -c weft -n "__fish_weft_using_subcommand backup" -l hold-ms -d 'Pause writes for at most so long at a time; a cut that needs longer is tried again' -r
complete -c weft -n "__fish_weft_using_subcommand backup" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand restore" -l config -d 'The file with the empty shards: static ones, a cluster, or one server' -r -F
complete -c weft -n "__fish_weft_using_subcommand restore" -l from -d 'The folder of the backup, or the file that a failed backup has left' -r -F
complete -c weft -n "__fish_weft_using_subcommand restore" -l rate -d 'Write at most so many keys in a second [default: 0, no limit]' -r
complete -c weft -n "__fish_weft_using_subcommand restore" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand declare-lost" -l config -d 'The file with which the proxies serve' -r -F
complete -c weft -n "__fish_weft_using_subcommand declare-lost" -l apply -d 'Finish the transactions; without this, nothing is changed'
complete -c weft -n "__fish_weft_using_subcommand declare-lost" -s h -l help -d 'Print help'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from check doctor dev reshard migrate backup restore declare-lost help" -f -a "check" -d 'Check a configuration and print what it means, defaults included'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from check doctor dev reshard migrate backup restore declare-lost help" -f -a "doctor" -d 'Ask the shards whether weft can serve before them, and print what is wrong with its remedy. It writes no key'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from check doctor dev reshard migrate backup restore declare-lost help" -f -a "dev" -d 'Start real shards in a temporary folder and serve before them'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from check doctor dev reshard migrate backup restore declare-lost help" -f -a "reshard" -d 'Add static shards, remove them or change their shares, while clients work'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from check doctor dev reshard migrate backup restore declare-lost help" -f -a "migrate" -d 'Take all keys from static shards to a cluster or other servers while clients work, with a way back'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from check doctor dev reshard migrate backup restore declare-lost help" -f -a "backup" -d 'Write one instant of all shards into a folder, while clients work'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from check doctor dev reshard migrate backup restore declare-lost help" -f -a "restore" -d 'Fill empty shards of any shape from a backup'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from check doctor dev reshard migrate backup restore declare-lost help" -f -a "declare-lost" -d 'List the transactions of a shard that is lost for good, and free their keys at the other shards'
complete -c weft -n "__fish_weft_using_subcommand help; and not __fish_seen_subcommand_from check doctor dev reshard migrate backup restore declare-lost help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
