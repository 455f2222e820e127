// The buttons for operator actions, and the confirmation dialog that shows an action's effects and the equivalent
// command. The dialog always opens with the least disruptive options, and does not remember earlier choices.
import { announce, h, refill } from "./dom.js";
import { plural, shortName } from "./format.js";
import { ACTIONS, commands, isRetiredForGood, recipients, sendAction } from "./orders.js";
import { actorField } from "./session.js";
import { workerState } from "./states.js";
import { readOnlyReason, state } from "./store.js";
import { describeObligation } from "./why.js";

/**
 * @typedef {import("./types.d.ts").Worker} Worker
 * @typedef {import("./types.d.ts").ActionOptions} ActionOptions
 * @typedef {import("./types.d.ts").PoolContext} PoolContext
 * @typedef {import("./types.d.ts").HostSelection} HostSelection
 * @typedef {import("./types.d.ts").Outcome} Outcome
 * @typedef {import("./orders.js").Verb} Verb
 */

/** The maximum number of workers that one sentence names, and of errors that the dialog shows. */
const MAX_LISTED = 8;
/** The kinds of obligation that operators give. */
const ORDER_KINDS = ["KIND_CORDON", "KIND_DRAIN", "KIND_MAINTENANCE", "KIND_HOLD", "KIND_RETIREMENT"];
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

/** Explains why an action does not apply to a worker. @param {Verb} verb */
const skipReason = (verb) => ACTIONS[verb].only?.not ?? "It is retired.";

/** Formats a host, with the pool if the view is limited to one. @param {HostSelection} host */
export const formatHost = ({ name, pool }) => `host ${name}${pool ? ` in pool ${pool}` : ""}`;

/**
 * Returns sentences that describe what an action will do, and how many of the workers it skips.
 * @param {Verb} verb @param {Worker[]} all @param {ActionOptions} chosen @param {PoolContext} poolContext
 * @param {HostSelection} [host]
 */
function describeEffects(verb, all, chosen, poolContext, host) {
  const { effects, many, only, isUndo } = ACTIONS[verb];
  const targets = recipients(verb, all, host);
  const [worker] = targets;
  if (!worker) return [`Its state has changed. ${skipReason(verb)}`];

  const skipped = all.length - targets.length;
  return [
    ...all.length === 1 && effects
      ? effects(worker, chosen, poolContext)
      : many(targets.filter((one) => one.lease).length, chosen, poolContext, host),
    host && !only && !isUndo ? "The order also covers the host's workers that are already out of service." : "",
    skipped ? `${plural(skipped, "worker is", "workers are")} left out, because this does not apply.` : "",
  ].filter(Boolean);
}

/** Returns true if a failed request may still have taken effect. @param {import("./api.js").ApiError} problem */
const isOutcomeUnknown = (problem) => !problem.code || problem.facts.outcome === "unknown";

/**
 * Describes a failed request, with a warning if the action may still have taken effect.
 * @param {import("./api.js").ApiError} problem
 */
function describeError(problem) {
  const warning = isOutcomeUnknown(problem)
    ? " The action may still have taken effect: check the worker before you try again."
    : "";
  return [problem.message, warning, problem.reason ? [" ", h("code", {}, problem.reason)] : null];
}

/**
 * Renders one line for each distinct obligation, with the workers that have it.
 * @param {string} heading @param {Outcome[]} outcomes
 * @param {(response: NonNullable<Outcome["response"]>) => import("./types.d.ts").Obligation[] | undefined} pick
 */
function obligationLines(heading, outcomes, pick) {
  const all = outcomes.flatMap(({ subject, response }) =>
    (response && pick(response) || []).map((obligation) => ({ subject, text: describeObligation(obligation).join("") }))
  );
  return [...Map.groupBy(all, ({ text }) => text)].map(([text, group]) => {
    const names = group.map(({ subject }) => subject).sort().slice(0, MAX_LISTED).join(", ");
    const more = group.length > MAX_LISTED ? ` and ${group.length - MAX_LISTED} more` : "";
    return h("p", {}, h("b", {}, heading), ` ${text} `, h("span", { class: "dim" }, `(${names}${more})`));
  });
}

/**
 * Renders the cluster's responses: what an undo has removed, what remains, and the errors.
 * @param {Outcome[]} outcomes @param {boolean | undefined} isUndo
 */
function describeOutcomes(outcomes, isUndo) {
  const failed = outcomes.filter(({ error }) => error).sort((a, b) => Number(!b.isSkipped) - Number(!a.isSkipped));
  const errors = failed.slice(0, MAX_LISTED).map(({ subject, error, isSkipped }) =>
    h("p", {}, h("b", {}, isSkipped ? "Skipped:" : "Failed:"), ` ${subject}: `, error && describeError(error))
  );
  if (failed.length > MAX_LISTED) errors.push(h("p", {}, `and ${failed.length - MAX_LISTED} more`));
  if (!isUndo) return [h("b", {}, `Done for ${plural(outcomes.length - failed.length, "worker")}.`), errors];

  const removed = obligationLines("Removed:", outcomes, (response) => response.removed);
  // A retired worker is out of service anyway, and a worker that is being cleaned needs nothing more.
  const remaining = obligationLines(
    "Still kept out by:",
    outcomes,
    ({ worker }) =>
      worker.obligations?.filter(({ kind }) =>
        !isRetiredForGood(worker) && (kind !== "KIND_UNCLEANED_JOB" || workerState(worker) !== "CLEANING")
      ),
  );
  const isKnown = !failed.some(({ error }) => error && isOutcomeUnknown(error));
  return [!removed.length && isKnown && h("b", {}, "Nothing was removed."), removed, remaining, errors];
}

/**
 * Creates the choice of whose orders an undo ends. `value` is empty for the user's own.
 * @param {Worker[]} workers @param {() => void} onchange
 */
function orderOwnerField(workers, onchange) {
  const select = h("select", { name: "owner", onchange }, h("option", { value: "" }, "My own"));
  const element = h("label", { class: "field" }, "Whose orders to end", select);
  return {
    element,
    value: () => select.value,
    /** Adds the actors of new orders. None is removed, so that the choice never changes by itself. @param {string} own */
    update(own) {
      const ownOnOrders = state.account ? `${state.account} (${own})` : own;
      for (const { kind, actor } of workers.flatMap((worker) => worker.obligations ?? [])) {
        const isNew = actor && actor !== ownOnOrders && ![...select.options].some(({ value }) => value === actor);
        if (isNew && ORDER_KINDS.includes(kind)) select.append(h("option", { value: actor }, actor));
      }
      element.hidden = select.length === 1;
    },
  };
}

/**
 * Creates the radio buttons for an action's options.
 * @param {Verb} verb @param {ActionOptions} chosen @param {() => void} changed
 */
function optionFields(verb, chosen, changed) {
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
    return h("fieldset", {}, h("legend", {}, field.label), h("div", { class: "choices" }, options));
  });
}

/**
 * Opens the confirmation dialog for an action. It closes only if an order has succeeded for every worker.
 * @param {Verb} verb @param {Worker[]} all @param {() => PoolContext} poolContext returns the pool's current state
 * @param {HostSelection} [host] the host, if the workers were selected by their `host` label
 */
export function ask(verb, all, poolContext, host) {
  const action = ACTIONS[verb];
  /** @type {ActionOptions} */
  const chosen = { reason: "", actor: "" };
  for (const field of action.fields ?? []) chosen[field.name] = field.values[0]?.[0] ?? "";
  const holders = () =>
    all.map((worker) => `${workerState(worker)} ${worker.lease?.epoch} ${worker.handover?.deadlineMs}`).join();
  let [lastHolders, pausedUntil, sending] = [holders(), 0, false];
  /**
   * The workers to which the action applies, as the dialog last showed them. They are copies, because the originals
   * keep changing while the user reads and while requests are sent.
   */
  let seen = /** @type {Worker[]} */ ([]);
  const list = h("ul", { class: "effects" });
  const result = h("div", { class: "refusal", role: "alert" });
  const line = copyable("");
  const submitButton = h("button", { type: "submit", class: "primary" }, action.label);
  const update = () => {
    // Pause only for a single worker. In a busy pool some lease is always changing, and only the totals matter.
    if (lastHolders !== holders() && all.length === 1) pausedUntil = Date.now() + CONFIRM_DELAY_MS;
    lastHolders = holders();
    seen = recipients(verb, all, host).map((worker) => ({ ...worker }));
    owner?.update(actor.value());
    chosen.owner = owner?.value() ?? "";
    chosen.actor = chosen.owner || actor.value();

    fields.forEach((field, i) => {
      const asked = action.fields?.[i]?.asked;
      field.hidden = Boolean(asked) && !seen.some((worker) => asked?.(worker));
    });
    refill(list, describeEffects(verb, all, chosen, poolContext(), host).map((text) => h("li", {}, text)));
    line.set(commands(verb, seen, chosen, host));
    submitButton.disabled = !seen.length || sending || Date.now() < pausedUntil || Boolean(readOnlyReason());
    submitButton.title = readOnlyReason();
    submitButton.classList.toggle("harsh", Boolean(action.harsh?.(chosen) || chosen.owner));
  };
  const fields = optionFields(verb, chosen, update);
  const actor = actorField(update);
  const owner = action.isUndo ? orderOwnerField(all, update) : undefined;
  const timer = setInterval(() => {
    if (!sending) update();
  }, REFRESH_MS);

  const submit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    if (sending || submitButton.disabled) return;
    [sending, submitButton.disabled] = [true, true];
    actor.remember();
    refill(result);
    const outcomes = await sendAction(verb, seen, { ...chosen }, host);
    if (!action.isUndo && outcomes.length && outcomes.every(({ response }) => response)) {
      dialog.close();
      return announce(`${action.label}: done`);
    }

    sending = false;
    refill(result, describeOutcomes(outcomes, action.isUndo));
    result.classList.toggle("accepted", outcomes.every(({ response }) => response));
    cancel.textContent = "Close";
    cancel.focus();
  };
  const oninput = (/** @type {Event} */ event) => {
    chosen.reason = /** @type {HTMLInputElement} */ (event.target).value.trim();
    update();
  };
  const reason = h("input", { type: "text", name: "reason", maxlength: "256", autocomplete: "off", oninput });
  const named = all.length === 1 && all[0] ? shortName(all[0].name) : plural(recipients(verb, all).length, "worker");
  const cancel = h("button", { type: "button", class: "plain", onclick: () => dialog.close() }, "Cancel");
  const form = h(
    "form",
    { method: "dialog", onsubmit: submit },
    h("h2", { id: "asks" }, `${action.title ?? action.label} ${host ? formatHost(host) : named}`),
    fields,
    h("h3", {}, "What happens"),
    list,
    h("label", { class: "field" }, "Reason ", h("span", { class: "dim" }, "visible to others"), reason),
    actor.element,
    owner?.element,
    line.element,
    result,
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
 * @param {HostSelection} [host] the host, if the workers were selected by their `host` label
 */
export function actionButtons(all, poolContext, recommended, host) {
  const disabledReason = (/** @type {Verb} */ verb) =>
    readOnlyReason() || (recipients(verb, all, host).length ? "" : skipReason(verb));
  // Read the action at click time, because `refill` may have reused the button for another action.
  const onClick = (/** @type {Event} */ event) => {
    const verb = /** @type {Verb} */ (/** @type {HTMLElement} */ (event.currentTarget).dataset.verb);
    if (disabledReason(verb)) announce(disabledReason(verb));
    else ask(verb, all, poolContext, host);
  };
  /** @type {Verb[]} */
  const verbs = ["cordon", "uncordon", "drain", "maintenance", "resume", "retire"];
  if (recipients("release", all).length === all.length) verbs.push("release");
  if (recipients("confirm-stopped", all).length) verbs.push("confirm-stopped");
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
