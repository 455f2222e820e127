// A pool's return success, health pass rate, return latency and reuse, as `remuda pool stats` reports them.
import { call, STALE } from "../api.js";
import { h, refill } from "../dom.js";
import { formatDuration, plural, seconds } from "../format.js";

/** @param {string} name @param {string} value @param {string} detail */
const metric = (name, value, detail) => h("li", {}, h("span", {}, name), h("b", {}, value), h("small", {}, detail));

/** @param {string} name @param {number | undefined} permille @param {number} total @param {string} noun */
function rate(name, permille, total, noun) {
  if (!total) return metric(name, "none yet", "");
  return metric(name, `${((permille ?? 0) / 10).toFixed(1)} %`, `of ${plural(total, noun)}`);
}

/** @param {import("../types.d.ts").PoolStats} stats */
function metrics(stats) {
  const returns = Number(stats.returnsSucceeded ?? 0) + Number(stats.returnsFailed ?? 0);
  const checks = Number(stats.healthPassed ?? 0) + Number(stats.healthFailed ?? 0);
  const median = formatDuration(seconds(stats.returnP50));
  const tail = formatDuration(seconds(stats.returnP99));

  return [
    rate("Return success", stats.returnSuccessPermille, returns, "return"),
    rate("Health pass rate", stats.healthPassPermille, checks, "check"),
    returns
      ? metric("Return latency", median, `median; 99 % within ${tail}`)
      : metric("Return latency", "none yet", ""),
    rate("Worker reuse", stats.reusePermille, Number(stats.leases ?? 0), "lease"),
  ];
}

/** Creates the row of a pool's four metrics. `read` fills it with their current values. @param {string} id */
export function poolStats(id) {
  const element = h("ul", { class: "stats", "aria-label": "Metrics since the pool was created" });
  const read = async () => {
    const response = await call("PoolService/GetPoolStats", { name: `pools/${id}`, ...STALE });
    refill(element, metrics(response.stats ?? {}));
  };
  return { element, read };
}
