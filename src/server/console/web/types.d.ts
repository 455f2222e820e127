// The shapes of the JSON that the replica sends, as far as the console reads them, and of what its modules pass to each other.
// For checks and editors only: browsers never get this file. What each field means is said in `proto/remuda/v1`.

export type State = "BUSY" | "CLEANING" | "READY" | "AVAILABLE" | "MAINTENANCE" | "LOST" | "RETIRED";
export type Counts = Record<State, number>;

export interface Header {
  clusterId: string;
  revision?: string;
  term?: string;
  servedBy: string;
  leaderEndpoint?: string;
  logTimeMs?: string;
  stale?: boolean;
}

export interface Cordon {
  actor?: string;
  reason?: string;
  drainDeadlineMs?: string;
  then?: string;
}

export interface Lease {
  jobId: string;
  jobLabels?: Record<string, string>;
  holder?: string;
  epoch: string;
  grantedAt?: string;
}

export interface Maintenance {
  reason: string;
  subject?: string;
  evidence?: string;
  actor?: string;
  actorReason?: string;
  retryAtMs?: string;
  givenUp?: string;
}

export interface Run {
  run: string;
  attempt?: number;
  cause?: string;
  phase?: string;
}

/** A worker as lists have it. Of one that is looked at alone the further fields are known, too. */
export interface Worker {
  name: string;
  state: string;
  labels?: Record<string, string>;
  uses?: string;
  agent?: string;
  cordon?: Cordon;
  run?: Run;
  lease?: Lease;
  maintenance?: Maintenance;
  retiredReason?: string;
  since?: string;

  annotations?: Record<string, string>;
  capabilities?: string[];
  missingCapabilities?: string[];
  executionEndpoint?: string;
  lastReturn?: string;
  registeredAt?: string;
  token?: string;
  recovering?: string[];
  declared?: string;
  failedJobs?: string[];
  fenced?: boolean;
  probation?: number;
  falls?: string[];
  suspected?: boolean;
}

export interface WorkerCounts {
  cleaning?: number;
  ready?: number;
  available?: number;
  busy?: number;
  maintenance?: number;
  lost?: number;
  retired?: number;
}

export interface PoolSpec {
  description?: string;
  shareBy?: string;
  lease?: { stopGrace?: string };
  retention?: { lost?: string; holdMaxAge?: string };
  faults?: { jobKeyWorkers?: number };
  health?: Record<string, unknown>;
}

export interface Pool {
  name: string;
  etag?: string;
  spec?: PoolSpec;
  workers?: WorkerCounts;
  waiting?: number;
  suspendedProbes?: { name: string; sinceMs?: string }[];
}

export interface Waiter {
  pool: string;
  waiter: string;
  place?: number;
  jobId: string;
  jobLabels?: Record<string, string>;
  selector?: string;
  priority?: number;
  queuedAt: string;
  expiresAt: string;
  fits?: WorkerCounts;
  ahead?: number;
  stuck?: boolean;
  worker?: string;
  count?: number;
  holder?: string;
  team?: string;
  expectedWait?: string;
  heldBackBy?: object;
  makesWay?: boolean;
  reason?: string;
}

export interface TeamStats {
  team?: string;
  workers?: number;
  waiting?: number;
}

export interface Minute {
  at: string;
  free?: number;
  freeLeast?: number;
  waiting?: number;
  acquireWaitP50?: string;
  acquireWaitP99?: string;
  returnP50?: string;
  returnP99?: string;
}

export interface JobKey {
  pool: string;
  team?: string;
  key: string;
  workers?: string[];
  fenced?: boolean;
}

export interface Need {
  kind: string;
  harm: number;
  pool: string;
  subject?: string;
  detail?: string;
  worker?: string;
  count?: number;
  since?: string;
}

export interface HistoryPart {
  state: string;
  at: string;
  until?: string;
  jobId?: string;
  returnName?: string;
}

export interface StepResult {
  name: string;
  outcome?: string;
  took?: string;
  evidence?: string;
  removed?: string;
  left?: string;
}

export interface ProbeResult {
  name: string;
  passed?: boolean;
  took?: string;
  detail?: string;
}

export interface Receipt {
  steps?: StepResult[];
  probes?: ProbeResult[];
  measures?: Record<string, unknown>;
}

export interface ReturnStep {
  name: string;
  attempt?: number;
  revision: string;
  term: string;
  after?: string;
  detail?: string;
}

export interface Return {
  name: string;
  worker: string;
  jobId?: string;
  cause?: string;
  outcome?: string;
  result?: string;
  reason?: string;
  evidence?: string;
  steps?: ReturnStep[];
  receipt?: Receipt;
  receiptDigest?: string;
  beganAt: string;
  took?: string;
}

export interface Event {
  revision: string;
  ordinal?: number;
  kind: string;
  pool?: string;
  worker?: string;
  from?: string;
  to?: string;
  cause?: string;
  jobId?: string;
  actor?: string;
  detail?: string;
  elapsed?: string;
  at?: string;
  returnName?: string;
}

export interface Replica {
  id: string;
  clientEndpoint?: string;
  adminEndpoint?: string;
  role?: string;
  lastLog?: string;
  applied?: string;
  lastContact?: string;
  version?: string;
  startedAt?: string;
  diskFreeBytes?: string;
  diskTotalBytes?: string;
  lastBackupAt?: string;
}

export interface HealthCheck {
  name: string;
  result?: string;
  problem?: string;
  remedy?: string;
}

export interface ClusterStatus {
  header: Header;
  leaderId?: string;
  replicas?: Replica[];
  featureLevel?: number;
  version?: string;
  checks?: HealthCheck[];
  waiting?: { peerEndpoint: string }[];
  leaders?: { id: string; term: string; from: string; to?: string }[];
}

/** What the stream says, by the names of its messages; see `live.rs`. */
export interface Messages {
  state: {
    header: Header;
    pools: Pool[];
    shown: string;
    write: boolean;
    encrypted?: boolean;
    account: string | null;
    build: string;
  };
  workers: { workers: Worker[]; gone: string[] };
  events: { events: Event[]; routine: Event[]; more: boolean };
  stale: { ageMs: number };
  /** Not from the replica: this tab slept, and what the stream covers is not known. */
  gone: { slept?: boolean };
  /** Not from the replica: the stream broke. */
  broken: Record<string, never>;
}

/** What changed since the last time. */
export interface Update {
  /** Numbers of pools, or who leads. */
  state?: boolean;
  workers?: Worker[];
  gone?: string[];
  events?: Event[];
  /** The routine of leases, if this or another tab has asked for it. */
  routine?: Event[];
  /** There were more at once than the stream sends. */
  more?: boolean;
  /** Something was missed: what a page has read must be read again. */
  resync?: boolean;
}

export interface Page {
  title: string;
  element: HTMLElement;
  /** The command that prints the same. */
  command?: () => string;
  /** Called once the page stands. */
  shown?: () => void;
  /** Called each second. */
  each?: () => void;
  changed?: (news: Update) => void;
  /** Called when another page comes. */
  close?: () => void;
}

/** How a pool is while an order is asked for. */
export interface PoolContext {
  /** Free workers besides those that it is about. */
  free: number;
  waiting: number;
  spec?: PoolSpec;
  /** Its name, if they are of several pools. */
  pool?: string;
}

/** What was chosen in the dialog of an order. */
export type ActionOptions = { reason: string; [field: string]: string };

/** What an element can contain. */
export type Child = Node | string | number | boolean | null | undefined | Child[];

/** A job. One that waits has `waiter`, no worker, and the waiter's number as its epoch. */
export interface Job {
  jobId: string;
  worker: string;
  epoch: string;
  state: string;
  waiter?: Waiter;
  host?: string;
  holder?: string;
  jobLabels?: Record<string, string>;
  beganAt?: string;
  endedAt?: string;
  took?: string;
  exitCode?: number;
  stoppedBy?: string;
  stopReason?: string;
  returnName?: string;
  executionEndpoint?: string;
}

export interface Visit {
  actor: string;
  enters?: boolean;
  beganAt?: string;
}

export interface JobCommand {
  id?: string;
  command?: string[];
  stdoutBytes?: string;
  stderrBytes?: string;
  readable?: boolean;
  results?: string[];
  exit?: { outOfMemory?: OutOfMemory };
}

export interface JobUsage {
  cpuTime?: string;
  peakMemoryBytes?: string;
  cpus?: number;
  memoryLimitBytes?: string;
}

export interface OutOfMemory {
  kills?: string;
  limitBytes?: string;
}
