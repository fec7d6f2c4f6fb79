apiVersion: v2
name: weft
description: A Redis proxy whose MULTI/EXEC is atomic and isolated across shards
type: application
version: 0.8.0
appVersion: 0.8.0
keywords: [redis, valkey, proxy]
