// Buttons for orders, and the dialog that says first what will happen to whom and which command does the same.
// It always opens with the gentlest choice; nothing is remembered from the last time.
import { h, refill, say } from "./dom.js";
import { plural, shortName } from "./format.js";
import { command, give, ORDERS } from "./orders.js";
import { kind } from "./states.js";
import { locked } from "./store.js";

/**
 * @typedef {import("./types.d.ts").Worker} Worker
 * @typedef {import("./types.d.ts").Chosen} Chosen
 * @typedef {import("./types.d.ts").Around} Around
 * @typedef {import("./orders.js").Verb} Verb
 */

/** Orders to several workers are given so many at a time. */
const AT_A_TIME = 4;
/** Whoever holds a worker may change while a person reads. The button then waits until the new text can have been read. */
const [LOOK_MS, READ_MS] = [200, 1000];

/**
 * Puts a text on the clipboard. Pages that came over plain HTTP may only do so by way of a selection.
 * @param {Element} element
 */
async function copy(element) {
  if (navigator.clipboard) return await navigator.clipboard.writeText(element.textContent ?? "");
  getSelection()?.selectAllChildren(element);
  document.execCommand("copy");
}

/** A command that can be copied. @param {string} text */
export function copyable(text) {
  // The button looks for its command when it is pressed: what `refill` keeps may be another element than at first.
  const pressed = async (/** @type {Event} */ event) => {
    const button = /** @type {HTMLElement} */ (event.currentTarget);
    const line = button.parentElement?.querySelector("code");
    if (!line) return;
    await copy(line);
    button.textContent = "Copied";
    say("Copied");
    setTimeout(() => (button.textContent = "Copy"), 1500);
  };
  const code = h("code", {}, text);
  const prompt = h("span", { class: "prompt", "aria-hidden": "true" }, "$");
  const button = h("button", { type: "button", class: "quiet", onclick: pressed }, "Copy");
  return {
    element: h("div", { class: "command" }, prompt, code, button),
    set: (/** @type {string} */ next) => {
      // The same text again would end a selection in it.
      if (code.textContent !== next) code.textContent = next;
    },
  };
}

/**
 * What happens, for one worker or for those of several that can be given the order.
 * @param {Verb} verb @param {Worker[]} all @param {Chosen} chosen @param {Around} around
 */
function effects(verb, all, chosen, around) {
  const order = ORDERS[verb];
  const able = all.filter(order.can);
  const [worker] = able;
  if (!worker) return [`Its state has changed. ${order.not}`];
  if (all.length === 1) return order.effects(worker, chosen, around).filter(Boolean);
  const away = all.length - able.length;
  const not = away === 1
    ? order.not
    : order.not.replace("It is", "They are").replace("Its agent is", "Their agents are");
  return [
    ...order.many(able.filter((one) => one.lease).length, chosen, around),
    away ? `${plural(away, "worker is", "workers are")} left out. ${not}` : "",
  ].filter(Boolean);
}

/** Gives an order to these workers, a few at a time. @param {Verb} verb @param {Worker[]} workers @param {Chosen} chosen */
async function giveAll(verb, workers, chosen) {
  /** @type {{worker: Worker, problem: import("./api.js").Refused}[]} */
  const refused = [];
  const rest = [...workers];
  const next = async () => {
    for (let worker = rest.shift(); worker; worker = rest.shift()) {
      const problem = await give(verb, worker, chosen);
      if (problem) refused.push({ worker, problem });
    }
  };
  await Promise.all(Array.from({ length: AT_A_TIME }, next));
  return refused;
}

/** Why it was refused, and whether it may have been done all the same. @param {import("./api.js").Refused} problem */
function why(problem) {
  const unknown = !problem.code || problem.facts.outcome === "unknown";
  const doubt = unknown ? " The action may still have taken effect: check the worker before you try again." : "";
  return [problem.message, doubt, problem.reason ? [" ", h("code", {}, problem.reason)] : null];
}

/**
 * The choices that matter for these workers.
 * @param {Verb} verb @param {Worker[]} able @param {Chosen} chosen @param {() => void} changed
 */
function choices(verb, able, chosen, changed) {
  return (ORDERS[verb].fields ?? []).map((field) => {
    const options = field.values.map(([value, label]) => {
      const onchange = () => {
        chosen[field.name] = value;
        changed();
      };
      const input = h("input", {
        type: "radio",
        name: field.name,
        value,
        checked: chosen[field.name] === value,
        onchange,
      });
      return h("label", {}, input, h("span", {}, label));
    });
    const hidden = field.asked && !able.some(field.asked);
    return h("fieldset", { hidden }, h("legend", {}, field.label), h("div", { class: "choices" }, options));
  });
}

/**
 * Asks for an order to these workers, of which it leaves out those to whom it cannot be given.
 * @param {Verb} verb @param {Worker[]} all @param {() => Around} around how the pool is now
 */
export function ask(verb, all, around) {
  const order = ORDERS[verb];
  /** @type {Chosen} */
  const chosen = { reason: "" };
  for (const field of order.fields ?? []) chosen[field.name] = field.values[0]?.[0] ?? "";
  const holders = () => all.map((worker) => `${kind(worker)} ${worker.lease?.epoch}`).join();
  let [seen, pausedUntil, sending] = [holders(), 0, false];
  /** Those to whom it can be given, as the dialog shows them. They change while a person reads, and while orders are sent. */
  let able = all.filter(order.can);
  const list = h("ul", { class: "effects" });
  const refusal = h("div", { class: "refusal", role: "alert" });
  const line = copyable("");
  const go = h("button", { type: "submit", class: "primary" }, order.label);
  const update = () => {
    // In a busy pool somebody always comes and goes; there the sums are what counts.
    if (seen !== holders() && all.length === 1) pausedUntil = Date.now() + READ_MS;
    seen = holders();
    able = all.filter(order.can).map((worker) => ({ ...worker }));
    fields.forEach((field, i) => {
      const asked = order.fields?.[i]?.asked;
      field.hidden = Boolean(asked) && !able.some((worker) => asked?.(worker));
    });
    refill(list, effects(verb, all, chosen, around()).map((text) => h("li", {}, text)));
    line.set(able.map((worker) => command(verb, worker, chosen)).join("\n"));
    go.disabled = !able.length || sending || Date.now() < pausedUntil || Boolean(locked());
    go.title = locked();
    go.classList.toggle("harsh", Boolean(order.harsh?.(chosen)));
  };
  const fields = choices(verb, able, chosen, update);
  const timer = setInterval(() => {
    if (!sending) update();
  }, LOOK_MS);

  const submit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    if (sending || go.disabled) return;
    [sending, go.disabled] = [true, true];
    const asked = [...able];
    const refused = await giveAll(verb, asked, { ...chosen });
    if (!refused.length) {
      dialog.close();
      return say(`${order.label}: done`);
    }
    sending = false;
    const done = asked.length - refused.length;
    const told = refused.slice(0, 5).map(({ worker, problem }) =>
      h("p", {}, all.length > 1 ? `${shortName(worker.name)}: ` : "", why(problem))
    );
    const more = refused.length > 5 ? h("p", {}, `and ${refused.length - 5} more`) : null;
    refill(refusal, h("b", {}, done ? `Done for ${done}, refused for ${refused.length}.` : "Refused."), told, more);
  };
  const oninput = (/** @type {Event} */ event) => {
    chosen.reason = /** @type {HTMLInputElement} */ (event.target).value.trim();
    update();
  };
  const reason = h("input", { type: "text", maxlength: "256", autocomplete: "off", oninput });
  const whom = all.length === 1 && all[0] ? shortName(all[0].name) : plural(able.length, "worker");
  const cancel = h("button", { type: "button", class: "plain", onclick: () => dialog.close() }, "Cancel");
  const form = h(
    "form",
    { method: "dialog", onsubmit: submit },
    h("h2", { id: "asks" }, `${order.title ?? order.label} ${whom}`),
    fields,
    h("h3", {}, "What happens"),
    list,
    h("label", { class: "field" }, "Reason ", h("span", { class: "dim" }, "visible to others"), reason),
    line.element,
    refusal,
    h("div", { class: "buttons" }, cancel, go),
  );
  const dialog = open({ "aria-labelledby": "asks" }, form);
  dialog.addEventListener("close", () => clearInterval(timer));
  update();
}

/** Opens a dialog, which is gone once it is closed. @param {import("./dom.js").Props} props @param {Element[]} content */
export function open(props, ...content) {
  const dialog = h("dialog", props, content);
  dialog.addEventListener("close", () => dialog.remove());
  dialog.addEventListener("click", (event) => {
    if (event.target === dialog) dialog.close();
  });
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * The orders for these workers, always in the same places; what cannot be given says why.
 * @param {Worker[]} all @param {() => Around} around @param {string} [main] the one that helps
 */
export function buttons(all, around, main) {
  const off = (/** @type {Verb} */ verb) => locked() || (all.some(ORDERS[verb].can) ? "" : ORDERS[verb].not);
  // Looked up when pressed: the element may have become another order's meanwhile.
  const pressed = (/** @type {Event} */ event) => {
    const verb = /** @type {Verb} */ (/** @type {HTMLElement} */ (event.currentTarget).dataset.verb);
    if (off(verb)) say(off(verb));
    else ask(verb, all, around);
  };
  /** @type {Verb[]} */
  const verbs = [
    all.every(ORDERS.uncordon.can) ? "uncordon" : "cordon",
    "drain",
    "maintenance",
    all.every(ORDERS.release.can) ? "release" : "resume",
    "retire",
  ];
  const button = (/** @type {Verb} */ verb) => {
    const why = off(verb);
    const props = {
      type: "button",
      class: verb === main && !why ? "primary" : "plain",
      "data-verb": verb,
      "aria-disabled": why ? "true" : null,
      title: why || ORDERS[verb].says,
      onclick: pressed,
    };
    return h("button", props, `${ORDERS[verb].label}…`);
  };
  return h("div", { class: "actions", role: "group", "aria-label": "Orders" }, verbs.map(button));
}
