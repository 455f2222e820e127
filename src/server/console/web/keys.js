// Global keyboard shortcuts, and the dialog that lists them. The shortcuts can be disabled, because speech input or
// accidental key presses would trigger them.
import { openDialog } from "./actions.js";
import { h } from "./dom.js";
import { openFinder } from "./finder.js";

const STORAGE_KEY = "remuda-letters";
const KEYS = [
  ["/", "Find a worker, job, host or pool"],
  ["f", "Filter this page"],
  ["g j", "Jobs"],
  ["g o", "Overview"],
  ["g w", "Workers"],
  ["g e", "Events"],
  ["g c", "Cluster"],
  ["Arrows", "Move through the map of workers"],
  ["Enter", "Open"],
  ["Esc", "Close"],
  ["?", "These keys"],
];
/** @type {Record<string, string>} */
const PAGES = { "g j": "#/jobs", "g o": "#/", "g w": "#/pools/-", "g e": "#/events", "g c": "#/cluster" };

let shortcutsEnabled = true;
try {
  shortcutsEnabled = localStorage.getItem(STORAGE_KEY) !== "off";
} catch {
  // If storage is unavailable, the shortcuts are enabled on each page load.
}

/** Opens the dialog that lists the shortcuts. */
export function showShortcuts() {
  const onchange = () => {
    shortcutsEnabled = checkbox.checked;
    try {
      localStorage.setItem(STORAGE_KEY, shortcutsEnabled ? "on" : "off");
    } catch {
      // If storage is unavailable, the choice lasts until the page is closed.
    }
  };
  const checkbox = h("input", { type: "checkbox", checked: shortcutsEnabled, onchange });
  openDialog(
    { "aria-label": "Keys" },
    h("h2", {}, "Keys"),
    h("dl", { class: "keys" }, KEYS.map(([key, text]) => [h("dt", {}, h("kbd", {}, key)), h("dd", {}, text)])),
    h("label", { class: "tick" }, checkbox, "Enable single-key shortcuts"),
    h("form", { method: "dialog", class: "buttons" }, h("button", { class: "plain" }, "Close")),
  );
}

let prefix = "";
/** @type {Record<string, () => void>} */
const HANDLERS = {
  "/": openFinder,
  "?": showShortcuts,
  f: () => /** @type {HTMLElement | null} */ (document.querySelector("main [data-filter]"))?.focus(),
};

addEventListener("keydown", (event) => {
  const typing = event.target instanceof Element && event.target.matches("input, select, textarea");
  if (
    !shortcutsEnabled || typing || event.ctrlKey || event.metaKey || event.altKey ||
    document.querySelector("dialog[open]")
  ) {
    return;
  }
  const page = PAGES[prefix + event.key];
  const handler = prefix ? undefined : HANDLERS[event.key];
  prefix = event.key === "g" ? "g " : "";
  if (!page && !handler) return;
  event.preventDefault();
  if (page) location.hash = page;
  handler?.();
});
