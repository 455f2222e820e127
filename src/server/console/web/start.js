// Starts the console. While replicas of two releases are behind one address, its files may not fit together: then it tries again.
const RETRY_MS = 3000;

import("./app.js").catch(() => {
  const main = document.getElementById("main");
  if (main) main.textContent = "The console's files are from different releases or failed to load. Retrying.";
  setTimeout(() => location.reload(), RETRY_MS);
});
