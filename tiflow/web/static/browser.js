// What all requests share: how answers are parsed, and whether the browser may read at all.
import { computed, signal } from "./vendor/preact.js";
import { route } from "./route.js";

const ENGINE_STATES = { Created: "waiting", Finished: "succeeded" };

const UNPRINTABLE = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;

/** Show control characters as escapes. Some of them would reverse the text around them, or act when it is pasted. */
export const printable = (text) =>
  text.replace(UNPRINTABLE, (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`);

function revive(_, value) {
  if (typeof value === "string") return printable(value);
  if (value?.type !== "FakeJob" || !value.state) return value;
  // the API describes a FakeJob in the words of the TiDB tiflow engine; pages use ours
  return { ...value, state: ENGINE_STATES[value.state] ?? value.state.toLowerCase() };
}

/** Parse an answer. */
export const parse = (text) => JSON.parse(text, revive);

/** Why a master has refused the browser; empty if none has. */
export const refusal = signal("");
export const showsLogin = computed(() => Boolean(refusal.value) || route.value.page === "login");
const isHidden = signal(document.hidden);
document.addEventListener("visibilitychange", () => (isHidden.value = document.hidden));
/** Whether the pages with data are on the screen. Otherwise nothing is read. */
export const isVisible = computed(() => !isHidden.value && !showsLogin.value);
