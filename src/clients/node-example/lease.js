// Leases a worker over plain gRPC, holds it for a few seconds, and returns it to its pool.
//
// Start a cluster with `remuda dev`, and run `npm install && node lease.js [SECONDS]` in this directory. You can kill the
// leader at any point: every call moves on to another replica, and request ids make each write take effect only once.

const { createHash, randomBytes, randomUUID } = require("node:crypto");
const { join } = require("node:path");
const process = require("node:process");
const { setTimeout: sleep } = require("node:timers/promises");
const grpc = require("@grpc/grpc-js");
const protoLoader = require("@grpc/proto-loader");

const ENDPOINTS = (process.env.REMUDA_ENDPOINTS || "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420").split(",");
// How long a call is retried, and how long one replica gets to respond in addition to any time that the call waits.
const CALL_TIMEOUT_MS = 60_000;
const ATTEMPT_TIMEOUT_MS = 2_500;
const RETRY_DELAY_MS = 100;
const RETRYABLE = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED];

const definitions = protoLoader.loadSync(["remuda/v1/cluster.proto", "remuda/v1/lease.proto"], {
  includeDirs: [join(__dirname, "../../../proto")],
  longs: String,
  enums: String,
  defaults: true,
});
const clients = ENDPOINTS.map((endpoint) =>
  new grpc.Client(endpoint, grpc.credentials.createInsecure(), { "grpc.max_reconnect_backoff_ms": 1_000 })
);
let current = 0;

// Sends a request to the current replica once.
function send(method, request) {
  const [service, name] = method.split("/");
  const { path, requestSerialize, responseDeserialize } = definitions[`remuda.v1.${service}`][name];
  const deadline = Date.now() + ATTEMPT_TIMEOUT_MS + 1_000 * (request.wait?.seconds ?? 0);
  return new Promise((resolve, reject) => {
    const done = (error, response) => (error ? reject(error) : resolve(response));
    clients[current].makeUnaryRequest(path, requestSerialize, responseDeserialize, request, { deadline }, done);
  });
}

// Tries the replicas in turn until one responds or refuses the request.
async function call(method, request) {
  const giveUpAt = Date.now() + CALL_TIMEOUT_MS;
  for (;;) {
    try {
      return await send(method, request);
    } catch (error) {
      // An error without a reason comes from the network or a proxy.
      const [reason] = error.metadata?.get("remuda-reason") ?? [];
      if (reason && !RETRYABLE.includes(error.code)) throw new Error(`${reason}: ${error.details}`);
      if (Date.now() > giveUpAt) throw error;
    }
    if (request.request) request.request.attempt += 1;
    current = (current + 1) % clients.length;
    await sleep(RETRY_DELAY_MS);
  }
}

// Sends a write under one request id, which stays valid until a deadline on the cluster's own clock.
async function write(method, request) {
  const { header } = await call("ClusterService/GetTime", {});
  const options = { requestId: randomUUID(), notAfterMs: Number(header.logTimeMs) + CALL_TIMEOUT_MS, attempt: 1 };
  return call(method, { ...request, request: options });
}

// Renews a lease until the given time. The first renewal is immediate, because it claims a lease that had to wait.
async function hold(proof, until) {
  do {
    const { results: [result] } = await call("LeaseService/RenewLeases", { renewals: [proof] });
    if (result.refused) throw new Error(`the lease was lost: ${result.refused}: ${result.detail}`);
    const renewAfterMs = 1_000 * Number(result.renewAfter.seconds) + result.renewAfter.nanos / 1e6;
    await sleep(Math.max(0, Math.min(renewAfterMs, until - Date.now())));
  } while (Date.now() < until);
}

async function main(seconds) {
  // Only the holder knows the secret. The cluster stores its hash.
  const secret = randomBytes(32);
  const { lease } = await write("LeaseService/AcquireWorker", {
    pool: "pools/default",
    jobId: "node-example",
    secretSha256: createHash("sha256").update(secret).digest(),
    wait: { seconds: 30 },
  });
  console.log(`leased ${lease.worker} with epoch ${lease.epoch} and labels ${JSON.stringify(lease.workerLabels)}`);

  const proof = { worker: lease.worker, epoch: lease.epoch, secret };
  await hold(proof, Date.now() + 1_000 * seconds);

  const finished = { ...proof, jobId: lease.jobId, outcome: "JOB_OUTCOME_SUCCESS" };
  const { returnName } = await write("LeaseService/ReturnWorker", finished);
  let ret;
  do {
    ({ ret } = await call("LeaseService/GetReturn", { name: returnName, wait: { seconds: 10 } }));
  } while (ret.result === "RESULT_UNSPECIFIED");
  if (!["RESULT_ACCEPTED", "RESULT_RETIRED"].includes(ret.result)) throw new Error(`${ret.result} ${ret.reason}`);
  console.log(`${lease.worker} is clean and healthy`);
}

main(Number(process.argv[2] ?? 5)).catch((error) => {
  console.error(error.message);
  process.exitCode = 1;
}).finally(() => clients.forEach((client) => client.close()));
