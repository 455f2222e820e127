// Types for the parts of the API's JSON that the console reads, and for the values that its modules exchange. This file
// is only for type checking and is not served to browsers. The API's fields are documented in `proto/remuda/v1`.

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

export interface Obligation {
  kind: string;
  source?: { kind?: string; selection?: string };
  actor?: string;
  reason?: string;
  deadlineMs?: string;
  remaining?: string;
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

export interface Handover {
  deadlineMs: string;
  deadline?: string;
  leasedWorker?: string;
  jobId?: string;
  epoch?: string;
}

/** A worker. Lists fetch only the fields in `WORKER_FIELDS`, and the worker page fetches all of them. */
export interface Worker {
  name: string;
  state: string;
  labels?: Record<string, string>;
  uses?: string;
  agent?: string;
  cordon?: Cordon;
  obligations?: Obligation[];
  run?: Run;
  handover?: Handover;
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
  hosts?: { max?: number };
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
  hostsStarting?: number;
}

export interface Host {
  name: string;
  state: string;
  stateAge?: string;
  workers?: WorkerCounts;
  agent?: string;
  reason?: string;
}

export interface ManagedHosts {
  hosts?: Host[];
  settings?: { max?: number };
  fleet?: { startError?: string; providerError?: string };
}

export interface PoolStats {
  leases?: string;
  returnsSucceeded?: string;
  returnsFailed?: string;
  healthPassed?: string;
  healthFailed?: string;
  returnP50?: string;
  returnP99?: string;
  returnSuccessPermille?: number;
  healthPassPermille?: number;
  reusePermille?: number;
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

export interface PoolVerdict {
  pool: string;
  status: string;
  reason?: string;
  oldestWait?: string;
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
  until?: string;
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
  outcome?: string;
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

/** The messages of the event stream by name; see `live.rs`. */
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
  /**
   * Updates were missed. The browser itself sends this with `slept` after the tab was hidden or suspended, when it no
   * longer knows which pools the stream covers.
   */
  gone: { slept?: boolean };
  /** The stream has failed. This comes from the browser, not from the replica. */
  broken: Record<string, never>;
}

/** A change that the store reports to its listeners. */
export interface Update {
  /** True if the shared state may have changed, such as the pools' counts, the leader or the connection status. */
  state?: boolean;
  workers?: Worker[];
  gone?: string[];
  events?: Event[];
  /** Routine lease events, if this tab or another one has subscribed to them. */
  routine?: Event[];
  /** True if there were more events than the stream sends in one message. */
  more?: boolean;
  /** True if updates were missed, so the page must reload its data. */
  resync?: boolean;
}

export interface Page {
  title: string;
  element: HTMLElement;
  /** Returns the `remuda` command that prints the same information. */
  command?: () => string;
  /** Called after the page has been added to the document. */
  shown?: () => void;
  /** Called every second while the tab is visible. */
  each?: () => void;
  changed?: (news: Update) => void;
  /** Called when the page is replaced or discarded. */
  close?: () => void;
}

/** The capacity and settings of a pool, with which a dialog describes an action's effects. */
export interface PoolContext {
  /** The number of free workers, not counting those that the action applies to. */
  free: number;
  waiting: number;
  spec?: PoolSpec;
  /** The pool's ID. Set only if the workers are in several pools. */
  pool?: string;
}

/** The options that the user has chosen in an action's dialog. */
export type ActionOptions = { reason: string; actor: string; [field: string]: string };

/** The workers with one `host` label, in one pool or in all. */
export type HostSelection = { name: string; pool?: string };

/** The result of one request of an action. `subject` is the worker's short name, or says what else has failed. */
export interface Outcome {
  subject: string;
  response?: { worker: Worker; removed?: Obligation[] };
  error?: import("./api.js").ApiError;
  /** True if the error only says that one of a host's workers is retired. */
  isSkipped?: boolean;
}

/** A value that can be passed as the child of an element. */
export type Child = Node | string | number | boolean | null | undefined | Child[];

/** A job. A waiting job has `waiter` set, an empty `worker`, and the waiter's number as its `epoch`. */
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
  commandsDisabled?: boolean;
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
  exit?: { outOfMemory?: OutOfMemory; outputLeftOpen?: boolean; exceededTimeout?: string };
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
