// The replies of the dashboard's API, and the interface of a page. Times are Unix milliseconds.

/** A file name or path. `text` is for display, and `raw` is its bytes in percent-encoding. */
export interface Name {
  text: string;
  raw: string;
}

export interface Session {
  user: string;
  admin: boolean;
  login: boolean;
  cluster: string;
  served_by: number | null;
  version: string;
}

export interface Overview {
  at: number;
  health: { level: "ok" | "notice" | "warning" | "critical"; sentence: string; problems: string[]; notices: string[] };
  has_leader: boolean;
  status_at: number | null;
  raft: { leader: number | null; leads_for_ms: number | null; members: Member[] };
  capacity: Capacity | null;
  racks: Rack[];
  work: Work[];
  status: Status | null;
}

export interface Member {
  server: number;
  address: string;
  role: string;
  votes: boolean;
  term: number | null;
  applied: number | null;
  lag: number | null;
  version: string | null;
  error: string | null;
}

export interface Space {
  total: number;
  used: number;
}

export interface Capacity extends Space {
  available: number;
  writable: number;
  replicas: number;
  file_bytes: number;
  files: number;
  directories: number;
  trash: number;
}

export interface Rack extends Space {
  zone: string;
  rack: string;
  hosts: Host[];
}

export interface Host extends Space {
  host: string;
  servers: Server[];
}

export interface Server {
  server: number;
  address: string;
  state: string;
  heard_ms_ago: number | null;
  version: string | null;
  maintenance: boolean;
  disks: Disk[];
}

export interface Disk extends Space {
  disk: number;
  path: string;
  state: string;
  failed: string | null;
  chunks: number;
  groups: number;
  out_in_ms: number | null;
}

export interface Work {
  kind: string;
  title: string;
  state: "idle" | "running" | "waiting" | "paused";
  text: string;
  percent: number | null;
  seconds_left: number | null;
}

/** The part of `quarry status --json` that the pages use. Its times are in RFC 3339. */
export type SpaceKind = "live" | "undelete" | "snapshots" | "overwritten" | "garbage" | "other" | "trash";

export interface SpaceReport extends Record<SpaceKind, number> {
  sampled: boolean;
  measured_ms_ago: number;
  unmeasured_shards: number[];
  pools: { name: string; size: number; available: number }[];
  classes: Record<string, Space>;
}

export interface Status {
  space?: SpaceReport;
  pools: Pool[];
  /** Present if the cluster has several shards. */
  shards?: Shard[];
  checkpoints?: {
    newest: { path: string; metaserver: number; taken_at: string; bytes: number } | null;
    schedule: { dir: string; every_seconds: number; failure: string | null } | null;
  } | null;
}

/** The figures are null while the shard has no leader. */
export interface Shard {
  shard: number;
  members: number[];
  leader: number | null;
  files: number | null;
  directories: number | null;
  sessions: number | null;
}

export interface Pool {
  pool: number;
  name: string;
  in_use: boolean;
  /** The scheme of an erasure pool, such as "6+3". Its first k fragments count as one replica. */
  erasure: string | null;
  replicas: number;
  pg_count: number;
  clean: number;
  filling: number;
  degraded: number;
  unwritable: number;
  /** The number of placement groups with 0, 1, 2 and more replicas up. */
  groups_by_copies: number[];
}

export interface Sample {
  at: number;
  read_bytes: number;
  written_bytes: number;
  repair_bytes: number;
  meta_reads: number;
  meta_writes: number;
  data_ops: number;
  meta_p50_us: number | null;
  meta_p99_us: number | null;
  data_p50_us: number | null;
  data_p99_us: number | null;
}

export interface Series {
  interval_ms: number;
  samples: Sample[];
}

export interface ClusterEvent {
  at: number;
  level: "info" | "warning" | "critical";
  text: string;
}

export interface Clients {
  total: number;
  all_users: boolean;
  clients: {
    id: number;
    user: string;
    address: string;
    version: string | null;
    kind: string;
    connected_ms: number;
    requests: number;
  }[];
  gateways: { protocol: string; address: string; host: string }[];
}

export interface Schedule {
  path: Name;
  every_seconds: number | null;
  cron: string | null;
  timezone: string;
  keep: string;
  paused: boolean;
  ran_at: number | null;
  backup: string | null;
  keep_backups: string | null;
  backed_up_at: number | null;
  failed: string | null;
}

export interface Entry {
  name: Name;
  path: Name;
  kind: "file" | "directory" | "symlink" | "other";
  size: number | null;
  files: number | null;
  mode: number;
  owner: string;
  group: string;
  modified_at: number;
}

export interface Snapshot {
  name: Name;
  path: Name;
  taken_at: number;
  bytes: number;
  files: number;
  held: boolean;
  locked_until: number | null;
  scheduled: boolean;
}

export interface Listing {
  path: Name;
  crumbs: { name: Name; path: Name }[];
  in_snapshot: boolean;
  entry: Entry;
  entries: Entry[];
  next: string | null;
  snapshots: Snapshot[];
  more_snapshots: boolean;
  target: Name | null;
}

export interface Extent {
  offset: number;
  len: number;
  kind: "chunk" | "inline";
  chunk: string | null;
  pool: number | null;
  pg: number | null;
  erasure?: string | null;
  replicas: Replica[];
}

export interface Replica {
  disk: number;
  server: number;
  host: string;
  rack: string;
  role: string;
  state: string;
  /** The index of the disk's fragment, if the chunk is erasure-coded. */
  fragment: number | null;
}

export interface Chunks {
  size: number;
  next: number | null;
  extents: Extent[];
}

export interface Quota {
  path: Schedule["path"];
  bytes: number;
  files: number;
  bytes_limit: number | null;
  files_limit: number | null;
  percent: number;
}

export interface Users {
  all_users: boolean;
  users: { name: string; uid: number; groups: string[]; admin: boolean; home: Quota | null }[];
  user_count: number;
  quotas: Quota[];
  quota_count: number;
}

/** The reply of each `GET api/NAME`. */
export interface Replies {
  session: Session;
  overview: Overview;
  series: Series;
  events: { events: ClusterEvent[] };
  clients: Clients;
  schedules: { more: boolean; schedules: Schedule[] };
  users: Users;
  files: Listing;
  chunks: Chunks;
}

/**
 * Fills `root` with a page. `rest` is the part of the address after the page's name, and `signal` aborts when the user
 * leaves the page. A page that shows parts of the overview returns a function, which receives every new one.
 */
export type Page = (root: HTMLElement, signal: AbortSignal, rest: string) => ((overview: Overview) => void) | undefined;
