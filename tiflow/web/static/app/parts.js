// What the pages of an app and of a function have in common.
import { html } from "../vendor/preact.js";
import { Chips } from "../controls.js";
import { capital, duration } from "../format.js";
import { href } from "../route.js";
import { Name, Section, Table, Time } from "../ui.js";

/** The numbers also change while nothing happens, because their window moves on. */
export const LIVE = { everyMs: 3000 };

export const measured = (stats, key) => (stats[key] === null ? "–" : duration(stats[key]));

const SPANS = ["hour", "day", "week", "month"].map((span, at) => [at ? span : "", capital(span)]);
export const Spans = () => html`<${Chips} name="last" label="Time" options=${SPANS} keepsPage />`;

/** How the median running time has changed since the start of the span. */
export function change({ trend }) {
  if (!trend) return "–";
  const { before_ms, after_ms, slower_since_ms } = trend;
  const percent = Math.round((100 * (after_ms - before_ms)) / (before_ms || 1));
  return html`<span class=${slower_since_ms ? "error" : "muted"} title=${medians(trend)}>
    ${percent > 0 && "+"}${percent} %
  </span>`;
}

const medians = ({ before_ms, after_ms }) => `${duration(before_ms)} → ${duration(after_ms)}`;

/** The functions that have become noticeably slower, worst first. Each function needs the field `app`. */
export function Slowdowns({ functions, last = "hour", title = `Slower in the last ${last}` }) {
  const factor = ({ trend }) => trend.after_ms / (trend.before_ms || 1);
  const rows = functions.filter((one) => one.trend?.slower_since_ms).sort((a, b) => factor(b) - factor(a));
  const key = ({ app, name }) => `${app}/${name}`;
  // another span may not show the slowdown
  const link = (page, name, { last }, version) => href(page, name, { version, last: last === "hour" ? "" : last });
  const deploys = ({ app, trend }) =>
    trend.versions.map(
      (id, at) => html`${at > 0 && " or "}<a href=${link("apps", app, trend, id)}><code>${id}</code></a>`,
    );
  const columns = [
    ["Function", "wrap", (one) => html`<${Name} href=${link("functions", key(one), one.trend)} text=${key(one)} />`],
    ["Run, median", "w5 number wide", (one) => medians(one.trend)],
    ["Change", "w2 number", change],
    ["Since", "w2 number muted wide", (one) => html`<${Time} ms=${one.trend.slower_since_ms} />`],
    ["With deploy", "wrap", (one) => (one.trend.versions.length ? deploys(one) : "None at that time")],
  ];
  if (!rows.length) return null;
  return html`<${Section} title=${title}>
    <${Table} label="Slower functions" columns=${columns} rows=${rows} id=${key} />
  <//>`;
}

/** Whether tiflow has defined the function, for its own use or to run a task of another framework. */
export const isGenerated = ({ target }) => target.startsWith("tiflow.");

export const functionsOf = ({ name, functions }) => functions.map((one) => ({ ...one, app: name }));

export function stateOf({ paused, running }) {
  if (!paused) return "active";
  return running ? "pausing" : "paused";
}

export const scheduleName = (app, name) => `${app}.${name}`;

/** Links to the schedule and the limits of a function. */
export function Rules({ app, of: { name, cron, limits } }) {
  const schedule = html`<a class="tag" href=${href("schedules", scheduleName(app, name))}>Schedule ${cron}</a>`;
  const limit = (one) => html`<a class="tag" href=${href("limits", "", { q: one })}>Limit ${one}</a>`;
  return html`${cron && schedule}${limits.map(limit)}`;
}
