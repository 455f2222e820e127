// Elements without markup strings: nothing that a job or a host said is ever parsed as HTML.

const SVG = "http://www.w3.org/2000/svg";

/** @typedef {import("./types.d.ts").Child} Child */
/** @typedef {Record<string, any>} Props */

/** Signs that turn or hide the text around them, by which a job's name could make a sentence say something else. */
const BIDI_CONTROLS = /[\u061c\u200e\u200f\u202a-\u202e\u2066-\u206f\ufff9-\ufffb]/g;

/**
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
 * What is to be shown of these; numbers are, nothing and `false` are not.
 * @param {Child[]} children @returns {(Node | string)[]}
 */
function toNodes(children) {
  const flat = /** @type {Exclude<Child, Child[]>[]} */ (children.flat(20));
  return flat.filter((child) => child !== undefined && child !== null && typeof child !== "boolean" && child !== "")
    .map((child) => (child instanceof Node ? child : String(child).replace(BIDI_CONTROLS, "\ufffd")));
}

/**
 * An HTML element: attributes, `on…` listeners, `css` for single properties.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag @param {Props | null} [props] @param {Child[]} children
 */
export const h = (tag, props, ...children) =>
  // Browsers that translate a page must leave commands as they are.
  populate(document.createElement(tag), tag === "code" ? { translate: "no", ...props } : props ?? null, children);

/** The same for SVG. @param {string} tag @param {Props | null} [props] @param {Child[]} children */
export const s = (tag, props, ...children) =>
  populate(/** @type {SVGElement} */ (document.createElementNS(SVG, tag)), props ?? null, children);

/** Says something to screen readers. @param {string} text */
export function announce(text) {
  const liveRegion = document.getElementById("said");
  if (liveRegion) liveRegion.textContent = text;
}

/**
 * Makes `element` contain this by changing what is there, so that focus, clicks and selections under way survive. Listeners stay
 * those of the first time: they must look at the present state when they are called.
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

/** @param {ChildNode} old @param {Node} next */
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
    // The policy of the page forbids styles as text in an attribute.
    if (name === "style") /** @type {HTMLElement} */ (old).style.cssText = value;
    else if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  refill(old, ...next.childNodes);
}
