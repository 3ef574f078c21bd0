// Shows the output of programs: with the 16 colors and the bold type of terminals, and without other control codes.
import { html, useMemo } from "./vendor/preact.js";

const OTHER_CODES = /\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)|\x1b\[[0-?]*[ -/]*[@-ln-~]|\x1b\(B|[\x00-\x08\x0b\x0c\x0e-\x1a]/g;
const MARKS_MAX = 200; // in one block: more would freeze the page
const STYLES_MAX = 800;
const STYLE = /\x1b\[([\d;:]*)m/;

/** A progress bar overwrites its line, so only the last version is kept. */
const overwritten = (line) => line.split("\r").findLast(Boolean) ?? "";

/** With `wanted`, only the lines that contain it. */
export function linesOf(text, wanted = "") {
  const lines = text.replace(OTHER_CODES, "").replace(/\n$/, "").split("\n").map(overwritten);
  return wanted ? lines.filter((line) => line.replace(new RegExp(STYLE, "g"), "").toLowerCase().includes(wanted.toLowerCase())) : lines;
}

function styled(text, wanted) {
  const found = wanted && new RegExp(`(${wanted.replace(/[^\w\s]/g, "\\$&")})`, "i");
  let [color, isBold] = [0, false];
  const parts = text.split(STYLE);
  if (parts.length > 2 * STYLES_MAX) return parts.filter((_, at) => at % 2 === 0).join("");
  const hasMarks = found && text.split(found).length <= 2 * MARKS_MAX;
  return parts.map((part, at) => {
    if (at % 2 === 0) {
      const marked = hasMarks ? part.split(found).map((piece, index) => (index % 2 ? html`<mark>${piece}</mark>` : piece)) : part;
      return part && (color || isBold) ? html`<span class="color-${color} ${isBold ? "bold" : ""}">${marked}</span>` : marked;
    }
    for (const code of part.replace(/\b[34]8;(5;\d+|2;\d+;\d+;\d+)/g, "39").split(";").map(Number)) {
      if (code === 0 || code === 39) color = 0;
      if (code === 0 || code === 1 || code === 22) isBold = code === 1;
      if (code % 60 >= 30 && code % 60 <= 37) color = code % 10;
    }
  });
}

export const Output = ({ text, stream = "", wanted = "" }) =>
  useMemo(() => {
    const lines = linesOf(text, wanted);
    return lines.length > 0 && html`<pre class=${stream}>${styled(`${lines.join("\n")}\n`, wanted)}</pre>`;
  }, [text, stream, wanted]);

/** Stays at the end of its content until the user scrolls. */
export const Terminal = ({ wraps = true, children, ...attributes }) =>
  html`<div class="card terminal ${wraps ? "" : "unwrapped"}" tabindex="0" role="region" aria-label="Output" ...${attributes}><div>${children}</div></div>`;
