// The changes of jobs.
import { html, signal } from "../vendor/preact.js";
import { get, pathOf, send } from "../api.js";
import { Action, TYPED_FROM, confirm, inform } from "../confirm.js";
import { capital, number, plural, sum } from "../format.js";
import { href, route, setQuery } from "../route.js";
import { Loading, Meter, dialog, isWorkflow, toast } from "../ui.js";

const NAMES_MAX = 10;
const BATCH = 100;
export const RETRY = {
  verb: "Retry",
  done: "Retried",
  states: ["failed", "canceled"],
  effect: "Tasks and steps that succeeded do not run again. Functions of an app run with its current version.",
};
const CANCEL = {
  verb: "Cancel",
  done: "Canceled",
  states: ["waiting", "running", "paused", "pausing"],
  effect: "Running tasks will be stopped, and waiting tasks will not start. Workflows that have begun end too.",
};
const ORDERS = [
  { verb: "Pause", done: "Paused", states: ["waiting", "running"], effect: "No new tasks will start." },
  { verb: "Resume", done: "Resumed", states: ["paused", "pausing"], effect: "Waiting tasks may start again." },
  CANCEL,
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
  return ids.length > NAMES_MAX ? `${names} and ${number(ids.length - NAMES_MAX)} more` : names;
}

const Refusal = ({ id, message }) => html`<li><a href=${href("jobs", id)}>${id}</a>: ${message}</li>`;

/**
 * Change jobs in their order, until all are done or the user closes the dialog. List those that were refused.
 * @param {{verb: string, done: string}} order
 * @param {{id: string, uid?: number}[]} jobs
 * @returns {Promise<number>} The number of jobs that were changed.
 */
export async function changeJobs({ verb, done }, jobs, reason = "", progress = signal(0)) {
  const [own, refusals] = [dialog.value, []];
  let sent = 0;
  let outage = "";
  while (sent < jobs.length && dialog.value === own && !outage) {
    const batch = jobs.slice(sent, sent + BATCH);
    const [ids, uids] = [batch.map((job) => job.id), batch.map((job) => job.uid ?? 0)];
    try {
      const { errors } = await send("POST", "jobs/bulk", { action: verb.toLowerCase(), ids, uids, reason });
      refusals.push(...Object.entries(errors).map(([id, { message }]) => ({ id, message })));
      progress.value = sent += batch.length;
    } catch (error) {
      if (!sent) throw error;
      outage = `Stopped with ${plural(jobs.length - sent, "job")} left: ${error.message}.`;
    }
  }
  if (jobs.length === 1 && refusals.length) throw new Error(refusals[0].message);
  const count = sent - refusals.length;
  if (refusals.length || outage) {
    const refused = refusals.length > 0 && `${plural(refusals.length, "job")} could not be ${done.toLowerCase()}:`;
    inform(
      `${done} ${plural(count, "job")}`,
      html`<p>${outage} ${refused}</p>
        <ul class="refusals">${refusals.map((one) => html`<${Refusal} ...${one} />`)}</ul>`,
    );
  }
  return count;
}

/** `find` returns the jobs that fit the question now. A job that the user has not confirmed is left out. */
function ask(order, { jobs, running }, details, find, isList = true) {
  const { verb, done, effect } = order;
  const what = jobs.length > 1 ? plural(jobs.length, "job") : jobs[0].id;
  const progress = signal(null);
  confirm({
    title: `${verb} ${what}?`,
    text: `${details} ${effect}`,
    verb: `${verb} ${jobs.length > 1 ? "jobs" : "job"}`,
    isDangerous: verb === "Cancel" || verb === "Delete",
    stops: () => (verb === "Cancel" ? running : 0),
    fields:
      verb === "Delete" || verb === "Retry" ? [] : [{ label: "Reason (optional)", name: "reason", maxlength: 200 }],
    form: () =>
      progress.value !== null &&
      html`<${Meter} parts=${{ run: progress.value }} total=${jobs.length}>${number(progress.value)} of ${what}<//>`,
    async run({ reason }) {
      const own = dialog.value;
      if (jobs.length > 1) progress.value = 0;
      const now = await find();
      if (dialog.value !== own) return "Nothing was changed";
      if (verb === "Cancel" && now.running > (running > TYPED_FROM ? 2 * running : TYPED_FROM)) {
        throw new Error(
          `nothing was done: ${number(now.running)} tasks are now running; close this dialog and try again`,
        );
      }
      if (verb === "Delete" && !isList) {
        await send("DELETE", pathOf("jobs", what));
        location.hash = href("jobs");
        return `${done} ${what}`;
      }
      const confirmed = new Set(jobs.map((job) => job.uid));
      const left = now.jobs.filter((job) => confirmed.has(job.uid));
      const count = await changeJobs(order, left, reason, progress);
      setQuery(noSelection(route.value.query));
      if (count === jobs.length) return `${done} ${what}`;
      const skipped =
        left.length < jobs.length ? `; ${number(jobs.length - left.length)} changed in the meantime` : "";
      return `${done} ${number(count)} of ${plural(jobs.length, "job")}${skipped}`;
    },
  });
}

function askForSelected(order, jobs, isList) {
  const oldestFirst = (some) => ({ jobs: some.toReversed(), running: sum(some, (job) => job.tasks.running) });
  const found = oldestFirst(jobs);
  const tasks = `${plural(
    sum(jobs, (job) => job.tasks.total),
    "task",
  )}, ${number(found.running)} running`;
  const find = async () => oldestFirst(await unchanged(jobs, order.states));
  ask(order, found, `${listNames(jobs.map((job) => job.id))}: ${tasks}.`, find, isList);
}

/** The masters find the jobs, and put them in the order in which they must be changed. */
async function askForMatching(order, filter) {
  const find = async () => {
    const body = { action: order.verb.toLowerCase(), filter };
    const { ids, uids, running } = await send("POST", "jobs/bulk?dry_run=true", body);
    if (!ids.length) throw new Error("no jobs match any longer");
    return { jobs: ids.map((id, at) => ({ id, uid: uids[at] })), running };
  };
  const title = `${order.verb} all matching jobs`;
  const own = inform(title, html`<${Loading} />`);
  const found = await find().catch((error) => error);
  if (dialog.value !== own) return;
  if (found instanceof Error) return inform(title, html`<p class="error">${capital(found.message)}</p>`);
  const names = listNames(found.jobs.map((job) => job.id));
  ask(order, found, `All ${filter.state.join(", ")} jobs that match the filters, on all pages: ${names}.`, find);
}

/** Buttons for all jobs that match a filter. As in `tiflow job retry --all`, canceled jobs must be asked for. */
export const OrdersForAll = ({ filter, jobs }) =>
  [RETRY, CANCEL].map((one) => {
    const usual = one === RETRY ? ["failed"] : one.states;
    const state = filter.state?.filter((name) => one.states.includes(name)) ?? usual;
    const onClick = () => askForMatching(one, { ...filter, state });
    const applies = jobs.some((job) => state.includes(job.state));
    return applies && html`<${Action} needs="submitter" text="${one.verb} all" onClick=${onClick} />`;
  });

/** The token of a page is valid only with the filter `until` that it was made with. */
export const noSelection = (query) => ({ selected: "", ...(query.until && { until: "", page: "" }) });

/** A button for each order that applies to some of the jobs. */
export const Orders = ({ jobs, isList = false }) =>
  (isList ? [RETRY, ...ORDERS] : ORDERS).map((one) => {
    const affected = jobs.filter((job) => one.states.includes(job.state));
    const onClick = () => askForSelected(one, affected, isList);
    return affected.length > 0 && html`<${Action} needs="submitter" text=${one.verb} onClick=${onClick} />`;
  });

export const retryOf = (job, body, key) => send("POST", pathOf("jobs", job.id, "retry"), body, key);

function describeRepair({ plan, signals, version, previous }) {
  const lines = [
    ...plan,
    signals.length > 0 && `The workflow waits for these signals again: ${signals.join(", ")}.`,
    version !== previous && `The app version changes from ${previous} to ${version}.`,
    "The workflow then continues.",
  ];
  return lines.filter(Boolean).map((line) => html`<span class="sentence">${line}</span>`);
}

/** The dry run of the masters decides what the dialog says. They refuse the retry if that plan is out of date. */
export async function planRetry(job, body, ask) {
  toast.value = "Checking what would run again…";
  try {
    const { repair } = await retryOf(job, { ...body, dry_run: true });
    toast.value = "";
    ask(describeRepair(repair), { ...body, confirm: repair.digest });
  } catch ({ message }) {
    toast.value = `This cannot be retried: ${message}`;
  }
}

function retry(job, from_step) {
  const askToRetry = (text, body) =>
    confirm({
      title: `Retry ${job.id}?`,
      text,
      verb: isWorkflow(job) ? "Retry job" : "Retry tasks",
      async run(_, key) {
        await unchanged([job], [job.state]);
        await retryOf(job, body, key);
        return isWorkflow(job) ? `Retrying ${job.id}` : `Retrying ${plural(count, "task")} of ${job.id}`;
      },
    });
  const { failed, canceled, skipped } = job.tasks;
  const count = failed + canceled + skipped;
  if (isWorkflow(job)) return planRetry(job, { from_step }, askToRetry);
  const kinds = Object.entries({ failed, canceled, skipped }).filter(([, tasks]) => tasks);
  const tasks = kinds.map(([state, some]) => plural(some, `${state} task`)).join(" and ");
  askToRetry(`This reruns ${tasks}. Tasks that succeeded do not run again.`, {});
}

export const RetryFrom = ({ job, step }) =>
  job.ended_at_ms > 0 &&
  html`<${Action} needs="submitter" text="Retry from here" onClick=${() => retry(job, step.number)} />`;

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
