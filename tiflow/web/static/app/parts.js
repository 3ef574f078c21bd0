// What the pages of an app and of a function have in common.
import { html } from "../vendor/preact.js";
import { duration, number } from "../format.js";
import { href } from "../route.js";

/** The numbers also change while nothing happens, because their window moves on. */
export const LIVE = { everyMs: 3000 };

/** A slow function must not look idle, so small rates keep two digits. */
export const rate = (perS) => (perS > 0 && perS < 1 ? `${Number(perS.toPrecision(2))}` : number(perS));

/** Format a duration of `stats`, which is null if the leader does not know the calls. */
export function measured(stats, key) {
  if (!stats) return "unknown";
  return stats[key] === null ? "–" : duration(stats[key]);
}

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
