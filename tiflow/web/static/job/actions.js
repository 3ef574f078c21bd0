// The changes of jobs.
import { html } from "../vendor/preact.js";
import { get, pathOf, send } from "../api.js";
import { Action, TYPED_FROM, confirm } from "../confirm.js";
import { number, plural, sum } from "../format.js";
import { href, route, setQuery } from "../route.js";
import { isWorkflow } from "../ui.js";

const NAMES_MAX = 10;
const ORDERS = [
  { verb: "Pause", done: "Paused", states: ["waiting", "running"], effect: "No new tasks will start." },
  { verb: "Resume", done: "Resumed", states: ["paused", "pausing"], effect: "Waiting tasks may start again." },
  {
    verb: "Cancel",
    done: "Canceled",
    states: ["waiting", "running", "paused", "pausing"],
    effect: "Running tasks will be stopped, and waiting tasks will not start.",
  },
  {
    verb: "Delete",
    done: "Deleted",
    states: ["succeeded", "failed", "canceled"],
    effect: "Results, logs and history are removed. This cannot be undone.",
  },
];

/** Read jobs again, because a dialog may have been open for hours. Return those that still fit its question. */
async function unchanged(jobs, states) {
  const current = await Promise.all(jobs.map((job) => get(pathOf("jobs", job.id))));
  const fitting = current.filter((job, at) => job.uid === jobs[at].uid && (!states || states.includes(job.state)));
  if (fitting.length) return fitting;
  const { id, uid, state } = current[0];
  throw new Error(
    `this no longer applies: ${id} is now ${uid === jobs[0].uid ? state.toLowerCase() : "a different job"}`,
  );
}

function listNames(ids) {
  const names = ids.slice(0, NAMES_MAX).join(", ");
  return ids.length > NAMES_MAX ? `${names} and ${ids.length - NAMES_MAX} more` : names;
}

/** Throws the first error if some of the jobs were not changed. */
async function sendBulk({ verb, done, ids, reason }) {
  const answer = await send("POST", "jobs/bulk", { action: verb.toLowerCase(), ids, reason });
  const errors = Object.entries(answer.errors);
  if (!errors.length) return;
  const [id, { message }] = errors[0];
  throw new Error(`${done} ${ids.length - errors.length} of ${ids.length}. ${id}: ${message}`);
}

function order({ verb, done, effect, states }, jobs, isList) {
  const total = sum(jobs, (job) => job.tasks.total);
  const running = sum(jobs, (job) => job.tasks.running);
  const ids = jobs.map((job) => job.id);
  const what = ids.length > 1 ? plural(ids.length, "job") : ids[0];
  confirm({
    title: `${verb} ${what}?`,
    text: `${listNames(ids)}: ${plural(total, "task")}, ${number(running)} running. ${effect}`,
    verb: `${verb} ${ids.length > 1 ? "jobs" : "job"}`,
    isDangerous: verb === "Cancel" || verb === "Delete",
    stops: () => (verb === "Cancel" ? running : 0),
    fields: verb === "Delete" ? [] : [{ label: "Reason (optional)", name: "reason", maxlength: 200 }],
    async run({ reason }) {
      const left = await unchanged(jobs, states);
      const runningNow = sum(left, (job) => job.tasks.running);
      if (verb === "Cancel" && runningNow > (running > TYPED_FROM ? 2 * running : TYPED_FROM)) {
        throw new Error(
          `nothing was done: ${number(runningNow)} tasks are now running; close this dialog and try again`,
        );
      }
      if (verb === "Delete" && !isList) {
        await send("DELETE", pathOf("jobs", what));
        location.hash = href("jobs");
      } else {
        await sendBulk({ verb, done, ids: left.map((job) => job.id), reason });
        setQuery(noSelection(route.value.query));
      }
      if (left.length < jobs.length) return `${done} ${left.length} of ${what}; the others changed in the meantime`;
      return `${done} ${what}`;
    },
  });
}

/** The token of a page is valid only with the filter `until` that it was made with. */
export const noSelection = (query) => ({ selected: "", ...(query.until && { until: "", page: "" }) });

/** A button for each order that applies to some of the jobs. */
export const Orders = ({ jobs, isList = false }) =>
  ORDERS.map((one) => {
    const affected = jobs.filter((job) => one.states.includes(job.state));
    const onClick = () => order(one, affected, isList);
    return affected.length > 0 && html`<${Action} needs="submitter" text=${one.verb} onClick=${onClick} />`;
  });

function retry(job) {
  const { failed, canceled, skipped } = job.tasks;
  const kinds = Object.entries({ failed, canceled, skipped }).filter(([, count]) => count);
  const tasks = kinds.map(([state, count]) => plural(count, `${state} task`)).join(" and ");
  const code = job.function.includes("/") ? "the current version of its app" : "its original code";
  confirm({
    title: `Retry ${job.id}?`,
    text: isWorkflow(job)
      ? `This continues the job with ${code}. Steps that have succeeded do not run again.`
      : `This reruns ${tasks}. Tasks that succeeded do not run again.`,
    verb: isWorkflow(job) ? "Retry job" : "Retry tasks",
    async run(_, key) {
      await unchanged([job], [job.state]);
      await send("POST", pathOf("jobs", job.id, "retry"), {}, key);
      if (isWorkflow(job)) return `Retrying ${job.id}`;
      return `Retrying ${plural(failed + canceled + skipped, "task")} of ${job.id}`;
    },
  });
}

function clone(job) {
  const effect = `It runs ${isWorkflow(job) ? "all steps again" : plural(job.tasks.total, "task")}.`;
  confirm({
    title: `Clone ${job.id}?`,
    text: `This submits a new job with the same spec. ${effect}`,
    verb: "Submit job",
    fields: [{ label: "New job id", name: "new_id", defaultValue: `${job.id.slice(0, 120)}-copy`, required: true }],
    async run(values, key) {
      await unchanged([job]);
      const { id } = await send("POST", pathOf("jobs", job.id, "clone"), values, key);
      location.hash = href("jobs", id);
      return `Submitted ${id}`;
    },
  });
}

/** As in `tiflow job signal`. */
function valueOf(text) {
  try {
    return JSON.parse(text || "null");
  } catch (error) {
    if (/^[{["]/.test(text)) throw new Error(`the value is not valid JSON: ${error.message}`);
    return text;
  }
}

function sendSignal(job) {
  const awaited = job.explanations?.find((one) => one.signal)?.signal;
  confirm({
    title: `Send a signal to ${job.id}?`,
    text: "The job receives the value when it waits for a signal with this name, now or later.",
    verb: "Send signal",
    fields: [
      { label: "Name", name: "name", defaultValue: awaited ?? "", required: true, maxlength: 128 },
      { label: "Value: JSON or text (optional)", name: "value" },
    ],
    async run({ name, value }, key) {
      const { uid } = await get(pathOf("jobs", job.id));
      if (uid !== job.uid) throw new Error(`this no longer applies: ${job.id} is now a different job`);
      await send("POST", pathOf("jobs", job.id, "signal"), { name, value: valueOf(value) }, key);
      return `Sent ${name} to ${job.id}`;
    },
  });
}

export function JobActions({ job }) {
  const isOfClient = job.type === "calls";
  const canRetry = !isOfClient && ["failed", "canceled"].includes(job.state);
  const takesSignals = isWorkflow(job) && !job.ended_at_ms;
  return html`
    ${takesSignals && html`<${Action} needs="submitter" text="Signal" onClick=${() => sendSignal(job)} />`}
    ${canRetry && html`<${Action} needs="submitter" text="Retry" onClick=${() => retry(job)} />`}
    ${!isOfClient && html`<${Action} needs="submitter" text="Clone" onClick=${() => clone(job)} />`}
    <${Orders} jobs=${[job]} />`;
}
