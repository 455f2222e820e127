// Labels in the Kubernetes grammar, so that a filter here and `--selector` of a command mean the same:
// `a=b`, `a!=b`, `a in (b,c)`, `a notin (b)`, `a`, `!a`, joined by commas.

/** @typedef {Record<string, string>} Labels */

/**
 * The test that a selector is; what makes no sense fits nothing.
 * @param {string} text @returns {(labels: Labels | undefined) => boolean}
 */
export function selector(text) {
  const parts = text.split(/,(?![^(]*\))/).map((part) => part.trim()).filter(Boolean);
  const tests = parts.map(parseRequirement);
  return (labels = {}) => tests.every((matches) => matches(labels));
}

/** @param {string} part @returns {(labels: Labels) => boolean} */
function parseRequirement(part) {
  const [, key = "", setOperator, values = ""] = part.match(/^([\w./-]+)\s+(in|notin)\s*\(([^)]*)\)$/) ?? [];
  if (setOperator) {
    const all = values.split(",").map((value) => value.trim());
    // As in Kubernetes, `notin` and `!=` fit workers without the label, too.
    return (labels) => (Object.hasOwn(labels, key) && all.includes(labels[key] ?? "")) === (setOperator === "in");
  }
  const [, name = "", operator, value] = part.match(/^([\w./-]+)\s*(!=|==?)\s*(.*)$/) ?? [];
  if (operator) return (labels) => (Object.hasOwn(labels, name) && labels[name] === value) === (operator !== "!=");
  const absent = part.startsWith("!");
  const label = absent ? part.slice(1).trim() : part;
  return (labels) => Object.hasOwn(labels, label) !== absent;
}
