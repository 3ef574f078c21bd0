// Filters and pagers. Each keeps its value in a parameter of the URL, and a change goes back to the first page.
import { html, signal, useLayoutEffect, useRef } from "./vendor/preact.js";
import { number } from "./format.js";
import { countIn, here, route, setQuery } from "./route.js";

export const FIRST_PAGE = { page: "", selected: "", until: "" };
const TYPING_MS = 250;
const ROWS = 50;

function Chip({ name, keepsPage, option: [value, text, count] }) {
  const isCurrent = value === (route.value.query[name] ?? "");
  return html`<a href=${here({ ...(!keepsPage && FIRST_PAGE), [name]: value })} aria-current=${isCurrent}>
    ${text}${count != null && html` <span>${number(count)}</span>`}
  </a>`;
}

/** An option is [value, text, count]. */
export const Chips = ({ name, label, options, keepsPage = false }) =>
  html`<nav class="chips" aria-label=${label}>
    ${options.map((option) => html`<${Chip} key=${option[0]} ...${{ name, option, keepsPage }} />`)}
  </nav>`;

/** An option is [value, text, parameters]. A change sets the parameters of its option, and those in `also`. */
export function Select({ name, label, options, value = route.value.query[name] ?? "", also = {} }) {
  const all = options.some(([one]) => one === value) ? options : [...options, [value, value]];
  const onChange = ({ target }) =>
    setQuery({ ...FIRST_PAGE, ...also, ...all[target.selectedIndex][2], [name]: target.value });
  return html`<select aria-label=${label} value=${value} onChange=${onChange}>
    ${all.map(([one, text = one]) => html`<option value=${one}>${text}</option>`)}
  </select>`;
}

const fields = new Set();
const navigations = signal(0); // Back and links; typing changes the URL without one
addEventListener("hashchange", () => navigations.value++);

/**
 * Apply what has been typed, so that the URL has exactly the filter that the fields show. Call this before an action
 * reads the filter. Return false, and point at the field, if some text cannot be applied.
 */
export const settleFields = () => [...fields].every((field) => field.input.reportValidity() && field.apply());

/** The field shows the value in the URL, except during the typing delay, or together with the note "Not applied". */
export function Field({ name, label, value = route.value.query[name] ?? "", also = {}, ...attributes }) {
  const field = useRef({ input: null, timer: 0, applied: "", apply: null }).current;
  const stopTimer = () => (field.timer = void clearTimeout(field.timer));
  const show = (text) => {
    stopTimer();
    field.input.value = field.applied = `${text}`;
  };
  field.apply = () => {
    if (!field.input?.validity.valid) return false;
    if (field.timer) setQuery({ ...FIRST_PAGE, ...also, [name]: (field.applied = field.input.value.trim()) });
    stopTimer();
    return true;
  };
  useLayoutEffect(() => show(value), [navigations.value]);
  // what the user has just typed stays, because it may end in the space before the next word
  useLayoutEffect(() => void (`${value}` !== field.applied && show(value)), [value]);
  useLayoutEffect(() => {
    fields.add(field);
    return () => {
      fields.delete(field);
      stopTimer();
    };
  }, []);
  const onInput = () => {
    stopTimer();
    field.timer = setTimeout(() => field.apply(), TYPING_MS);
  };
  const onBlur = () => fields.has(field) && field.apply() && show(field.applied);
  const hasRule = Boolean(attributes.pattern || attributes.type);
  const hint = attributes.title && `. ${attributes.title}`;
  const note = html`<span class="unapplied error small">Not applied${hint}</span>`;
  return html`<input ref=${(input) => void (field.input = input)} type="search" aria-label=${label}
      placeholder=${label}
      onInput=${onInput} onBlur=${onBlur} ...${attributes} />
    ${hasRule && note}`;
}

/** A switch that is on by default. */
export function Toggle({ name, label }) {
  const onChange = (event) => setQuery({ [name]: event.target.checked ? "" : "off" });
  return html`<label class="toggle">
    <input type="checkbox" checked=${!route.value.query[name]} onChange=${onChange} />${label}
  </label>`;
}

const NextPage = ({ page, text }) =>
  html`<a class="button" href=${here({ page, selected: "" })} onClick=${() => scrollTo(0, 0)}>${text}</a>`;

export const Pager = ({ next, nextText = "Next", children }) =>
  html`<div class="pager">
    <span>${children}</span>
    ${route.value.query.page && html`<a class="button" href=${here(FIRST_PAGE)}>First page</a>`}
    ${next && html`<${NextPage} page=${next} text=${nextText} />`}
  </div>`;

/** Show one page of a list that the browser has in full. */
export function paged(rows, show) {
  const start = ROWS * countIn(route.value.query.page, Math.ceil(rows.length / ROWS) - 1);
  const stop = Math.min(rows.length, start + ROWS);
  const pager = html`<${Pager} next=${stop < rows.length && stop / ROWS}>
    ${number(start + 1)} to ${number(stop)} of ${number(rows.length)}
  <//>`;
  return [show(rows.slice(start, stop)), rows.length > ROWS && pager];
}

/**
 * Whether a function does the housekeeping of tiflow or Celery, such as the check of a deploy or the sweep of an
 * outbox. The name may begin with an app or a module.
 */
export const isHousekeeping = (name) =>
  /^tiflow\.|(^|\/)(tiflow_(celery_|outbox_|report_crash$)|celery\.)/.test(name);

/** The link that shows or hides the rows of housekeeping. `rows` names the hidden rows, such as "3 jobs". */
export function Housekeeping({ rows }) {
  const isShown = Boolean(route.value.query.housekeeping);
  return html`<p>
    <a href=${here({ housekeeping: isShown ? "" : "show" })}>${isShown ? "Hide" : "Show"} ${rows} of tiflow's own</a>
  </p>`;
}

/** A row is [name, value]. Those without a value are left out. */
export const Facts = ({ rows }) =>
  html`<dl class="facts">
    ${rows.map(([name, value]) => (value || value === 0) && html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}
  </dl>`;

/** For the heading of a column that explains itself. */
export const unseen = (text) => html`<span class="unseen">${text}</span>`;
