// The cluster page, which shows the health of the replicas and how many can fail before the cluster stops.
import { copyable } from "../actions.js";
import { call } from "../api.js";
import { band } from "../charts.js";
import { h, refill } from "../dom.js";
import {
  age,
  bytes,
  capitalize,
  formatBriefDuration,
  formatDuration,
  formatEnum,
  now,
  number,
  plural,
  seconds,
  since,
} from "../format.js";
import { poll, state } from "../store.js";

/**
 * @typedef {import("../types.d.ts").ClusterStatus} ClusterStatus
 * @typedef {import("../types.d.ts").Replica} Replica
 * @typedef {import("../types.d.ts").HealthCheck} HealthCheck
 */

const [POLL_MS, DAY_MS] = [2000, 86_400_000];
/** A replica that is this many log entries behind the leader is out of sync. */
const MAX_LAG_ENTRIES = 1000;
/** Disk usage above this fraction is highlighted. */
const DISK_WARNING_RATIO = 0.85;

/** The label of each health check. @type {Record<string, string>} */
const CHECKS = {
  NO_LEADER: "Leader",
  NO_SPARE: "One more may fail",
  OUT_OF_STEP: "Voters in sync",
  LEARNER_STUCK: "New replicas catch up",
  DISK_LOW: "Disk space",
  SNAPSHOT_OLD: "Snapshots",
  DIVERGED: "Replicas agree",
  BACKUP_LATE: "Backups",
  OTHER_CLUSTER: "Addresses",
  CERTIFICATE_EXPIRES: "Certificates",
  CLOCK_ODD: "Clocks agree",
  VOTER_COUNT: "Number of voters",
  UPGRADE_UNFINISHED: "One release",
  PLAIN_TEXT: "Connections encrypted",
  REPLICA_WAITING: "No replica waits to be added",
  INVITE_EXPIRES: "No invite for hosts is about to expire",
  CONNECTIONS_HIGH: "Every replica has room for more connections",
};

/** Renders a text, turning the parts between backticks into code elements. @param {string} text */
const prose = (text) => text.split("`").map((part, i) => (i % 2 ? h("code", {}, part) : part));

/**
 * Determines the leader, the replicas that are in sync, and how many more voters can fail. A partitioned replica may
 * still consider itself the leader for a while, so the `NO_LEADER` check takes precedence.
 * @param {ClusterStatus} status
 */
function assess({ replicas = [], leaderId = "0", checks = [] }) {
  const hasLeader = !checks.some(({ name, result }) => name === "NO_LEADER" && result === "RESULT_FAILED");
  const leader = hasLeader ? replicas.find(({ id }) => id === leaderId) : undefined;
  const last = Number(leader?.lastLog ?? 0);
  const behind = (/** @type {Replica} */ { applied }) => Math.max(0, last - Number(applied ?? 0));
  const inSync = (/** @type {Replica} */ replica) =>
    Boolean(leader) && replica.role !== "UNREACHABLE" && behind(replica) < MAX_LAG_ENTRIES;
  const voters = replicas.filter(({ role }) => role !== "LEARNER");
  const spare = voters.filter(inSync).length - (Math.floor(voters.length / 2) + 1);
  return { leader, behind, inSync, spare, outOfSync: replicas.filter((replica) => !inSync(replica)).length };
}

/** @param {ClusterStatus} status */
function summary(status) {
  const { leader, spare, outOfSync } = assess(status);
  const { header, checks = [], featureLevel = 1 } = status;
  const bad = checks.filter(({ result }) => result !== "RESULT_PASSED").length;
  const tolerance = spare > 0
    ? `${spare === 1 ? "One" : spare} can fail without stopping the cluster.`
    : "If one more replica fails, the cluster cannot accept changes.";
  const head = !leader
    ? "This replica cannot reach a leader"
    : outOfSync
    ? `${plural(outOfSync, "replica")} out of sync`
    : "All replicas are in sync";
  const text = leader
    ? tolerance
    : "Either the others have a leader and only this one is cut off, or there is none: then leases are paused and do not expire.";
  const warning = bad ? ` ${plural(bad, "check")} below ${bad === 1 ? "needs" : "need"} a look.` : "";
  const where = `term ${header.term ?? 0}, revision ${number(header.revision)}, feature level ${featureLevel}`;
  return [h("h1", {}, head), h("p", {}, text, warning), h("p", { class: "dim" }, `${header.clusterId}, ${where}`)];
}

/** @param {string} text @param {boolean} bad @param {import("../types.d.ts").Child} more */
const cell = (text, bad, more) => h("td", {}, h("span", { class: bad ? "warm" : null }, text), h("small", {}, more));

/** @param {Replica} replica @param {ClusterStatus} status */
function row(replica, status) {
  const {
    id,
    role = "UNREACHABLE",
    clientEndpoint,
    applied,
    diskFreeBytes,
    diskTotalBytes,
    version = "",
    lastBackupAt,
  } = replica;
  const { leader, behind } = assess(status);
  const unreachable = role === "UNREACHABLE";
  const lag = behind(replica);
  const lastContact = replica.lastContact ? `heard ${formatDuration(seconds(replica.lastContact))} ago` : "";
  const log = !leader || unreachable
    ? "unknown"
    : leader === replica
    ? "leads"
    : lag
    ? `${plural(lag, "entry", "entries")} behind`
    : "in sync";
  const used = diskTotalBytes ? 1 - Number(diskFreeBytes ?? 0) / Number(diskTotalBytes) : NaN;
  const disk = Number.isNaN(used) ? "unknown" : `${Math.round(used * 100)} % used`;
  const up = replica.startedAt ? `up ${formatBriefDuration(age(replica.startedAt))}` : "";
  return h(
    "tr",
    { class: unreachable ? "missed" : null },
    h(
      "th",
      { scope: "row" },
      h("span", { class: `role ${role.toLowerCase()}`, "aria-hidden": "true" }),
      `Replica ${id}`,
      h("small", {}, clientEndpoint),
    ),
    cell(
      role === "LEADER" && !leader ? "Cut off" : capitalize(formatEnum(role)),
      unreachable,
      id === status.header.servedBy ? "serves this page" : lastContact,
    ),
    cell(log, lag >= MAX_LAG_ENTRIES, applied ? `applied ${number(applied)}` : ""),
    cell(disk, used > DISK_WARNING_RATIO, Number.isNaN(used) ? "" : `${bytes(diskFreeBytes)} free`),
    cell(version || "unknown", Boolean(version) && version !== status.version, up),
    h("td", { "data-label": "Backup" }, lastBackupAt ? [since(lastBackupAt, formatBriefDuration), " ago"] : "none"),
  );
}

/** The checks that pass trivially without TLS. They are then replaced by a single "Not encrypted" item. */
const TLS_CHECKS = ["PLAIN_TEXT", "CERTIFICATE_EXPIRES"];

/** @param {HealthCheck} check */
function check({ name, result, problem, remedy }) {
  const good = result === "RESULT_PASSED";
  if (good && state.encrypted === false && TLS_CHECKS.includes(name)) {
    if (name !== TLS_CHECKS[0]) return null;
    const about = h(
      "span",
      { class: "dim" },
      "The replicas have no TLS: anyone on the network path can read the traffic.",
    );
    return h("li", {}, h("span", { class: "dash", "aria-hidden": "true" }), h("b", {}, "Not encrypted"), about);
  }
  const mark = h("span", { class: good ? "check" : "cross", role: "img", "aria-label": good ? "passed" : "failed" });
  const about = good ? null : [h("span", {}, problem, ". "), h("span", { class: "dim" }, prose(remedy ?? ""))];
  return h(
    "li",
    { class: good ? null : "missed" },
    mark,
    h("b", {}, CHECKS[name] ?? capitalize(formatEnum(name))),
    about,
  );
}

/** Renders the leaders of the last 24 hours, as far as this replica knows them. @param {ClusterStatus} status */
function leaders({ leaders = [], replicas = [], ...status }) {
  const to = now();
  const times = leaders.map(({ id, term, from, to: end }) => ({
    id,
    term,
    from: Date.parse(from),
    to: end ? Date.parse(end) : to,
  }));
  const parts = times.map(({ id, term, from, to }) => ({
    name: "leader",
    at: from,
    until: to,
    label: `Replica ${id}`,
    title: `Replica ${id} led in term ${term}`,
  }));
  const gaps = times.slice(1).map(({ from }, i) => Math.max(0, from - (times[i]?.to ?? from)) / 1000);
  const changes = gaps.length
    ? ` ${plural(gaps.length, "change")}, the longest without a leader ${formatDuration(Math.max(...gaps))}.`
    : "";
  const { leader, behind } = assess({ replicas, ...status });
  const next = replicas.find((replica) =>
    replica !== leader && replica.role === "FOLLOWER" && behind(replica) < MAX_LAG_ENTRIES
  );
  const present = leaders.at(-1);
  const leads = leader && present
    ? [`Replica ${leader.id} has led for `, since(present.from), "."]
    : "There is no leader.";
  return [
    h("h2", {}, "Leaders, last 24 hours"),
    band(parts, to - DAY_MS, to),
    h("p", {}, leads, h("span", { class: "dim" }, changes)),
    next ? h("h2", { class: "next" }, "Before you stop the leader, hand over") : null,
    next ? copyable(`remuda cluster transfer --to ${next.id}`).element : null,
  ];
}

/** @returns {Promise<import("../types.d.ts").Page>} */
export async function cluster() {
  const [head, rows, checks, leaderHistory] = [
    h("header", { class: "verdict" }),
    h("tbody", {}),
    h("ul", { class: "checks" }),
    h("section"),
  ];
  const read = async () => {
    /** @type {ClusterStatus} */
    const status = await call("ClusterService/GetClusterStatus");
    refill(head, summary(status));
    refill(rows, (status.replicas ?? []).map((replica) => row(replica, status)));
    refill(checks, (status.checks ?? []).map(check));
    refill(leaderHistory, leaders(status));
  };
  await read();
  const titles = ["Replica", "Role", "Log", "Disk", "Release", "Backup"].map((title) =>
    h("th", { scope: "col" }, title)
  );
  const table = h("table", { class: "replicas" }, h("thead", {}, h("tr", {}, titles)), rows);
  const halves = h("div", { class: "halves" }, h("section", {}, h("h2", {}, "Checks"), checks), leaderHistory);
  return {
    title: "Cluster",
    element: h("div", { class: "cluster" }, head, h("section", {}, table), halves),
    command: () => "remuda cluster status",
    close: poll(read, POLL_MS),
  };
}
