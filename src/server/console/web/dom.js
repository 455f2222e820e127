// Helpers that build DOM elements without markup strings, so that text from a job or host is never parsed as HTML.

const SVG = "http://www.w3.org/2000/svg";

/** @typedef {import("./types.d.ts").Child} Child */
/** @typedef {Record<string, any>} Props */

/**
 * Unicode control characters that reorder or hide the surrounding text. A job's name could use them to change the
 * meaning of a sentence.
 */
const BIDI_CONTROLS = /[\u061c\u200e\u200f\u202a-\u202e\u2066-\u206f\ufff9-\ufffb]/g;

/**
 * Applies `props` to an element and appends its children.
 * @template {Element} E
 * @param {E} element @param {Props | null} props @param {Child[]} children
 */
function populate(element, props, children) {
  for (const [key, value] of Object.entries(props ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (key.startsWith("on")) element.addEventListener(key.slice(2), value);
    else if (key === "css") {
      const { style } = /** @type {HTMLElement} */ (/** @type {unknown} */ (element));
      for (const [name, to] of Object.entries(value)) style.setProperty(name, to);
    } else if (key === "title") element.setAttribute(key, String(value).replace(BIDI_CONTROLS, "\ufffd"));
    else element.setAttribute(key, value === true ? "" : String(value));
  }
  element.append(...toNodes(children));
  return element;
}

/**
 * Flattens children into nodes and strings. Drops null, undefined, booleans and empty strings, but keeps 0.
 * @param {Child[]} children @returns {(Node | string)[]}
 */
function toNodes(children) {
  const flat = /** @type {Exclude<Child, Child[]>[]} */ (children.flat(20));
  return flat.filter((child) => child !== undefined && child !== null && typeof child !== "boolean" && child !== "")
    .map((child) => (child instanceof Node ? child : String(child).replace(BIDI_CONTROLS, "\ufffd")));
}

/**
 * Creates an HTML element. `props` contains attributes, `on…` event listeners, and style properties under `css`.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag @param {Props | null} [props] @param {Child[]} children
 */
export const h = (tag, props, ...children) =>
  // Stop browsers from translating commands.
  populate(document.createElement(tag), tag === "code" ? { translate: "no", ...props } : props ?? null, children);

/** Creates an SVG element, like `h`. @param {string} tag @param {Props | null} [props] @param {Child[]} children */
export const s = (tag, props, ...children) =>
  populate(/** @type {SVGElement} */ (document.createElementNS(SVG, tag)), props ?? null, children);

/** Announces a message to screen readers. @param {string} text */
export function announce(text) {
  const liveRegion = document.getElementById("said");
  if (liveRegion) liveRegion.textContent = text;
}

/**
 * Replaces the children of `element` by patching the existing nodes, which preserves focus, selections and clicks in
 * progress. Reused nodes keep their original listeners, so a listener must look up the current state when it runs.
 * @param {Element} element @param {Child[]} children
 */
export function refill(element, ...children) {
  const next = toNodes(children).map((child) => child instanceof Node ? child : new Text(child));
  next.forEach((node, i) => {
    const old = element.childNodes[i];
    if (old) patchNode(old, node);
    else element.append(node);
  });
  while (element.childNodes.length > next.length) element.lastChild?.remove();
}

/**
 * Updates `old` in place to match `next`, or replaces it if they are of different kinds.
 * @param {ChildNode} old @param {Node} next
 */
function patchNode(old, next) {
  if (old.isEqualNode(next)) return;
  if (old instanceof Text && next instanceof Text) {
    old.data = next.data;
    return;
  }
  if (!(old instanceof Element && next instanceof Element) || old.nodeName !== next.nodeName) {
    old.replaceWith(next);
    return;
  }
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) {
    // The content security policy forbids setting the `style` attribute directly.
    if (name === "style") /** @type {HTMLElement} */ (old).style.cssText = value;
    else if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  refill(old, ...next.childNodes);
}
