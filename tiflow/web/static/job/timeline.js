// The attempts of a job over time: a row for each executor. Times in the URL are ms after the submission.
import { html, useMemo, useState } from "../vendor/preact.js";
import { pathOf, useData } from "../api.js";
import { paged } from "../controls.js";
import { absolute, capital, duration, now, plural, timeOfDay } from "../format.js";
import { countIn, href, taskHref, withQuery } from "../route.js";
import { Bar, Empty, Name, Note, Section, State, Table, loaded, shortReason, toneOf } from "../ui.js";
import { Zoom, roundStep, showRange, useCanvas, useDrawing } from "./canvas.js";
import { executorLink } from "./tasks.js";

const NAME_CHARS = 16;
const TOP = 24; // pixels for the axis
const HEIGHT = 360;
const LANES_MAX = 16;
const DRAG_MIN = 4;
const COLORS = { ok: "ok-soft", run: "run", bad: "bad", off: "off-soft" };

const lengthOf = (job) => Math.max(1, (job.ended_at_ms ?? now.value) - job.submitted_at_ms);
const nameOf = (bar) => (bar.group && bar.tasks === 1 ? `${bar.group}/${bar.index}` : plural(bar.tasks, "task"));
const logOf = (job, bar) => taskHref(job.id, bar.group, bar.index, bar.attempt);

/** Read the attempts, and give them `start` and `stop`, in ms after the submission. */
function useBars(job, query) {
  const answer = useData(withQuery(pathOf("jobs", job.id, "timeline"), query), { topics: [`job:${job.id}`], pauseMs: 5000, keeps: true });
  const length = lengthOf(job);
  const bars = useMemo(() => {
    const after = (ms) => (ms ? Math.max(0, Math.min(length, ms - job.submitted_at_ms)) : length);
    const begun = (answer.data?.bars ?? []).filter((bar) => bar.outcome !== "placed");
    return begun
      .map((bar) => ({ ...bar, start: after(bar.started_at_ms ?? bar.ended_at_ms ?? bar.placed_at_ms), stop: after(bar.ended_at_ms) }))
      .sort((a, b) => a.start - b.start);
  }, [answer.data, length]);
  return { answer, bars, length };
}

function Missing({ missing, omitted }) {
  const reasons = Object.values(missing);
  const text = [...reasons.slice(0, 3), reasons.length > 3 && `${reasons.length - 3} more executors are missing`, omitted && `${plural(omitted, "bar")} did not fit`];
  return html`<${Note}>${text.some(Boolean) && `This is incomplete: ${text.filter(Boolean).join("; ")}.`}<//>`;
}

/** Return the time during which at least one of the bars ran. They are sorted by start. */
function covered(bars) {
  let [total, until] = [0, 0];
  for (const { start, stop } of bars) [total, until] = [total + Math.max(0, stop - Math.max(start, until)), Math.max(until, stop)];
  return total;
}

export function TimeSpent({ job }) {
  const { answer, bars, length } = useBars(job, { limit: 2000 });
  const [busy, useful] = [covered(bars), covered(bars.filter((bar) => toneOf(bar.outcome) !== "bad"))];
  const queued = Math.max(0, Math.min(length - busy, job.started_at_ms - job.submitted_at_ms));
  const parts = { warn: queued, run: useful, bad: busy - useful, wait: length - busy - queued };
  const texts = { warn: "before the first placement", run: "running", bad: "only failed attempts", wait: "starting, or between attempts" };
  const isExact = bars.every((bar) => bar.group);
  const slowest = isExact && bars.filter((bar) => bar.tasks === 1).sort((a, b) => b.stop - b.start - (a.stop - a.start))[0];
  return loaded(answer, (data) => html`<div class="card figure">
      <${Bar} parts=${parts} total=${length} />
      <div class="legend">
        ${Object.entries(parts).map(([tone, ms]) => ms > 0 && html`<span><i class=${tone} />${duration(ms)} ${texts[tone]}</span>`)}
        <p>${slowest
          ? html`Slowest: <a href=${logOf(job, slowest)}>${nameOf(slowest)}</a>, ${duration(slowest.stop - slowest.start)} on ${slowest.executor}`
          : html`<a href=${href("jobs", job.id, { tab: "timeline" })}>Timeline</a>`}</p>
      </div>
    </div>
    <${Missing} ...${data} />`);
}

/** Give each executor a row, and attempts that overlap their own lanes in it. */
function layOut(bars) {
  const byName = [...Map.groupBy(bars, (bar) => bar.executor)].sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }));
  const rowHeight = Math.min(64, Math.max(byName.length > 100 ? 2 : 16, Math.floor(HEIGHT / byName.length)));
  const boxes = byName.flatMap(([, own], row) => {
    const ends = [];
    const lanes = own.map((bar, at) => {
      const free = ends.findIndex((end) => end <= bar.start);
      const lane = free >= 0 ? free : ends.length < LANES_MAX ? ends.length : at % LANES_MAX;
      ends[lane] = bar.stop;
      return lane;
    });
    const height = Math.min(20, (0.8 * rowHeight) / ends.length);
    return own.map((bar, at) => ({ bar, height, y: TOP + (row + 0.5) * rowHeight + (lanes[at] - ends.length / 2) * height }));
  });
  boxes.sort((a, b) => +(toneOf(a.bar.outcome) === "bad") - +(toneOf(b.bar.outcome) === "bad")); // failures on top
  return { names: byName.map(([name]) => name), rowHeight, boxes };
}

function Chart({ job, bars, length, from, to }) {
  const [canvas, width] = useCanvas();
  const [{ pointed, drag }, setPointer] = useState({});
  const { names, rowHeight, boxes } = useMemo(() => layOut(bars), [bars]);
  const height = TOP + Math.max(1, names.length) * rowHeight;
  const left = 16 + 7 * Math.min(NAME_CHARS, Math.max(0, ...names.map((name) => name.length)));
  const scale = (width - left - 2) / (to - from);
  const xOf = (ms) => left + Math.max(0, ms - from) * scale;

  useDrawing(canvas, width, height, [boxes, from, to, drag], (context, colorOf) => {
    const fill = (color, ...box) => ((context.fillStyle = colorOf(color)), context.fillRect(...box));
    const write = (text, x, y) => ((context.fillStyle = colorOf("muted")), context.fillText(text, x, y));
    const unit = [86400000, 3600000, 60000].find((one) => 90 / scale > one / 3) ?? 1;
    for (let step = unit * roundStep(90 / scale / unit), ms = 0; xOf(from + ms) < width - 48; ms += step) {
      fill("line", Math.round(xOf(from + ms)), 0, 1, height);
      write(ms ? `+${duration(ms)}` : "0", xOf(from + ms) + 6, 8);
    }
    for (const [row, name] of rowHeight > 2 ? names.entries() : []) {
      fill("line", 0, TOP + row * rowHeight, width, 1);
      write(name.length > NAME_CHARS ? `…${name.slice(1 - NAME_CHARS)}` : name, 0, TOP + (row + 0.5) * rowHeight);
    }
    for (const { bar, y, height } of boxes.filter(({ bar }) => bar.stop >= from)) {
      const [x, size] = [xOf(bar.start), Math.max(2, xOf(bar.stop) - xOf(bar.start) - 1)];
      fill(COLORS[toneOf(bar.outcome)] ?? "off-soft", x, y, size, Math.max(1, height - 1));
      context.fillStyle = colorOf("surface");
      if (size > 12 && height > 10 && bar.outcome !== "succeeded") context.fillText(capital(bar.outcome)[0], x + 3, y + height / 2);
    }
    context.globalAlpha = 0.2;
    if (drag) fill("run", drag[0], 0, drag[1] - drag[0], height);
  });

  const zoom = (factor, shift = 0) => {
    const size = Math.max(10, (to - from) * factor);
    showRange((from + to - size) / 2 + shift * size, size, length);
  };
  const barAt = ({ offsetX: x, offsetY: y }) => boxes.findLast((box) => y >= box.y && y < box.y + Math.max(1, box.height) && x >= xOf(box.bar.start) - 1 && x <= xOf(box.bar.stop) + 2)?.bar;
  const onPointerUp = (event) => {
    const size = drag ? Math.abs(event.offsetX - drag[0]) : 0;
    if (size > DRAG_MIN) showRange(from + (Math.min(event.offsetX, drag[0]) - left) / scale, Math.max(10, size / scale), length);
    else if (drag && barAt(event)?.group) location.hash = logOf(job, barAt(event));
    setPointer({});
  };
  const onKeyDown = (event) => {
    const move = { "+": [1 / 4], "=": [1 / 4], "-": [4], ArrowLeft: [1, -0.5], ArrowRight: [1, 0.5] }[event.key];
    if (move && !(event.ctrlKey || event.metaKey || event.altKey)) (event.preventDefault(), zoom(move[0], move[1]));
  };
  return html`<div class="card figure">
    <canvas ref=${canvas} tabindex="0" role="application" aria-label="Timeline. Plus and minus zoom, and arrow keys move." onKeyDown=${onKeyDown}
      onPointerDown=${({ button, offsetX, target, pointerId }) => button || (target.setPointerCapture(pointerId), setPointer({ drag: [offsetX, offsetX] }))}
      onPointerMove=${(event) => setPointer({ pointed: barAt(event), drag: drag && [drag[0], event.offsetX] })}
      onPointerUp=${onPointerUp} onPointerLeave=${() => setPointer({})} />
    <div class="legend">
      ${[...new Set(bars.map((bar) => bar.outcome))].sort().map((outcome) => html`<${State} of=${outcome} />`)}
      <output>${pointed
        ? `${nameOf(pointed)} ${pointed.outcome} on ${pointed.executor}, ${duration(pointed.stop - pointed.start)}`
        : `${duration(to - from)} from ${timeOfDay(job.submitted_at_ms + from)}; drag to zoom`}</output>
      <${Zoom} zoom=${zoom} />
    </div>
  </div>`;
}

export function Timeline({ job, query }) {
  const from = countIn(query.from, lengthOf(job) - 1);
  const to = Math.max(from + 1, countIn(query.to, lengthOf(job)) || lengthOf(job));
  const { answer, bars, length } = useBars(job, query.to ? { from_ms: job.submitted_at_ms + from, to_ms: job.submitted_at_ms + to } : {});
  const columns = [
    ["Task", "", (bar) => (bar.group ? html`<${Name} href=${logOf(job, bar)} text=${nameOf(bar)} />` : nameOf(bar))],
    ["Outcome", "w3", (bar) => html`<${State} of=${bar.outcome} />`],
    ["Executor", "wide", (bar) => executorLink(bar.executor)],
    ["Attempt", "w2 number wide", (bar) => bar.attempt || "–"],
    ["Started", "w6 number muted wide", (bar) => absolute(job.submitted_at_ms + bar.start)],
    ["Took", "w3 number", (bar) => duration(bar.started_at_ms && bar.stop - bar.start)],
  ];
  if (!job.started_at_ms) return html`<${Empty} title="No task has started">${capital(shortReason(job.waiting?.[0]))}<//>`;
  return loaded(answer, (data) => html`<${Missing} ...${data} />
    <${Chart} job=${job} bars=${bars} length=${length} from=${from} to=${to} />
    ${job.waiting?.slice(0, 5).map((reason) => html`<p class="muted">${reason}</p>`)}
    ${bars.length > 0 && html`<${Section} title="Attempts" aside="The longest first">
      ${paged(bars.toSorted((a, b) => b.stop - b.start - (a.stop - a.start)), (rows) => html`<${Table} label="Attempts" columns=${columns} rows=${rows} />`)}
    <//>`}`);
}
