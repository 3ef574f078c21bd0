// Requests, and answers that stay current.
import { computed, signal, useLayoutEffect, useMemo, useRef } from "./vendor/preact.js";
import { cursor, isLive, isVisible, listen, parse, refusal } from "./live.js";
import { setClock } from "./format.js";
import { SESSION, withQuery, withSession } from "./route.js";

const TIMEOUT_MS = 10000;
const POLL_MS = 5000;
const BURST = 4; // reloads that may follow each other without a pause
const ROLES = ["viewer", "submitter", "operator", "admin"];
const PAUSE_FACTOR = 20; // after these, a view uses at most 5 % of the time of a master

/** Masters decode a slash before they choose the route, so it is replaced by a sign that no name has. */
export const pathOf = (kind, name, rest = "") =>
  `${kind}/${encodeURIComponent(name.replace(/\/|^\.+$/g, "?"))}${rest && `/${rest}`}`;
export const urlOf = (path) => withQuery(`api/v1/${path}`, { consistency: "available" });

/** Throws an Error with `status`, which is 0 if no master has answered. */
export async function request(url, options = {}) {
  const limit = { signal: AbortSignal.timeout(TIMEOUT_MS) };
  const response = await fetch(withSession(url), { ...limit, ...options }).catch(() => null);
  if (response?.ok) return Object.assign(response, { json: async () => parse(await response.text()) });
  const body = await response?.json().catch(() => null);
  const message = body?.message?.replace(/[;.] GET \/api.*/, "").replaceAll("`", ""); // without advice for programs
  const silence = `the master is not responding${options.method ? "; the change may have been applied" : ""}`;
  if (response?.status === 401 && url !== "login") refusal.value = message ?? "refused";
  throw Object.assign(new Error(message ?? silence), { status: body?.code ? response.status : 0 });
}

// Each change of the session reloads all tabs, so that none keeps the data of the previous user.
addEventListener("storage", ({ key }) => key === SESSION && location.reload());

export async function logIn(token) {
  if (!/^[\w.-]+$/.test(token)) throw new Error("invalid token; expected the form tf_ID_SECRET");
  const response = await request("login", { method: "POST", headers: { authorization: `Bearer ${token}` } });
  localStorage.setItem(SESSION, (await response.json()).session_key);
  location.reload();
}

export async function logOut() {
  localStorage.removeItem(SESSION); // this ends the session even if no master answers
  await request("logout", { method: "POST" }).catch(() => null);
  location.reload();
}

/** Whether a request would fail in the same way if it were repeated. */
export const isFinal = (error) => error.status >= 400 && error.status < 429;

export const get = async (path) => (await request(urlOf(path))).json();

const sources = new Set();

/** Change something. `body` may be JSON text. A repeated request with the same `key` has no further effect. */
export async function send(method, path, body = {}, key = "") {
  const headers = { "content-type": "application/json", "idempotency-key": key };
  const text = typeof body === "string" ? body : JSON.stringify(body);
  const options = { method, headers, body: text, signal: AbortSignal.timeout(5 * TIMEOUT_MS) };
  const answer = await (await request(`api/v1/${path}`, options)).json();
  if (method !== "DELETE") {
    for (const source of sources) if (source.topics.length) source.loadIn(0);
  }
  return answer;
}

function topicsOf({ job, deleted_job, grid, revision }) {
  if (job || deleted_job) return ["jobs", `job:${deleted_job ?? job.id}`];
  if (grid) return [`grid:${grid.job}/${grid.group}`];
  return [revision ? "revision" : "executors"];
}

/**
 * @typedef {object} Options
 * @property {string[]} [topics] Changes after which the answer is read again.
 * @property {(data: any, changes: any[]) => any} [patch] Applies changes at once.
 * @property {boolean} [onlyPatch] Whether that is enough.
 * @property {number} [everyMs] Interval for what no event reports.
 * @property {number} [pauseMs] Shortest average time between reads.
 * @property {(response: Response) => Promise<any>} [read] Default: as JSON.
 * @property {boolean} [keeps] Whether the answer of the previous path is shown until the new one arrives.
 */

class Source {
  /** @param {string} path @param {Options} options */
  constructor(path, options, data = undefined) {
    this.path = path;
    this.options = options;
    this.topics = options.topics ?? [];
    this.state = signal({ data }); // after the first read also error, readAtMs, leader, contactMs
    this.revision = 0; // of the answer
    this.needed = 0; // events before this revision are not applied, so the answer must contain them
    this.missed = null; // during a read: the messages that have arrived
    this.dueMs = Infinity;
    this.allowedMs = -Infinity;
  }

  start() {
    sources.add(this);
    const stops = [
      listen(this),
      isVisible.subscribe((visible) => visible && this.load()),
      isLive.subscribe((live) => live === false && this.topics.length && this.loadIn(POLL_MS)),
    ];
    return () => {
      sources.delete(this);
      clearTimeout(this.timer);
      for (const stop of stops) stop();
    };
  }

  set(values) {
    this.state.value = { ...this.state.peek(), ...values };
  }

  loadIn(delayMs = this.allowedMs - performance.now()) {
    const dueMs = performance.now() + Math.max(0, delayMs);
    if (dueMs >= this.dueMs || !sources.has(this)) return;
    clearTimeout(this.timer);
    this.dueMs = dueMs;
    this.timer = setTimeout(() => this.load(), Math.max(0, delayMs));
  }

  async load() {
    clearTimeout(this.timer);
    this.dueMs = Infinity;
    this.again = Boolean(this.missed);
    if (this.again || !isVisible.peek()) return;
    const { read, patch, everyMs = Infinity, pauseMs = 1000 } = this.options;
    const beganMs = performance.now();
    this.missed = [];
    this.needed = this.topics.length ? cursor : 0;
    try {
      const response = await request(urlOf(this.path));
      const header = (name) => decodeURIComponent(response.headers.get(`tiflow-${name}`));
      let data = await (read ? read(response) : response.json());
      this.revision = Number(header("revision"));
      for (const one of this.missed) if (one.revision > this.revision) data = patch(data, one.changes);
      this.set({
        data,
        error: null,
        readAtMs: Date.now(),
        leader: header("leader"),
        contactMs: header("contact-ms"),
      });
      this.again ||= this.revision < this.needed;
    } catch (error) {
      this.set(isFinal(error) ? { error, data: undefined } : { error });
      if (!isFinal(error)) this.loadIn(1000);
    }
    this.missed = null;
    const waitMs = Math.max(pauseMs, Math.min(POLL_MS, PAUSE_FACTOR * (performance.now() - beganMs)));
    this.allowedMs = Math.min(beganMs, Math.max(this.allowedMs, beganMs - BURST * waitMs)) + waitMs;
    if (this.again) this.loadIn();
    const mustPoll = this.topics.length > 0 && isLive.peek() === false;
    this.loadIn(mustPoll ? Math.min(everyMs, POLL_MS) : everyMs);
  }

  receive({ type, body, revision }) {
    const { patch, onlyPatch } = this.options;
    const { data, leader } = this.state.peek();
    if (type === "status" && leader !== undefined && leader !== body.leader) this.loadIn();
    if (type === "status" || !this.topics.length) return;
    if (type !== "changes") {
      this.needed = revision;
      if (type === "reset" || (!this.missed && this.revision < revision)) this.loadIn();
      return;
    }
    const changes = body.filter((change) => topicsOf(change).some((topic) => this.topics.includes(topic)));
    if (!changes.length || revision <= this.revision) return;
    if (patch) this.missed?.push({ revision, changes });
    const patched = patch && data ? patch(data, changes) : data;
    if (patched !== data) this.set({ data: patched });
    if (!onlyPatch || !(data || this.missed)) this.loadIn();
  }
}

/**
 * Read a path of the API, and keep the answer current. If a read fails, both the last answer and the error are there.
 * @param {string} path Nothing is read if it is empty.
 * @param {Options} options Must not change unless `path` does.
 * @returns {{data?: any, error?: any, readAtMs?: number}}
 */
export function useData(path, options = {}) {
  const last = useRef();
  const source = useMemo(() => new Source(path, options, options.keeps && last.current?.state.peek().data), [path]);
  last.current = source;
  useLayoutEffect(() => (path ? source.start() : undefined), [source]);
  return source.state.value;
}

/** The overview, from which each page shows the health of the cluster. */
export const overview = new Source("overview", {
  everyMs: 3000,
  async read(response) {
    const data = await response.json();
    setClock(data.now_ms);
    return data;
  },
});
overview.start();

export const caller = computed(() => overview.state.value.data?.caller);
const rank = computed(() => ROLES.indexOf(caller.value?.role));
/** Whether the user has this role or a higher one. It only hides what the masters would refuse. */
export const hasRole = (role) => rank.value >= ROLES.indexOf(role);
