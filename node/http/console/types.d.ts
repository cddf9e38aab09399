// The responses of /console/api, and the interface of a page. Times are Unix seconds unless they are strings.

export type Child = Node | string | false | null | undefined | Child[];
export type Tone = "good" | "warn" | "bad" | "busy" | "plain";
export type Column<T> = [title: string, cell: (row: T) => Child, style?: "number" | "prose" | "narrow"];

export interface View<S = Summary> {
  summary: S;
  /** The parameters in the page's address, after `#/page?`. */
  parameters: URLSearchParams;
}

export interface Page<S> {
  title: string;
  render(view: View<S>): Child | Promise<Child>;
  /** The search form, which stays available if the page cannot be loaded. */
  form?(parameters: URLSearchParams): Child;
  needsToken?: boolean;
  /** The path of the menu entry that the page belongs to. A page without it has its own entry. */
  parent?: string;
  /** The time between updates, for a page that is expensive to compute. */
  refreshSeconds?: number;
}

export type Summary = NodeSummary | EdgeSummary;

interface CommonSummary {
  authorized: boolean;
  now: number;
  cache: { disk_used: number; disk_size: number; memory_used: number; memory_size: number; evictions: number };
}

export interface Build {
  version: string;
  commit: string | null;
  feature_level: number;
}

interface CommonStatus extends Build {
  name: string;
  not_ready: string[];
}

export interface NodeSummary extends CommonSummary {
  kind: "node";
  status: CommonStatus & {
    uptime_seconds: number;
    service: { reads: Outlook; changes: Outlook; uploads: Outlook };
    registry: { images: number; term: number };
    images: { lost: number; unavailable: number; short_of_reachable_copies: number; current: boolean };
    load: { connections: number; uploads: number; downloads: number };
    cluster?: {
      peers: Record<string, Peer | undefined>;
      quorum?: { voters: number; reachable: number; margin: number };
      draining: string[];
    };
  };
  members: Member[];
  stores: Store[];
  /** The copies that the auditors have found damaged or unreadable. `status.images` counts them only after a recheck. */
  defective_copies: number;
  /** Null if this node has no scheduled backups. */
  backup: { taken_at: number | null; problem: string | null } | null;
}

export interface Outlook { state: "work" | "may_fail" | "fail"; cause?: string }

export interface Member extends Build {
  name: string;
  address: string;
  role: string;
  zone: string;
}

export interface Peer {
  reachable: boolean;
  error?: string;
  not_serving?: string;
  behind?: number;
  far_behind: boolean;
}

export interface Store {
  name: string;
  type: string;
  description: string;
  default: boolean;
  writable: boolean;
  error: string | null;
  /** Null for a read-only store. */
  uploads: Outlook | null;
  /** The other members that report a fault of this store. */
  faulty_peers: string[];
  reads: number;
  max_reads: number;
  operations: { name: string; calls: number; failures: number; bytes: number; seconds: number }[];
}

export interface Endpoint { url: string; up: boolean; cause: string | null }

export interface Sharing { address: string | null; group: string; peers: number | null; problem: string | null }

export interface OfflineImage {
  id: string;
  name: string | null;
  cached_chunks: number;
  data_chunks: number;
  access: { callers: string; until: number }[];
}

/** Without the admin token, `images` is empty. */
export interface Offline { summary: string; until: number | null; images: OfflineImage[]; image_count: number }

export interface EdgeSummary extends CommonSummary {
  kind: "edge";
  status: CommonStatus & {
    warnings: { key: string; message: string }[];
    edge: {
      upstream: Endpoint[];
      downloads: Outlook;
      offline_seconds: number | null;
      offline: Offline | null;
      link: { bytes: number; parallel: number; in_flight: number; waiting: number; rate: number };
      site: { peers: Endpoint[]; received_bytes: number; sent_bytes: number; problems: string[] };
      sharing: Sharing | null;
      served_bytes: number;
      saved_bytes: number;
      images: number;
      boot_sets: number;
      boot_sets_held: number;
    };
  };
}

/** Requests to the API, and those with a 5xx status. Only a node samples them. */
export interface Requests { requests: number; errors: number }

/** Totals since the process started. */
export interface Sample extends Requests { time: number; hits: number; misses: number; sent: number; fetched: number }

export interface CacheContents {
  total: number;
  images: {
    id: string;
    name?: string | null;
    size: number | null;
    chunks: number;
    cached: number;
    hits?: number;
    pinned?: boolean;
    /** True if the edge is offline and nobody may download the image. */
    unavailable?: boolean;
    last_used: number | null;
  }[];
}

export interface Image {
  id: string;
  name: string | null;
  owner: string | null;
  owner_name: string | null;
  status: string;
  visibility: string;
  hidden: boolean;
  disk_format: string | null;
  size: number | null;
  created_at: number;
  last_used: number | null;
  has_clones: boolean | null;
  copies: { store: string; node: string | null; defect: string | null; finding: Finding | null; problem: string | null }[];
  copy_count: { recorded: number; readable: number; short: boolean; lost: boolean };
}

/** The period and the nodes for which the use of images is known. */
export interface Coverage { tracked_since: number | null; missing_nodes: string[] }

export interface ImageList {
  images: Image[];
  next: string | null;
  is_first_page: boolean;
  /** The number of matches on all pages, or null if it is unknown. */
  total: number | null;
  coverage: Coverage;
}

export interface ChunkRun { first: number; count: number; state: string }
export interface CacheMap { runs: ChunkRun[] | null; last_download: number | null; hits: number; downloads: Download[] }
export interface Download { node: string; request_id: string; ended_at: number; seconds: number; bytes: number; cause: string }
export interface NodeMap { node: string; map?: CacheMap; error?: string }

export interface ImageDetail extends Image {
  virtual_size: number | null;
  checksum: string | null;
  tags: string[];
  chunks: number;
  nodes: NodeMap[];
  protected: boolean;
  properties: { name: string; value: string }[];
  members: { project: string; name?: string; status: string }[];
  holds: { project: string | null; name: string | null; expires_at: number }[];
  import_failure: Finding | null;
  deletion: string | null;
  coverage: Coverage;
}

/** The space of a store, or of its part on one node. Null is unknown. */
export interface Space {
  name: string;
  copies: number;
  used_bytes: number;
  disk_bytes: number | null;
  free_bytes: number | null;
  uploadable_bytes?: number;
  total_bytes: number | null;
  growth_bytes_per_day: number | null;
  full_at: number | null;
  is_full_soon?: boolean;
}

export interface SpaceList { stores: Space[]; nodes: (Space & { store: string })[] }

/** Null is unlimited. */
export interface Quota { bytes: number | null; images: number | null }

export interface Usage extends SpaceList {
  images: number;
  used_bytes: number;
  disk_bytes: number | null;
  missing_nodes: string[];
  projects: {
    id: string | null;
    name?: string;
    images: number;
    used_bytes: number;
    disk_bytes: number | null;
    unlisted_bytes?: Record<string, number>;
  }[];
  kinds: { kind: string; project_bytes: number; used_bytes: number }[];
  unlisted: { id: string; name: string | null; kind: string; project: string | null; used_bytes: number }[];
  project_count: number;
  quotas: Record<string, Quota>;
  pools?: { store: string; content: string; count: number | null; used_bytes: number | null }[];
}

/** What one image takes. A null size or count is unknown, and a null time means never. */
export interface ImageUsage {
  used_bytes: number | null;
  objects: {
    kind: string;
    store: string;
    node: string | null;
    used_bytes: number | null;
    clone_count: number | null;
    clones: string[];
  }[];
  missing_stores: string[];
  raw_download_at: number | null;
  service_download_at: number | null;
}

export interface EdgeContact {
  report: {
    name: string;
    host: string;
    version: string;
    problems: string[];
    problem_count: number;
    peer_bytes: number | null;
    upstream_bytes: number | null;
  };
  address: string | null;
  project: string | null;
  age_seconds: number;
  is_silent: boolean;
}

export interface EdgeList { edges: EdgeContact[]; missing_nodes: string[]; findings: Finding[] }

export interface Finding {
  code: string;
  severity: "warning" | "problem" | "not_ready";
  subject: string;
  named_subject?: string;
  image?: string;
  wrong: string;
  remedy: string;
}

export interface FindingList { findings: Finding[]; total: number }
export interface CheckReport { well: boolean; found: number; findings: Finding[] }

export interface Worker {
  name: string;
  description: string | null;
  store: string | null;
  activity: string;
  paused: boolean;
  dry_run: boolean;
  failures: number;
  done: { bytes: number; items: number };
  finding_count: number;
  last_error: string | null;
  report: {
    last_pass: string | null;
    found: number;
    healed: number;
    backlog: number;
    findings: Finding[] | null;
  };
}

export interface Task {
  id: string;
  method: string;
  status: string;
  message: string;
  image: string;
  image_name: string | null;
  node: string | null;
  stores: string[];
  created_at: number;
  updated_at: number;
  progress: { bytes: number; expected: number } | null;
}

export interface Tasks { open: Task[]; total_open: number; ended: Task[]; total_ended: number | null; next: string | null }

export interface Boots {
  /** The names of images, by ID. */
  names: Record<string, string | null>;
  recordings: { image: string; client: string; seconds: number; chunks: number }[];
  boot_sets: { image: string; boots: number; chunks: number; held: number; pinned: boolean }[];
  nova_images: number;
  nova: null | {
    disk_bytes: number;
    problems: string[];
    images: { id: string; name: string; state: string; reason: string | null; disk_bytes: number }[];
    boots: { image: string; started_at: number; waited_seconds: number; waited_bytes: number }[];
  };
}
