# The configuration of weft: every key with its default. `weft check --config proxy.yaml` tells what is wrong with a changed one.
# Only `topology` must be given. A line such as `#workers: 0` shows a default; remove its `#` only to change it, so that later releases can
# improve the others. A key names the unit of a plain number: _ms is milliseconds. A value may bring its own, as 5s or 64mb.

# Where clients connect: an address and a port, a unix socket (unix:/run/weft.sock), or a list of them. `tls:` before an address means that
# clients speak TLS there, `proxy:` that a load balancer names them by the PROXY protocol. Without a password only this machine may reach it.
#listen: 127.0.0.1:6380
# With `cluster:` before an address, weft is a cluster of one node there. Its clients are told this address, or else the one that they used.
# cluster_announce: weft.internal:6381
# What clients present with AUTH. Or name a file that holds it; a relative path is meant from this file's folder. Here and elsewhere, a value
# that is ${NAME}, ${NAME:-default} or ${NAME:?message} comes from the environment, as in a shell.
# password: "a long one"
# password_file: weft.password
# Without a password of its own, weft asks clients for the one that the shards need. `true` admits every process of this machine instead.
#allow_anonymous: false
# A file of users with passwords and rights of their own, in the format of Redis's aclfile. ACL SAVE writes it, ACL LOAD and a reload read it.
# acl_file: users.acl
# TLS to clients, with the names that Redis has for it: weft's certificate and its key, both in PEM form, and the authorities of clients'
# certificates. They are read again when they change.
# tls_cert_file: weft.crt
# tls_key_file: weft.key
# tls_ca_cert_file: ca.crt
# Whether clients need a certificate: yes, no, or optional.
# tls_auth_clients: yes
# tls_protocols: TLSv1.2 TLSv1.3
# Worker threads, each with its own connections to every shard. 0 is one for each core.
#workers: 0
# packed: clients are served by as few workers as can carry them, and move as the load changes. What goes to a shard together costs less.
# even: each worker keeps the connections that the kernel gives it.
#spread: packed
# Where weft serves its console (/), metrics for Prometheus (/metrics) and probes (/livez, /readyz) over HTTP. Without it, nowhere. Only the
# console shows data of clients, and it asks for the password that they need. Still, keep the port inside your network.
# admin: 127.0.0.1:9380
# A unix socket through which `weft --config proxy.yaml --take-over` takes over from the weft that serves, for an upgrade that refuses no
# connection. Connected clients must reconnect. Only processes of the same user can. Without it, none can.
# hand_over: /run/weft/hand-over.sock
# After SIGTERM, /readyz fails at once, and weft serves on for so long: for an application that stops with it, or a load balancer.
#shutdown_delay_ms: 0
# strict: every history is strictly serializable, plain commands included.
# relaxed: transactions stay atomic and isolated from each other, plain commands may see a part of one.
#isolation: strict
# Which requests of one connection take effect in the order in which they were sent.
# all: every request, as on one Redis. none: only requests with a common key, as with a cluster client.
#pipeline_order: all
# Where the reads of relaxed clients go, and those of clients that have sent READONLY: primary, replicas, or the nearest of them.
#read_from: primary
# A replica answers only if it has all that its primary had so long ago, and all that the client has read or written.
#replica_lag_ms_max: 1000

# Exactly one of `cluster` and `static`.
topology:
  # A Redis Cluster; it says itself where its slots are. Any of its nodes will do as a seed, several in case some are down.
  # cluster:
  #   seeds: [127.0.0.1:7001, 127.0.0.1:7002]
  #   # Redirects trigger a refresh at once; the interval bounds how long an unnoticed change lasts.
  #   refresh_interval_ms: 5000
  #   # How many databases SELECT offers: the `cluster-databases` of Valkey 9.
  #   databases: 1
  # Servers that know nothing of each other. They store which has which slots; `weft reshard` changes that.
  static:
    # How many databases SELECT offers; every server must have as many.
    #databases: 16
    # The one in which clients begin.
    #default_database: 0
    # slots, or as twemproxy places keys: ketama or modula. These take its `hash: fnv1a_64` and `hash_tag: "{}"` (none by default), and for
    # each shard `weight: 1` and `server_name: a` (by default its name). `weft check --import nutcracker.yml` writes all of that.
    # It adds `shared: true` for pools that share a server. `hash_char: unsigned` places keys as twemproxy does on ARM, `signed` as on x86.
    #distribution: slots
    # The 16384 slots are divided evenly in this order, or as the shards say (all of them): `slots: ["0-5460", 5461]`.
    # An address may be a unix socket, as unix:/run/redis.sock.
    # The name of an address may move to another server: weft follows. If Redis Sentinel watches over a server, it names the address:
    # `sentinel: {master: mymaster, sentinels: [10.0.0.1:26379, 10.0.0.2:26379]}`, with `password` if the sentinels ask for one.
    shards:
      - {name: a, address: 127.0.0.1:7001}
      - {name: b, address: 127.0.0.1:7002}
      - {name: c, address: 127.0.0.1:7003}

# Which keys live together on static shards, whatever else is in their names: for scripts that build names of keys by themselves. Each
# entry is a rule, text with a capture, or the name of known ones: bullmq ("bull:{queue}:*"), dramatiq ("dramatiq", "dramatiq:*"),
# channels_redis ("asgi*"). Keys up to the capture's end are one group; a key that fits no rule is grouped by its hash tag. The shards
# store the rules of the first weft. To change them later, run `weft reshard --affinity RULE`, which moves the keys.
#affinity: []

# Connections to the shards.
upstream:
  # How weft authenticates; a user only with a password. `password_file` as above.
  # username: weft
  # password: "another one"
  # password_file: shards.password
  # TLS to all shards. Their certificates must be of these authorities, or else of those that this system trusts.
  #tls: false
  # tls_ca_cert_file: ca.crt
  # What weft shows them; Redis asks for it unless it has `tls-auth-clients no`.
  # tls_cert_file: weft.crt
  # tls_key_file: weft.key
  # The name in their certificates, if that is not each shard's host. "*" accepts any name, as Redis itself does.
  # tls_server_name: redis.internal
  # Servers with another login or TLS, such as the target of a migration. An entry takes the keys above, and inherits none of them. The first
  # whose addresses match counts; * stands for any text.
  # overrides:
  #   - {addresses: ["*.cache.example.com:6379"], username: weft, password_file: target.password, tls: true}
  # Until a connection is established. The greeting on it may take as long as a reply: a server in a long command greets late.
  #connect_timeout_ms: 1000
  # How long the addresses of a host name are used without a new lookup. A failed connection renews them at once, and a static shard
  # that clients use is looked up every second.
  #dns_refresh_ms: 10000
  # Until a reply; then the connection is given up, unless the server is busy: a script is waited for as long as it runs, a server that
  # says nothing on any connection three times as long. Blocking commands never wait at a shard.
  #reply_timeout_ms: 5000
  # A connection that goes unused for so long is closed. An idle weft keeps two to each shard.
  #idle_timeout_ms: 30000
  # Dedicated connections of each worker to each shard, for cross-shard reads, scripts and some commits. A client in a WATCH has its own
  # connections, which do not count.
  #leased_connections_max: 64
  # Bytes of requests that wait to be sent on one connection; above it, clients wait. 64 MiB.
  #pending_bytes_max: 67108864

# MULTI, WATCH, EXEC, and commands whose keys are on several shards.
transactions:
  # A transaction older than this is finished by any weft that meets its locks. Safety never depends on it.
  #lease_ms: 2000
  # How long a command waits for a lock; then it fails, with nothing applied.
  #lock_wait_timeout_ms: 5000
  # How long a client is kept waiting for an outcome that is undecided or undelivered, or for the search for a script's keys.
  #patience_ms: 10000
  # Commands (in effect no limit) and bytes (256 MiB) queued after one MULTI, and keys watched by one client.
  #queue_commands_max: 33554432
  #queue_bytes_max: 268435456
  #watch_keys_max: 65536
  # Clients whose WATCH loops over the same keys break each other go one after another, each for so long at most. 0: they do not wait.
  #watch_turn_ms: 50
  # Run all cross-shard transactions although a shard's maxmemory-policy is allkeys-*, which may evict their records and locks.
  #allow_eviction: false
  # Replies kept with a committed transaction for a proxy that missed them; larger ones are not kept. If such a reply is lost with its
  # connection, the client gets TXNPENDING.
  #kept_reply_bytes_max: 65536
  # SUNIONSTORE, RENAME ... over several shards: bytes of values that one of them may move to the shard that computes it.
  #compute_bytes_max: 67108864
  # Keys that a script uses without declaring them are found by running it again with them, wherever they are; so many at most.
  #undeclared_keys_max: 100000
  # MGET, MSET, DEL, RENAME ... over several shards. atomic; split, where it is possible: each shard for itself, in one round trip;
  # reject: CROSSSLOT. For all of them, or by class: {reads: split, writes: atomic, deletes: split, computed: atomic, scripts: reject}.
  #multi_key: atomic
  # Which replicas a transaction waits for (WAIT); the same for all proxies of the same shards. auto: one over several shards waits
  # for the replicas that are in sync, so that a failover does not tear it. A number: every transaction needs so many, or fails. 0: none.
  #wait_replicas: auto
  # With auto, a replica that takes longer is not waited for until it has caught up. At most half of reply_timeout_ms counts.
  #wait_lag_ms: 500
  # Which servers must also have it on disk (WAITAOF: Redis 7.2, Valkey): none, primary, or all, the replicas counted above.
  #wait_fsync: none
  # How long that may take: more than the second of `appendfsync everysec`, less than reply_timeout_ms. Then it is committed all the
  # same, the client is told so by an error, and new transactions are refused until the replicas are back.
  #wait_timeout_ms: 1500

# The sweeper finishes the transactions of dead wefts whose keys no client asks for. All wefts take turns at it.
sweep:
  # The mean pause between two rounds.
  #interval_ms: 60000
  # Prepared transactions older than this are finished: committed if every shard is prepared, else aborted.
  #prepared_age_ms: 60000
  # Records of committed and of aborted transactions older than this are deleted. Keep both above 600000, except in tests: for that
  # long, a weft that has stalled relies on finding the records of its transactions.
  #committed_age_ms: 3600000
  #aborted_age_ms: 1800000

# What clients may ask for.
limits:
  # Clients at once (Redis: maxclients).
  #clients_max: 10000
  # One argument of a command (Redis: proto-max-bulk-len). 512 MiB.
  #bulk_bytes_max: 536870912
  # One inline command, or one line of a request.
  #inline_bytes_max: 65536
  # One request, or what a client has sent of it (Redis: client-query-buffer-limit); above it the client is disconnected. 1 GiB.
  #client_query_bytes_max: 1073741824
  # Replies a client has not read yet; above it the client is disconnected. 256 MiB.
  #client_output_bytes_max: 268435456
  # Pipelined commands of one client in flight; above it weft stops reading from the client.
  #client_pending_commands_max: 1024
  # Requests that are read, sent or carried out, commands queued after MULTI, and replies not read yet, of all clients that hold more than
  # 64 KiB of them. Above it weft reads no further large requests until others are done; one client at a time goes on all the same, and
  # one that neither sends nor reads for 10 s is disconnected. 0 is 1 GiB. weft uses at most a quarter of the memory that the process may have.
  # Keys, arguments and queued commands count with the memory that weft needs for them, some hundred bytes each.
  #clients_bytes_max: 0
  # A client that asks for nothing for so long is disconnected, unless it waits for a key or for messages (Redis: timeout). 0: none is.
  #client_idle_timeout_ms: 0
  # When a client has been silent for this long, the kernel asks whether it is still there (Redis: tcp-keepalive). 0: it never does.
  #client_keepalive_ms: 60000
  # Keys that clients keep and are told of when they change (Redis: tracking-table-max-keys); above it some are told of as if they had
  # changed. CONFIG SET tracking-table-max-keys changes it while weft runs.
  #tracked_keys_max: 1000000
  # Entries of ACL LOG (Redis: acllog-max-len).
  #acl_log_entries_max: 128

log:
  # error, warn, info, debug or trace. Redis's nothing, warning, notice and verbose mean the first four.
  #level: info
  # text for people, json for collectors.
  #format: text
