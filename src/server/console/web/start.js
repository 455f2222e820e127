// Loads the console, and retries if that fails. During a rolling upgrade, a load balancer may serve incompatible
// modules of two releases.
const RETRY_MS = 3000;

import("./app.js").catch(() => {
  const main = document.getElementById("main");
  if (main) main.textContent = "The console's files are from different releases or failed to load. Retrying.";
  setTimeout(() => location.reload(), RETRY_MS);
});
