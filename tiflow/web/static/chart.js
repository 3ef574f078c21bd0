// A chart of values over time, drawn by uPlot.
import { html, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import uPlot from "./vendor/uplot.js";
import { number, timeOfDay, timeParts, zone } from "./format.js";
import { colorScheme, resolveColor } from "./job/canvas.js";
import { useStyle, useWidth } from "./ui.js";

function optionsOf(box, { series, format, bars }, onPoint) {
  const axis = {
    stroke: resolveColor(box, "muted"),
    font: `11px ${getComputedStyle(box).fontFamily}`,
    ticks: { show: false },
  };
  const clock = (ms) => timeParts(ms)[1].replace(/:00$/, "");
  const lineOf = ({ tone }) => {
    const color = resolveColor(box, tone);
    if (bars) return { fill: color, width: 0, paths: uPlot.paths.bars({ size: [0.7] }), points: { show: false } };
    return { stroke: color, width: 1.5, points: { show: true, size: 3, fill: color } };
  };
  return {
    width: box.clientWidth,
    height: box.clientHeight,
    ms: 1,
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, points: { show: false } },
    scales: { y: { range: (_, __, most) => [0, 1.05 * most || 1] } },
    axes: [
      { ...axis, size: 24, space: 80, grid: { show: false }, values: (_, times) => times.map(clock) },
      {
        ...axis,
        size: 60,
        space: 36,
        grid: { stroke: resolveColor(box, "line"), width: 1 },
        values: (_, values) => values.map((value) => format(value)),
      },
    ],
    series: [{}, ...series.map(lineOf)],
    hooks: { setCursor: [(plot) => onPoint(plot.cursor.idx)] },
  };
}

/** Bars are stacked with the first series on top: each is drawn as the sum of itself and the later ones. */
function dataOf({ fromMs, periodMs, series, bars }) {
  const times = series[0].values.map((_, at) => fromMs + at * periodMs);
  const stacked = (one, position) =>
    one.values.map((_, at) => series.slice(position).reduce((total, { values }) => total + values[at], 0));
  return [times, ...series.map(bars ? stacked : (one) => one.values)];
}

/**
 * @param {object} chart
 * @param {string} chart.label What the chart shows, for screen readers.
 * @param {number} chart.fromMs The time of the first value.
 * @param {number} chart.periodMs The time between two values.
 * @param {{name: string, tone: string, values: (number | null)[]}[]} chart.series `tone` is the name of a color in
 *   base.css, such as "ok" or "run-soft". A value is null if it is unknown.
 * @param {(value: number) => string} [chart.format]
 * @param {boolean} [chart.bars] Whether the series are stacked bars instead of lines.
 */
export function TimeChart({ label, fromMs, periodMs, series, format = number, bars = false }) {
  const chart = { fromMs, periodMs, series, format, bars };
  const [box, width] = useWidth();
  const plot = useRef();
  const [pointed, setPointed] = useState(null);
  const hasStyle = useStyle("vendor/uplot");
  useLayoutEffect(() => {
    if (!width || !hasStyle) return;
    plot.current = new uPlot(optionsOf(box.current, chart, setPointed), dataOf(chart), box.current);
    return () => {
      plot.current.destroy();
      plot.current = null;
    };
  }, [width, hasStyle, colorScheme.value, zone.value, series.length]);
  useLayoutEffect(() => void plot.current?.setData(dataOf(chart)), [JSON.stringify([fromMs, series])]);
  const valueOf = ({ values }) => (values[pointed] === null ? "unknown" : format(values[pointed]));
  const entry = (one) =>
    html`<span>
      <i style=${{ background: `var(--${one.tone})` }} />${one.name}${pointed != null && html`<b>${valueOf(one)}</b>`}
    </span>`;
  return html`<div class="plot">
    <div ref=${box} role="img" aria-label=${label} />
    <div class="legend">
      ${series.map(entry)}
      ${pointed != null && html`<span class="muted last">${timeOfDay(fromMs + pointed * periodMs)}</span>`}
    </div>
  </div>`;
}
