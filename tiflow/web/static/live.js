// One stream of events for all visible tabs: a browser opens only six connections to a host. The tab that has the
// lock passes the events on. Locks need HTTPS or localhost; elsewhere each visible tab has a stream of its own.
import { computed, effect, signal } from "./vendor/preact.js";
import { route, withQuery, withSession } from "./route.js";

const ANNOUNCE_MS = 5000;
const SILENT_MS = 20000; // a master sends its status every 15 s
const RETRY_MS = 500;
const TOPICS_MAX = 32;
const NAME = `tiflow ${new URL(".", location.href).pathname}`;

const ENGINE_STATES = { Created: "waiting", Finished: "succeeded" };

const UNPRINTABLE = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;

/** Show control characters as escapes. Some of them would reverse the text around them, or act when it is pasted. */
const printable = (text) =>
  text.replace(UNPRINTABLE, (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`);

function revive(_, value) {
  if (typeof value === "string") return printable(value);
  if (value?.type !== "FakeJob" || !value.state) return value;
  // the API describes a FakeJob in the words of the TiDB tiflow engine; pages use ours
  return { ...value, state: ENGINE_STATES[value.state] ?? value.state.toLowerCase() };
}

/** Parse an answer or an event. */
export const parse = (text) => JSON.parse(text, revive);

/** Why a master has refused the browser; empty if none has. */
export const refusal = signal("");
export const showsLogin = computed(() => Boolean(refusal.value) || route.value.page === "login");
const isHidden = signal(document.hidden);
document.addEventListener("visibilitychange", () => (isHidden.value = document.hidden));
/** Whether the pages with data are on the screen. Otherwise nothing is read. */
export const isVisible = computed(() => !isHidden.value && !showsLogin.value);
/** Whether events arrive; null until that is known. */
export const isLive = signal(null);
/** The revision up to which they have arrived. */
export let cursor = 0;

const channel = navigator.locks ? new BroadcastChannel(NAME) : null;
const tab = Math.random();
/** @type {Set<{topics: string[], receive: Function}>} */
const listeners = new Set();
const wanted = new Map(); // by tab
let hasLock = false;
let source, topics, timer, announcing;
let queue = Promise.resolve();

/** Returns a function that ends the subscription. */
export function listen(listener) {
  listeners.add(listener);
  announce();
  return () => {
    if (listeners.delete(listener)) announce();
  };
}

function announce() {
  clearTimeout(announcing); // a new page changes several listeners at once
  announcing = setTimeout(() =>
    publish({ type: "topics", tab, topics: isVisible.peek() ? [...listeners].flatMap((one) => one.topics) : [] }),
  );
}

function publish(message) {
  channel?.postMessage(message);
  receive(message);
}

function receive(message) {
  if (message.type === "topics") {
    wanted.set(message.tab, { topics: message.topics, atMs: Date.now() });
    if (hasLock) update();
  } else if (message.type === "live") {
    isLive.value = message.value;
  } else if (isVisible.peek()) {
    cursor = message.revision;
    for (const listener of listeners) listener.receive(message);
  }
}

function update() {
  for (const [key, { atMs }] of wanted) if (Date.now() - atMs > 3 * ANNOUNCE_MS) wanted.delete(key);
  const ofTabs = [...wanted.values()].flatMap((one) => one.topics);
  const all = [...new Set(["revision", ...ofTabs])].sort();
  if (all.join() === topics.join()) return publish({ type: "live", value: isLive.peek() });
  topics = all;
  open();
}

function close() {
  clearTimeout(timer);
  source?.close();
}

function fail() {
  close();
  publish({ type: "live", value: false });
  timer = setTimeout(open, RETRY_MS); // EventSource itself gives up after an error page of a proxy
}

function open() {
  close();
  const after = cursor || "";
  source = new EventSource(withSession(withQuery("api/v1/events", { topic: topics.slice(0, TOPICS_MAX), after })));
  source.onerror = fail;
  timer = setTimeout(fail, SILENT_MS);
  let isFirst = true;
  const onEvent = ({ type, data, lastEventId }) => {
    const revision = Number(lastEventId);
    clearTimeout(timer);
    timer = setTimeout(fail, SILENT_MS);
    if (isFirst) {
      publish({ type: "live", value: topics.length <= TOPICS_MAX });
      publish({ type: "start", revision: after || revision });
      isFirst = false;
    }
    // decoding is asynchronous, and events must stay in order
    queue = queue
      .then(() => decode(type, data))
      .then((body) => publish({ type, body, revision }))
      .catch(reportError);
  };
  for (const type of ["changes", "reset", "status"]) source.addEventListener(type, onEvent);
}

async function gunzip(base64) {
  const packed = new Response(Uint8Array.from(atob(base64), (one) => one.charCodeAt(0))).body;
  const plain = new Response(packed.pipeThrough(new DecompressionStream("gzip")));
  return new Uint8Array(await plain.arrayBuffer());
}

async function decode(type, data) {
  const body = parse(data);
  if (type === "changes") {
    for (const { grid } of body) if (grid) grid.cells = await gunzip(grid.cells);
  }
  return body;
}

channel?.addEventListener("message", (event) => receive(event.data));
setInterval(() => isVisible.peek() && announce(), ANNOUNCE_MS);
effect(() => {
  announce();
  if (!isVisible.value) return;
  const hidden = new AbortController();
  const stream = () => {
    if (hidden.signal.aborted) return;
    hasLock = true;
    topics = [];
    announce();
    return new Promise((release) => (hidden.signal.onabort = release));
  };
  if (channel) navigator.locks.request(NAME, { signal: hidden.signal }, stream).catch(stream);
  else stream();
  return () => {
    hasLock = false;
    cursor = 0;
    close();
    hidden.abort();
  };
});
