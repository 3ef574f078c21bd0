// The dialogs of the keys / and ?.
import { html, useEffect, useState } from "./vendor/preact.js";
import { get } from "./api.js";
import { Modal } from "./confirm.js";
import { Facts } from "./controls.js";
import { capital } from "./format.js";
import { href, taskHref, withQuery } from "./route.js";
import { State, dialog } from "./ui.js";

const TYPING_MS = 120;

function go({ kind, name }) {
  const [job, index] = name.split("/");
  const special = {
    task: taskHref(job, index),
    schedule: href("schedules", name),
    more: href("jobs", "", { q: name }),
  };
  location.hash = special[kind] ?? href(`${kind}s`, name);
  dialog.value = null;
}

const find = (text) => get(withQuery("search", { q: text })).catch(({ message }) => ({ error: message }));

const Hit = ({ id, hit, isSelected }) =>
  html`<li id=${id} role="option" aria-selected=${isSelected} onClick=${() => go(hit)}>
    <span class="muted">${capital(hit.kind)}</span>
    <span class="found">
      <b>${hit.state ? hit.name : `Search older jobs for “${hit.name}”`}</b>
      ${hit.call && html`<code class="muted">${hit.call}</code>`}
    </span>
    ${hit.state && html`<${State} of=${hit.state} />`}
  </li>`;

export function Search() {
  const [text, setText] = useState("");
  const [{ hits = [], of = "", error = "" }, setAnswer] = useState({});
  const [at, setAt] = useState(0);
  const [isEntered, setEntered] = useState(false);
  useEffect(() => {
    let isCurrent = true;
    const timer = setTimeout(async () => {
      const answer = text ? await find(text) : {};
      if (!isCurrent) return;
      setAnswer({ ...answer, of: text });
      setAt(0);
    }, TYPING_MS);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [text]);
  const rows = of ? [...hits, { kind: "more", name: of }] : [];
  useEffect(() => {
    if (isEntered && of === text && rows[at]) go(rows[at]); // Enter may come before the answer
    document.getElementById(`hit-${at}`)?.scrollIntoView({ block: "nearest" });
  });
  const onKeyDown = (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step && rows.length) {
      event.preventDefault();
      setAt((at + step + rows.length) % rows.length);
    }
    setEntered(event.key === "Enter");
  };
  return html`<${Modal} label="Search" class="search">
    <input role="combobox" aria-label="Search" aria-controls="hits"
      aria-expanded=${rows.length > 0} aria-activedescendant=${rows.length ? `hit-${at}` : null}
      maxlength="300" placeholder="Job, executor, schedule, or JOB/INDEX"
      onInput=${(event) => setText(event.target.value.trim())} onKeyDown=${onKeyDown} />
    ${error && html`<p class="error padded" role="alert">${capital(error)}</p>`}
    <ul id="hits" role="listbox" aria-label="Results" hidden=${!rows.length}>
      ${rows.map((hit, index) => html`<${Hit} id="hit-${index}" hit=${hit} isSelected=${index === at} />`)}
    </ul>
  <//>`;
}

const KEYS = {
  Search: "/",
  "Go to a page": "1 2 3 4 5 6 7 8",
  "Next and previous row": "j k",
  "Open the row": "Enter",
  "Select a job": "x",
  "Close, go back to the list, or clear filters": "Esc",
  "Move and zoom in a grid or timeline": "← → + -",
};

const keyCaps = (keys) => keys.split(" ").map((key) => html` <kbd>${key}</kbd>`);

export const Keys = () =>
  html`<${Modal} label="Keyboard shortcuts">
    <form>
      <h2>Keyboard shortcuts</h2>
      <${Facts} rows=${Object.entries(KEYS).map(([text, keys]) => [text, keyCaps(keys)])} />
      <div class="actions">
        <button type="button" class="button" onClick=${() => (dialog.value = null)}>Close</button>
      </div>
    </form>
  <//>`;
