// What the grid and the timeline have in common.
import { computed, html, signal, useLayoutEffect } from "../vendor/preact.js";
import { theme, zone } from "../format.js";
import { setQuery } from "../route.js";

const prefersDark = signal(null);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", (event) => (prefersDark.value = event.matches));
/** Changes whenever the colors do. */
export const colorScheme = computed(() => `${theme.value} ${prefersDark.value}`);

/** A canvas cannot draw with CSS variables, so the browser resolves them as the color of an element. */
export function resolveColor(element, name) {
  element.style.color = `var(--${name})`;
  return getComputedStyle(element).color;
}

/** `draw` gets the context, and a function that returns the color of a CSS variable. */
export function useDrawing({ current: canvas }, width, height, inputs, draw) {
  useLayoutEffect(() => {
    if (!width) return;
    const colors = {};
    const colorOf = (name) => (colors[name] ??= resolveColor(canvas, name));
    canvas.width = width * devicePixelRatio;
    canvas.height = height * devicePixelRatio;
    canvas.style.height = `${height}px`;
    const context = canvas.getContext("2d");
    context.scale(devicePixelRatio, devicePixelRatio);
    context.font = `11px ${getComputedStyle(canvas).fontFamily}`;
    context.textBaseline = "middle";
    draw(context, colorOf);
  }, [width, height, colorScheme.value, zone.value, ...inputs]);
}

/** Return the smallest of 1, 2, 5, 10, 20 … that is at least `value`. */
export function roundStep(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, value)));
  return [1, 2, 5, 10].map((factor) => factor * power).find((step) => step >= value);
}

/** Return a round number of ms that is at least `leastMs`, for the marks of an axis. */
export function roundTimeStep(leastMs) {
  const unit = [86400000, 3600000, 60000].find((one) => leastMs > one / 3) ?? 1;
  return unit * roundStep(leastMs / unit);
}

/** Show a part of [0, total): `size` from `start` on. */
export function showRange(start, size, total) {
  const from = Math.round(Math.max(0, Math.min(total - size, start)));
  setQuery({ page: "", from: from || "", to: size < total ? from + Math.ceil(size) : "" });
}

const showAll = () => setQuery({ from: "", to: "", page: "" });

/** Return a handler for `keydown` that runs the action of a key. Shortcuts of the browser keep working. */
export const keyHandler = (actions) => (event) => {
  if (!actions[event.key] || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  actions[event.key]();
};

export const zoomKeys = (zoom) => ({ "+": () => zoom(1 / 4), "=": () => zoom(1 / 4), "-": () => zoom(4) });

export const Zoom = ({ zoom }) =>
  html`<span class="zoom">
    <button class="button" aria-label="Zoom out" onClick=${() => zoom(4)}>−</button>
    <button class="button" aria-label="Zoom in" onClick=${() => zoom(1 / 4)}>+</button>
    <button class="button" aria-label="Show all" onClick=${showAll}>All</button>
  </span>`;
