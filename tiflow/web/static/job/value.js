// The whole input or result of a step. Its preview stands in until the value has arrived, or if it cannot be read.
import { html, useMemo, useState } from "../vendor/preact.js";
import { pathOf, useData } from "../api.js";
import { printable } from "../browser.js";
import { bytes, capital } from "../format.js";
import { withQuery } from "../route.js";
import { Copy, Icon, Note } from "../ui.js";
import { EXPANDED_ROWS, Tree, hasLevels, labelOf, opened, parseExactly } from "./tree.js";

const KINDS = { arguments: ["call", "job", "start"], result: ["call", "job", "signal", "end"] };
const FLAT_CHARS_MAX = 60;

/** Whether a preview leaves something out, or is easier to read as a tree. Otherwise no executor needs to work. */
const needsTree = (preview) =>
  /…|<(?!step \d)/.test(preview) || (preview.length > FLAT_CHARS_MAX && /[[({]/.test(preview));

function download(text, name) {
  const href = URL.createObjectURL(new Blob([text], { type: "application/json" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  URL.revokeObjectURL(href);
}

function Whole({ part, title, file, answer: { value, unchecked } }) {
  const [pages, setPages] = useState(() => opened(value));
  const [isExpanded, setExpanded] = useState(false);
  const text = useMemo(() => printable(JSON.stringify(value, null, 2)), [value]);
  const size = useMemo(() => new Blob([text]).size, [text]);
  const name = `the ${title.toLowerCase()}`;
  const expand = () => {
    setPages(opened(value, isExpanded ? 0 : EXPANDED_ROWS));
    setExpanded(!isExpanded);
  };
  const warning =
    unchecked.length > 0 &&
    `This input comes from a replay. An unchecked argument may differ from what was sent: ${unchecked.join(", ")}.`;
  return html`<div class="part whole">
    <div class="head">
      <h2>${title}</h2>
      ${part === "result" && html`<code>${labelOf(value)}</code>`}<span class="muted size">${bytes(size)}</span>
      ${
        hasLevels(value) &&
        html`<button type="button" class="fold" onClick=${expand}>${isExpanded ? "Collapse" : "Expand"}</button>`
      }
      <${Copy} text=${typeof value === "string" ? printable(value) : text} name=${name} />
      <button type="button" class="copy" aria-label="Download ${name}" onClick=${() => download(text, file)}>
        <${Icon} name="download" />
      </button>
    </div>
    <${Tree} value=${value} label=${title} pages=${pages} setPages=${setPages} />
    <${Note}>${printable(warning || "")}<//>
  </div>`;
}

/** `part` is "arguments" or "result". */
export function Value({ job, step, part, preview }) {
  const title = part === "result" ? "Result" : "Input";
  const isRecorded = step.task !== 0 || Boolean(step.ended_at_ms);
  const isWanted = KINDS[part].includes(step.kind) && isRecorded && needsTree(step[part]);
  const path = withQuery(pathOf("jobs", job.id, `steps/${step.number}/${part}`), { wait: "2s" });
  const options = {
    read: async (response) => parseExactly(await response.text()),
    isComplete: (answer) => answer.ready,
  };
  const { data, error } = useData(isWanted && path, options);
  const file = `${job.id}-step-${step.number}-${part}.json`;
  if (data?.ready) return html`<${Whole} part=${part} title=${title} answer=${data} file=${file} />`;
  const waiting = `Loading the whole value${data ? `: ${printable(data.waiting)}` : ""}…`;
  const status = error ? `${capital(error.message)}.` : waiting;
  return html`<div class=${isWanted ? "part whole" : "part"}>
    <div class="head"><h2>${title}</h2><${Copy} text=${step[part]} name="the ${title.toLowerCase()}" /></div>
    <pre tabindex="0">${preview}</pre>
    ${isWanted && html`<p class="muted" aria-busy=${!error || null}>${status}</p>`}
  </div>`;
}
