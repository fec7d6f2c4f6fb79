// The answers of the admin port, as far as the page reads them. Only the type checker uses this file.

/** The calls of each command since weft started. A bucket is a bound in seconds, and how many calls were done within it. */
export interface Calls {
  uptime_ms: number;
  latencies: Record<string, Latency>;
  cross_shard_calls: Record<string, number>;
}

export interface Latency {
  count: number;
  buckets: [number, number][];
}

/** One answer to /console.json. */
export interface Sample extends Calls {
  version: string;
  run_id: string;
  proxy_id: string;
  host: string;
  address: string;
  problems: Problem[];
  logged_in: boolean;
  may_resolve: boolean;
  needs_login: boolean;
  metrics: Record<string, number>;
  earlier: Calls | null;
  slowest_ms: number | null;
  shards: Shard[];
  migration: { lines: string[] } | null;
  reshard: Reshard | null;
  last_reshard: { complete: boolean; ms_ago: number } | null;
  waiting: LongRequest[] | null;
  locks: { looked_ms_ago: number; hidden: number; keys: { key: string; db: number; owners: LockOwner[] }[] } | null;
  transactions: { looked_ms_ago: number; list: { complete: number; transactions: Transaction[] } } | null;
  scripts: Script[] | null;
  script_details: Record<string, ScriptDetails> | null;
  clients: Record<string, string>[];
  hot_keys: HotKeys;
}

export interface Problem {
  name: string;
  kind: 'incident' | 'setup';
  severity: 'fatal' | 'warning';
  summary: string;
  servers: string[];
  problem: string;
  meaning: string;
  remedy: string;
}

export interface Shard {
  name: string;
  address: string;
  replicas: string[];
  unprotected: boolean;
  slots: [number, number][];
  up: boolean;
  busy: boolean;
  health: string;
  requests: number;
  latency_us: number | null;
  used_memory: number | null;
  maxmemory: number | null;
  instantaneous_ops_per_sec: number | null;
}

export interface Reshard {
  percent: number | null;
  keys: number;
  paused: boolean;
  cancelled: boolean;
  changes_rules: boolean;
  moves: { from: string; to: string; slots: number }[];
  left_ms: number | null;
}

export interface Caller {
  id: number;
  addr: string;
  name: string;
  user: string;
}

export interface LongRequest extends Caller {
  running: number;
  'time-ms': number;
  shards: string[];
  commands: { command: string; keys: string[]; 'hidden-keys'?: number; script?: string; 'first-line'?: string | null }[];
}

export interface LockOwner {
  tid: string;
  proxy: string;
  host: string | null;
  'age-ms': number;
  'lease-left-ms': number;
  mode: string;
  clients: LongRequest[] | null;
}

export interface Transaction {
  tid: string;
  proxy: string;
  'age-ms': number;
  'lease-left-ms': number;
  decision: string;
  participants: Record<string, string>;
}

/** The reply to WEFT TXN SHOW. */
export interface Shown {
  proxy: string;
  host: string | null;
  decision: string;
  participants: { participant: string; address: string; state: string; keys: [string, string][]; commands: string[]; 'hidden-keys'?: number }[];
  clients: LongRequest[] | null;
}

export interface Script {
  script: string;
  calls: number;
  'spanning-calls': number;
  runs: number;
  'time-us': number;
  keys: string[];
  'hash-tag': string | null;
  affinity: string | null;
}

export interface ScriptDetails {
  first_line: string | null;
  slowest: { took_ms: number; ms_ago: number; caller: Caller } | null;
}

export interface HotKey {
  key?: string;
  group?: string;
  cut?: number;
  pattern: number;
  shard: string;
  share?: string;
  'wait-us'?: number;
}

export interface HotKeys {
  restricted: boolean;
  noted: number;
  keys: HotKey[];
  groups: HotKey[];
  'lock-waits': HotKey[];
}
