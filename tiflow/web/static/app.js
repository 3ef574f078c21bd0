// The frame of all pages: navigation, health, settings and keys.
import { computed, effect, html, render, signal, useErrorBoundary } from "./vendor/preact.js";
import { overview } from "./api.js";
import { bytes, capital, duration, now, theme, timeOfDay, timeParts, zone } from "./format.js";
import { isLive } from "./live.js";
import { href, route } from "./route.js";
import { Empty, Icon, Loading, State, dialog, toast, toneOf } from "./ui.js";

const PAGES = ["overview", "jobs", "executors", "masters", "schedules", "projects"];
const DETAILS = new Map([["jobs", "job/page"], ["executors", "pages/executor"]]);
const CLUSTER = document.documentElement.dataset.cluster;
const EFFECT = "Executors stop their tasks within seconds, unless a hold is set, and run them again later. No job is lost.";
const OLD_MS = 5000;

const moduleName = computed(() => {
  const { page, name } = route.value;
  return (name && DETAILS.get(page)) || ([...PAGES, "api"].includes(page) ? `pages/${page}` : "");
});
const views = signal({});
effect(() => {
  const name = moduleName.value;
  const add = (view) => (views.value = { ...views.peek(), [name]: view });
  const failed = () => html`<${Empty} title="This page could not be loaded">Reload it when a master answers.<//>`;
  if (name) import(`./${name}.js`).then((module) => add(module.default), () => add(failed));
  else add(() => html`<${Empty} title="There is no such page"><a href="#/">Go to the overview</a><//>`);
});

/** What is wrong with the cluster or with this view of it, the worst first: [state, title, text]. */
const troubles = computed(() => {
  const { data, error, readAtMs, leader, contactMs } = overview.state.value;
  const ageMs = Date.now() - readAtMs + +contactMs;
  const since = now.value - ageMs;
  const old = contactMs ? `This page shows the state of ${timeOfDay(since + 500)}, ${duration(ageMs, true)} ago.` : "The age of this data is unknown.";
  if (error || Date.now() - readAtMs > OLD_MS) {
    const others = data?.raft.masters.map((one) => one.http_address.replace(/^(0\.0\.0\.0|\[::\])/, one.address.replace(/:\d+$/, "")));
    const list = others?.filter((one) => one && one !== location.host).join(", ");
    return [["unknown", capital(error?.message ?? "the master does not answer"), `${old}${list ? ` Try another master: ${list}.` : ""}`]];
  }
  if (!data) return [];
  const found = [];
  const [title, ...rest] = data.raft.trouble.split(": ");
  if (title) found.push(["down", capital(title), `${capital(rest.join(": "))}. ${leader ? "" : `${EFFECT} ${old}`}`]);
  else if (!leader) found.push(["degraded", "This master has no contact with the leader", old]);
  const peers = data.raft.masters.flatMap((one) => one.peers);
  for (const one of title ? [] : data.raft.masters) {
    const elected = data.raft.masters.find((each) => each.is_leader)?.leaders.at(-1);
    const silentMs = peers.find((peer) => [one.name, one.address].includes(peer.name))?.last_contact_ms;
    if (one.error) found.push(["degraded", `Master ${one.name} does not answer`, `${silentMs ? `Its last contact was ${duration(silentMs, true)} ago. ` : elected ? `It has been silent since ${timeOfDay(elected[2])} or earlier. ` : ""}Work continues. Start it again before another one fails.`]);
    else if (one.disk !== "ok") found.push(["degraded", `The disk of ${one.name} is nearly full`, `${bytes(one.disk_free_bytes)} are free. Free up to ${bytes(one.disk_reserve_bytes)} or more.`]);
  }
  const { state, error: reason, backup_error } = data.metadata;
  if (state === "unavailable") found.push(["degraded", "The database does not answer", `Work continues, but archived jobs and checkpoints cannot be read. Check the database: ${reason}`]);
  if (backup_error) found.push(["degraded", "The last backup has failed", backup_error]);
  return found;
});
const health = computed(() => troubles.value[0]?.[0] ?? (overview.state.value.data ? "healthy" : "connecting"));

effect(() => {
  const { page, name } = route.value;
  const mark = ["healthy", "connecting"].includes(health.value) ? "" : `(${health.value}) `;
  document.title = `${mark}${name || capital(page)} · ${CLUSTER || "tiflow"}`;
});
effect(() => void (moduleName.value, scrollTo(0, 0)));
effect(() => clearTimeout.bind(null, toast.value && setTimeout(() => (toast.value = ""), 6000)));
addEventListener("hashchange", () => (dialog.value = null));

const Banners = () =>
  troubles.value.map(([state, title, text]) => html`<div class="banner ${toneOf(state)}">
    <${Icon} name=${toneOf(state)} /><p><strong role="alert">${title}</strong>${text}</p>
  </div>`);

const open = async (name) => (dialog.value = html`<${(await import("./search.js"))[name]} />`);

function Navigation() {
  const link = (page, text) =>
    html`<a href=${href(page === "overview" ? "" : page)} aria-current=${route.value.page === page && "page"}><${Icon} name=${page} />${text}</a>`;
  return html`<header>
    <a class="brand" href="#/"><img src="static/icon.svg" alt="" />tiflow <span>${CLUSTER}</span></a>
    <a class="health" href="#/masters"><${State} of=${health.value} /></a>
    <button class="find" aria-label="Search" onClick=${() => open("Search")}><${Icon} name="search" /><span>Search</span><kbd>/</kbd></button>
    <nav aria-label="Pages">${PAGES.map((page) => link(page, capital(page)))}${link("api", "API")}</nav>
  </header>`;
}

function Settings() {
  const choice = (label, value, options) => html`<label>${label}
    <select value=${value.value} onChange=${(event) => (value.value = event.target.value)}>
      ${Object.entries(options).map(([key, text]) => html`<option value=${key}>${text}</option>`)}
    </select>
  </label>`;
  const caller = overview.state.value.data?.caller;
  return html`<footer>
    ${choice("Time", zone, { local: zone.value === "utc" ? "Local" : `Local (${timeParts(Date.now())[2]})`, utc: "UTC" })}
    ${choice("Theme", theme, { system: "System", light: "Light", dark: "Dark" })}
    <p>Updates <b>${health.value === "unknown" ? "None" : isLive.value === false ? "Every 5 s" : "Live"}</b></p>
    ${caller && html`<p>You <b>${caller.name}, ${caller.role}</b></p>`}
    <button onClick=${() => open("Keys")}>Keys <kbd>?</kbd></button>
  </footer>`;
}

function View() {
  const [error, reset] = useErrorBoundary(reportError.bind(null));
  if (error) addEventListener("hashchange", reset, { once: true });
  if (error) return html`<${Empty} title="This page has a bug">${`${error}`}<//>`;
  return html`<${views.value[moduleName.value] ?? Loading} key=${route.value.name} ...${route.value} />`;
}

const Overlays = () => [dialog.value, html`<div class="toast" role="status">${toast.value && html`<p>${toast.value}</p>`}</div>`];

function moveFocus(step) {
  const rows = /** @type {HTMLElement[]} */ ([...document.querySelectorAll("main [data-row]")]);
  const at = rows.findIndex((row) => (row.closest("tr, li") ?? row).contains(document.activeElement));
  rows[Math.max(0, at + step)]?.focus();
}

addEventListener("keydown", (event) => {
  const target = /** @type {HTMLElement} */ (event.target);
  if (event.ctrlKey || event.metaKey || event.altKey || event.defaultPrevented || dialog.value) return;
  if (target.matches("input:not([type=checkbox]), select")) return event.key === "Escape" && target.blur();
  const action = {
    ...Object.fromEntries(PAGES.map((page, at) => [at + 1, () => (location.hash = href(at ? page : ""))])),
    "/": () => open("Search"),
    "?": () => open("Keys"),
    j: () => moveFocus(1),
    k: () => moveFocus(-1),
    x: () => target.closest("tr")?.querySelector("input")?.click(),
    Escape: () => (location.hash = href(route.value.page)),
  }[event.key];
  if (action) (event.preventDefault(), action());
});

// If the focused element is removed, keyboards and screen readers continue at the heading.
let focused = null;
addEventListener("focusin", (event) => (focused = event.target));
new MutationObserver(() => {
  if (focused?.isConnected === false && document.activeElement === document.body) document.querySelector("h1")?.focus({ preventScroll: true });
}).observe(document.body, { childList: true, subtree: true });

render(html`<${Navigation} /><main><${Banners} /><${View} /><${Overlays} /></main><${Settings} />`, document.getElementById("app"));
