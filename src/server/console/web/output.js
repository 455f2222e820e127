// Renders a job's terminal output. Colors and bold text are kept, a carriage return restarts its line, and other
// control sequences are dropped.
import { h } from "./dom.js";

/** The number of characters to keep from the end of a command's output. */
export const MAX_OUTPUT_CHARS = 1 << 20;
/** An unterminated line is rendered again whenever output arrives. Beyond this length, it is treated as complete. */
const MAX_LINE_CHARS = 1 << 16;
/**
 * Matches a terminal escape sequence or a single control character. For a sequence that begins with `ESC [`, it
 * captures the parameters and the final letter.
 */
const CONTROL =
  // deno-lint-ignore no-control-regex
  /\x1b\[([0-?]*)[ -/]*([@-~])|\x1b[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)?|\x1b[ -/]*[0-~]?|[^\P{Cc}\t\n]/gu;

/** @typedef {{colour: number | null, bold: boolean}} TextStyle */

/**
 * Returns the style after the SGR sequence `ESC [ numbers m`. Colors beyond the first 16 become the default color.
 * @param {TextStyle} style @param {string} numbers
 */
function applySgr({ colour, bold }, numbers) {
  const rest = numbers.split(";").map((number) => Number(number));
  for (let n = rest.shift(); n !== undefined; n = rest.shift()) {
    if (n === 0 || n === 22) bold = false;
    if (n === 0 || n === 39) colour = null;
    else if (n === 1) bold = true;
    else if ((n >= 30 && n <= 37) || (n >= 90 && n <= 97)) colour = n % 10;
    else if (n === 38 || n === 48) {
      const [kind, index = 0] = rest.splice(0, rest[0] === 5 ? 2 : 4);
      if (n === 38) colour = kind === 5 && index < 16 ? index % 8 : null;
    }
  }
  return { colour, bold };
}

/**
 * Renders lines of output. Returns the element and the style that is in effect at their end.
 * @param {string} text @param {TextStyle} style @returns {[HTMLElement, TextStyle]}
 */
function renderLines(text, style) {
  const element = h("span");
  const last = (/** @type {string} */ line) => line.split("\r").findLast(Boolean) ?? "";
  const lines = text.includes("\r") ? text.split("\n").map(last).join("\n") : text;
  let [at, part] = [0, ""];
  const flush = () => {
    const classes = [style.colour === null ? "" : `ink${style.colour}`, style.bold ? "strong" : ""].join(" ").trim();
    if (part) element.append(h("span", { class: classes || null }, part));
    part = "";
  };
  for (const { 0: all, 1: numbers = "", 2: letter, index } of lines.matchAll(CONTROL)) {
    part += lines.slice(at, index);
    at = index + all.length;
    if (letter !== "m") continue;
    flush();
    style = applySgr(style, numbers);
  }
  part += lines.slice(at);
  flush();
  return [element, style];
}

/** Creates the view of one command's output. It follows new output while it is scrolled to the bottom. */
export function output() {
  const [complete, partial] = [h("span"), h("span")];
  const element = h(
    "pre",
    { class: "output", tabindex: "0", role: "region", "aria-label": "Output" },
    complete,
    partial,
  );
  const stream = () => ({
    decoder: new TextDecoder(),
    rest: "",
    style: /** @type {TextStyle} */ ({ colour: null, bold: false }),
  });
  const streams = { stdout: stream(), stderr: stream() };
  /** The number of characters in each child of `complete`. @type {number[]} */
  const sizes = [];
  /** Complete lines that were added since the last `draw`. */
  let [pending, pendingSize] = [h("span"), 0];
  /** The stream whose very long line has been added without its end, if any. */
  let unfinished = "";
  return {
    element,
    /** Adds a piece of output, which `draw` then shows. @param {"stdout" | "stderr"} name @param {Uint8Array} bytes */
    add(name, bytes) {
      const own = streams[name];
      const text = own.rest + own.decoder.decode(bytes, { stream: true });
      const end = text.lastIndexOf("\n") + 1;
      const cut = text.length - end > MAX_LINE_CHARS ? text.length : end;
      own.rest = text.slice(cut);
      if (cut) {
        const [lines, style] = renderLines(text.slice(0, cut), own.style);
        own.style = style;
        // The other stream's lines must not continue that line.
        if (unfinished && unfinished !== name) pending.append("\n");
        unfinished = text[cut - 1] === "\n" ? "" : name;
        pending.append(lines);
        pendingSize += cut;
      }
    },
    /** Shows the added pieces. It is separate from `add`, because a layout for each of thousands of pieces is slow. */
    draw() {
      const atEnd = element.scrollHeight - element.scrollTop - element.clientHeight < 40;
      if (pendingSize) {
        complete.append(pending);
        sizes.push(pendingSize);
        [pending, pendingSize] = [h("span"), 0];
      }
      for (
        let all = sizes.reduce((sum, size) => sum + size, 0);
        all - (sizes[0] ?? 0) > MAX_OUTPUT_CHARS;
        all -= sizes.shift() ?? 0
      ) {
        complete.firstChild?.remove();
      }
      partial.replaceChildren(...Object.values(streams).map(({ rest, style }) => renderLines(rest, style)[0]));
      if (atEnd) element.scrollTop = element.scrollHeight;
    },
  };
}
