// The names that the panels of plug-ins may import. docs/reference/job-types.md describes them.
import { html, useRef } from "./vendor/preact.js";
import { duration } from "./format.js";
import { Stat } from "./ui.js";

export { html, useRef, useState } from "./vendor/preact.js";
export { get, pathOf, send, useData } from "./api.js";
export { Action, confirm } from "./confirm.js";
export { absolute, capital, duration, number, percent, plural } from "./format.js";
export { amountOf, listOf, objectOf, statusOf, textOf, textsOf } from "./job/status.js";
export { Meter, Note, Section, Stat, State, Table, Time } from "./ui.js";

const HISTORY_MS = 300000;
const GAP_MS = 10000; // without a value for this long, as in a hidden tab, the line is interrupted

/** A figure with a graph of the values that this page has seen. `sample` changes with each new value. */
export function Trend({ label, value, sample, format, least }) {
  const history = useRef({ sample: null, points: [] }).current;
  const nowMs = performance.now();
  if (history.sample !== sample && value !== null) {
    history.points = [...history.points.filter(([atMs]) => nowMs - atMs < HISTORY_MS), [nowMs, value]];
  }
  history.sample = sample;
  const { points } = history;
  const peak = Math.max(0, ...points.map(([, one]) => one));
  const spanMs = Math.max(HISTORY_MS / 10, nowMs - (points[0]?.[0] ?? nowMs));
  const step = ([atMs, one], at) => {
    const place = `${100 - (100 * (nowMs - atMs)) / spanMs} ${100 - (100 * one) / Math.max(least, peak)}`;
    return at && atMs - points[at - 1][0] < GAP_MS ? `L${place}` : `M${place}h0`;
  };
  return html`<${Stat} label=${label} value=${format(value)}>
    <svg class="trend" viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true">
      <path d=${points.map(step).join("")} />
    </svg>
    <p class="spread">
      <span>${duration(spanMs, true)} ago</span><span>${points.length > 0 && `peak ${format(peak)}`}</span>
    </p>
  <//>`;
}
