// Label selectors in Kubernetes syntax, so that a filter means the same as the `--selector` flag. A selector is a
// comma-separated list of `a=b`, `a!=b`, `a in (b,c)`, `a notin (b)`, `a` and `!a`.

/** @typedef {Record<string, string>} Labels */

/**
 * Parses a selector into a predicate on labels. A term that cannot be parsed is treated as a label key, and so matches
 * nothing unless it is negated.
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
    // As in Kubernetes, `notin` and `!=` also match workers that do not have the label.
    return (labels) => (Object.hasOwn(labels, key) && all.includes(labels[key] ?? "")) === (setOperator === "in");
  }
  const [, name = "", operator, value] = part.match(/^([\w./-]+)\s*(!=|==?)\s*(.*)$/) ?? [];
  if (operator) return (labels) => (Object.hasOwn(labels, name) && labels[name] === value) === (operator !== "!=");
  const absent = part.startsWith("!");
  const label = absent ? part.slice(1).trim() : part;
  return (labels) => Object.hasOwn(labels, label) !== absent;
}
