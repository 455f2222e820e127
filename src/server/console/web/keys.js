// Keys that work on every page, and the dialog that lists them. Single letters can be switched off: who speaks to the machine,
// or hits keys by accident, would set them off.
import { open } from "./actions.js";
import { h } from "./dom.js";
import { find } from "./finder.js";

const STORED = "remuda-letters";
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

let letters = true;
try {
  letters = localStorage.getItem(STORED) !== "off";
} catch {
  // A browser that stores nothing begins with the keys each time.
}

/** Lists the keys. */
export function help() {
  const onchange = () => {
    letters = switched.checked;
    try {
      localStorage.setItem(STORED, letters ? "on" : "off");
    } catch {
      // They are as chosen until the page is closed.
    }
  };
  const switched = h("input", { type: "checkbox", checked: letters, onchange });
  open(
    { "aria-label": "Keys" },
    h("h2", {}, "Keys"),
    h("dl", { class: "keys" }, KEYS.map(([key, text]) => [h("dt", {}, h("kbd", {}, key)), h("dd", {}, text)])),
    h("label", { class: "tick" }, switched, "Enable single-key shortcuts"),
    h("form", { method: "dialog", class: "buttons" }, h("button", { class: "plain" }, "Close")),
  );
}

let before = "";
/** @type {Record<string, () => void>} */
const ACTS = {
  "/": find,
  "?": help,
  f: () => /** @type {HTMLElement | null} */ (document.querySelector("main [data-filter]"))?.focus(),
};

addEventListener("keydown", (event) => {
  const typing = event.target instanceof Element && event.target.matches("input, select, textarea");
  if (!letters || typing || event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) {
    return;
  }
  const page = PAGES[before + event.key];
  const act = before ? undefined : ACTS[event.key];
  before = event.key === "g" ? "g " : "";
  if (!page && !act) return;
  event.preventDefault();
  if (page) location.hash = page;
  act?.();
});
