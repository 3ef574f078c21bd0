// Numbers and times as text.
import { effect, signal } from "./vendor/preact.js";

function setting(name, usual) {
  const value = signal(usual);
  try {
    value.value = localStorage.getItem(`tiflow.${name}`) ?? usual;
    effect(() => localStorage.setItem(`tiflow.${name}`, value.value));
  } catch {} // storage is disabled
  return value;
}

export const zone = setting("zone", "local");
export const theme = setting("theme", "system");
effect(() => {
  document.documentElement.dataset.theme = theme.value;
});

/** The time of the cluster in ms, once a second. The clock of the browser may be wrong. */
export const now = signal(Date.now());
let offsetMs = 0;
setInterval(() => {
  if (!document.hidden) now.value = Date.now() + offsetMs;
}, 1000);

export function setClock(clusterMs) {
  if (Math.abs(clusterMs - Date.now() - offsetMs) <= 2000) return;
  now.value = clusterMs;
  offsetMs = clusterMs - Date.now();
}

const digits = new Intl.NumberFormat("en-US", { maximumFractionDigits: 1 });

export function number(value) {
  if (value == null) return "unknown";
  return digits.format(value >= 10 ? Math.round(value) : value);
}

export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const sum = (items, of = (one) => one) => items.reduce((total, one) => total + (of(one) ?? 0), 0);
/** A name such as etl/export stays as it is. */
export const capital = (text) => text.replace(/^.(?![\w-]*\/)/, (first) => first.toUpperCase());
/** For a shell. */
export const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** Append options to a command. Empty values are left out, and lists are joined with commas. */
export const withOptions = (command, options) =>
  Object.entries(options).reduce(
    (text, [name, value]) => (value ? `${text} --${name} ${quoted(`${value}`)}` : text),
    command,
  );

/** Never rounds to 0 % or 100 %. */
export function percent(part, whole) {
  const value = whole ? Math.floor((part * 1000) / whole) / 10 : 0;
  return `${part && !value ? "< 0.1" : value} %`;
}

/** With `rough`, only the largest unit. */
export function duration(ms, rough = false) {
  if (ms == null) return "unknown";
  const s = Math.max(0, Math.floor(ms / 1000));
  if (s < 10 && !rough) return s ? `${number(ms / 1000)} s` : `${number(Math.max(0, ms))} ms`;
  const parts = [s / 86400, (s / 3600) % 24, (s / 60) % 60, s % 60].map(Math.floor);
  const first = parts.findIndex(Boolean);
  const texts = parts.map((part, at) => part && `${part} ${["d", "h", "min", "s"][at]}`);
  const shown = texts.slice(first, first + (rough ? 1 : 2));
  return shown.filter(Boolean).join(" ") || "0 s";
}

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(count || 1) / 10));
  return count == null ? "unknown" : `${number(count / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

function zoneName(offsetMinutes) {
  if (!offsetMinutes) return "UTC";
  const hours = `${offsetMinutes > 0 ? "+" : ""}${Math.trunc(offsetMinutes / 60)}`;
  const minutes = Math.abs(offsetMinutes % 60);
  return minutes ? `UTC${hours}:${minutes}` : `UTC${hours}`;
}

/** Return date, time of day and zone: ["2026-03-01", "02:30:00", "UTC+1"]. */
export function timeParts(ms) {
  const minutes = zone.value === "utc" ? 0 : -new Date(ms).getTimezoneOffset();
  const [date, time] = new Date(ms + minutes * 60000).toISOString().slice(0, 19).split("T");
  return [date, time, zoneName(minutes)];
}

export const absolute = (ms) => timeParts(ms).join(" ");
export const timeOfDay = (ms) => timeParts(ms).slice(1).join(" ");

export function relative(ms) {
  const ago = now.value - ms;
  if (Math.abs(ago) < 3000) return "now";
  return ago > 0 ? `${duration(ago, true)} ago` : `in ${duration(-ago, true)}`;
}
