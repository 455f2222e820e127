// The buttons for operator actions, and the confirmation dialog that shows an action's effects and the equivalent
// command. The dialog always opens with the least disruptive options, and does not remember earlier choices.
import { announce, h, refill } from "./dom.js";
import { plural, shortName } from "./format.js";
import { ACTIONS, commands, sendAction, workersWithHostOrder } from "./orders.js";
import { workerState } from "./states.js";
import { readOnlyReason } from "./store.js";

/**
 * @typedef {import("./types.d.ts").Worker} Worker
 * @typedef {import("./types.d.ts").ActionOptions} ActionOptions
 * @typedef {import("./types.d.ts").PoolContext} PoolContext
 * @typedef {import("./orders.js").Verb} Verb
 */

/** The maximum number of requests in flight when an action applies to several workers. */
const MAX_CONCURRENT_ACTIONS = 4;
/**
 * How often the dialog is refreshed, and how long its submit button is disabled after the worker's state or lease
 * changes. The delay gives the user time to read the new text.
 */
const [REFRESH_MS, CONFIRM_DELAY_MS] = [200, 1000];

/**
 * Copies an element's text to the clipboard. Pages served over plain HTTP have no clipboard API, so they copy a
 * selection instead.
 * @param {Element} element
 */
async function copy(element) {
  if (navigator.clipboard) return await navigator.clipboard.writeText(element.textContent ?? "");
  getSelection()?.selectAllChildren(element);
  document.execCommand("copy");
}

/** Creates a command line with a Copy button. `set` replaces the command. @param {string} text */
export function copyable(text) {
  // Look up the command at click time, because `refill` may have kept a different element than the one created here.
  const onClick = async (/** @type {Event} */ event) => {
    const button = /** @type {HTMLElement} */ (event.currentTarget);
    const line = button.parentElement?.querySelector("code");
    if (!line) return;
    await copy(line);
    button.textContent = "Copied";
    announce("Copied");
    setTimeout(() => (button.textContent = "Copy"), 1500);
  };
  const code = h("code", {}, text);
  const prompt = h("span", { class: "prompt", "aria-hidden": "true" }, "$");
  const button = h("button", { type: "button", class: "quiet", onclick: onClick }, "Copy");
  return {
    element: h("div", { class: "command" }, prompt, code, button),
    set: (/** @type {string} */ next) => {
      // Assigning the same text again would clear the user's selection.
      if (code.textContent !== next) code.textContent = next;
    },
  };
}

/**
 * Returns the workers to which an action is sent.
 * @param {Verb} verb @param {Worker[]} all @param {string | undefined} host
 */
function eligibleWorkers(verb, all, host) {
  const ordered = workersWithHostOrder(verb, all, host);
  return ordered.length ? ordered : all.filter(ACTIONS[verb].can);
}

/**
 * Returns sentences that describe what an action will do, and how many of the workers it skips.
 * @param {Verb} verb @param {Worker[]} all @param {ActionOptions} chosen @param {PoolContext} poolContext
 * @param {string | undefined} host
 */
function describeEffects(verb, all, chosen, poolContext, host) {
  const action = ACTIONS[verb];
  const eligible = eligibleWorkers(verb, all, host);
  const [worker] = eligible;
  if (!worker) return [`Its state has changed. ${action.not}`];

  const effects = all.length === 1
    ? action.effects(worker, chosen, poolContext)
    : action.many(eligible.filter((one) => one.lease).length, chosen, poolContext);
  const skipped = all.length - eligible.length;
  const leftOut = `${plural(skipped, "worker is", "workers are")} left out.`;
  if (workersWithHostOrder(verb, all, host).length) {
    const scope = "This undoes only the orders for the whole host. A worker that is out for another reason stays out.";
    return [...effects, scope, skipped ? leftOut : ""].filter(Boolean);
  }

  const skipReason = skipped === 1
    ? action.not
    : action.not.replace("It is", "They are").replace("Its agent is", "Their agents are");
  const isUndo = verb === "resume" || verb === "uncordon";
  const scope = host && isUndo ? "Another operator's orders for single workers stay in force." : "";
  return [...effects, scope, skipped ? `${leftOut} ${skipReason}` : ""].filter(Boolean);
}

/**
 * Sends an action for each worker, a few at a time, and returns the failures.
 * @param {Verb} verb @param {Worker[]} workers @param {ActionOptions} chosen @param {string | undefined} host
 */
async function sendToAll(verb, workers, chosen, host) {
  /** @type {{worker: Worker, problem: import("./api.js").ApiError}[]} */
  const refused = [];
  const remaining = [...workers];
  const next = async () => {
    for (let worker = remaining.shift(); worker; worker = remaining.shift()) {
      const problem = await sendAction(verb, worker, chosen, host);
      if (problem) refused.push({ worker, problem });
    }
  };
  await Promise.all(Array.from({ length: MAX_CONCURRENT_ACTIONS }, next));
  return refused;
}

/**
 * Describes a failed request, with a warning if the action may still have taken effect.
 * @param {import("./api.js").ApiError} problem
 */
function describeError(problem) {
  const unknown = !problem.code || problem.facts.outcome === "unknown";
  const warning = unknown ? " The action may still have taken effect: check the worker before you try again." : "";
  return [problem.message, warning, problem.reason ? [" ", h("code", {}, problem.reason)] : null];
}

/**
 * Creates the radio buttons for an action's options. Options that apply to none of the workers are hidden.
 * @param {Verb} verb @param {Worker[]} eligible @param {ActionOptions} chosen @param {() => void} changed
 */
function optionFields(verb, eligible, chosen, changed) {
  return (ACTIONS[verb].fields ?? []).map((field) => {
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
    const hidden = field.asked && !eligible.some(field.asked);
    return h("fieldset", { hidden }, h("legend", {}, field.label), h("div", { class: "choices" }, options));
  });
}

/**
 * Opens the confirmation dialog for an action. Workers to which the action does not apply are skipped.
 * @param {Verb} verb @param {Worker[]} all @param {() => PoolContext} poolContext returns the pool's current state
 * @param {string} [host] the `host` label, if the workers were selected by their host
 */
export function ask(verb, all, poolContext, host) {
  const action = ACTIONS[verb];
  /** @type {ActionOptions} */
  const chosen = { reason: "" };
  for (const field of action.fields ?? []) chosen[field.name] = field.values[0]?.[0] ?? "";
  const holders = () =>
    all.map((worker) => `${workerState(worker)} ${worker.lease?.epoch} ${worker.handover?.deadlineMs}`).join();
  let [lastHolders, pausedUntil, sending] = [holders(), 0, false];
  /**
   * The workers to which the action applies, as the dialog last showed them. They are copies, because the originals
   * keep changing while the user reads and while requests are sent.
   */
  let eligible = eligibleWorkers(verb, all, host);
  const list = h("ul", { class: "effects" });
  const refusal = h("div", { class: "refusal", role: "alert" });
  const line = copyable("");
  const submitButton = h("button", { type: "submit", class: "primary" }, action.label);
  const update = () => {
    // Pause only for a single worker. In a busy pool some lease is always changing, and only the totals matter.
    if (lastHolders !== holders() && all.length === 1) pausedUntil = Date.now() + CONFIRM_DELAY_MS;
    lastHolders = holders();
    eligible = eligibleWorkers(verb, all, host).map((worker) => ({ ...worker }));
    fields.forEach((field, i) => {
      const asked = action.fields?.[i]?.asked;
      field.hidden = Boolean(asked) && !eligible.some((worker) => asked?.(worker));
    });
    refill(list, describeEffects(verb, all, chosen, poolContext(), host).map((text) => h("li", {}, text)));
    line.set(commands(verb, eligible, chosen, host));
    submitButton.disabled = !eligible.length || sending || Date.now() < pausedUntil || Boolean(readOnlyReason());
    submitButton.title = readOnlyReason();
    submitButton.classList.toggle("harsh", Boolean(action.harsh?.(chosen)));
  };
  const fields = optionFields(verb, eligible, chosen, update);
  const timer = setInterval(() => {
    if (!sending) update();
  }, REFRESH_MS);

  const submit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    if (sending || submitButton.disabled) return;
    [sending, submitButton.disabled] = [true, true];
    const targets = [...eligible];
    const refused = await sendToAll(verb, targets, { ...chosen }, host);
    if (!refused.length) {
      dialog.close();
      return announce(`${action.label}: done`);
    }
    sending = false;
    const done = targets.length - refused.length;
    const errors = refused.slice(0, 5).map(({ worker, problem }) =>
      h("p", {}, all.length > 1 ? `${shortName(worker.name)}: ` : "", describeError(problem))
    );
    const more = refused.length > 5 ? h("p", {}, `and ${refused.length - 5} more`) : null;
    refill(refusal, h("b", {}, done ? `Done for ${done}, refused for ${refused.length}.` : "Refused."), errors, more);
  };
  const oninput = (/** @type {Event} */ event) => {
    chosen.reason = /** @type {HTMLInputElement} */ (event.target).value.trim();
    update();
  };
  const reason = h("input", { type: "text", maxlength: "256", autocomplete: "off", oninput });
  const subject = all.length === 1 && all[0] ? shortName(all[0].name) : plural(eligible.length, "worker");
  const cancel = h("button", { type: "button", class: "plain", onclick: () => dialog.close() }, "Cancel");
  const form = h(
    "form",
    { method: "dialog", onsubmit: submit },
    h("h2", { id: "asks" }, `${action.title ?? action.label} ${subject}`),
    fields,
    h("h3", {}, "What happens"),
    list,
    h("label", { class: "field" }, "Reason ", h("span", { class: "dim" }, "visible to others"), reason),
    line.element,
    refusal,
    h("div", { class: "buttons" }, cancel, submitButton),
  );
  const dialog = openDialog({ "aria-labelledby": "asks" }, form);
  dialog.addEventListener("close", () => clearInterval(timer));
  update();
}

/**
 * Opens a modal dialog, which is removed from the document when it closes.
 * @param {import("./dom.js").Props} props @param {Element[]} content
 */
export function openDialog(props, ...content) {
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
 * Creates the action buttons for these workers. Each button keeps its position, and a disabled one explains why it is
 * disabled.
 * @param {Worker[]} all @param {() => PoolContext} poolContext @param {string} [recommended] the action to highlight
 * @param {string} [host] the `host` label, if the workers were selected by their host
 */
export function actionButtons(all, poolContext, recommended, host) {
  const disabledReason = (/** @type {Verb} */ verb) =>
    readOnlyReason() || (all.some(ACTIONS[verb].can) ? "" : ACTIONS[verb].not);
  // Read the action at click time, because `refill` may have reused the button for another action.
  const onClick = (/** @type {Event} */ event) => {
    const verb = /** @type {Verb} */ (/** @type {HTMLElement} */ (event.currentTarget).dataset.verb);
    if (disabledReason(verb)) announce(disabledReason(verb));
    else ask(verb, all, poolContext, host);
  };
  /** @type {Verb[]} */
  const verbs = [
    all.every(ACTIONS.uncordon.can) ? "uncordon" : "cordon",
    "drain",
    "maintenance",
    all.every(ACTIONS.release.can) ? "release" : "resume",
    "retire",
  ];
  if (all.some(ACTIONS["confirm-stopped"].can)) verbs.push("confirm-stopped");
  const button = (/** @type {Verb} */ verb) => {
    const why = disabledReason(verb);
    const props = {
      type: "button",
      class: verb === recommended && !why ? "primary" : "plain",
      "data-verb": verb,
      "aria-disabled": why ? "true" : null,
      title: why || ACTIONS[verb].says,
      onclick: onClick,
    };
    return h("button", props, `${ACTIONS[verb].label}…`);
  };
  return h("div", { class: "actions", role: "group", "aria-label": "Worker actions" }, verbs.map(button));
}
