// One step of a workflow: its name, and what it got, returned and printed.
import { html, useEffect, useRef } from "../vendor/preact.js";
import { pathOf, urlOf, useData } from "../api.js";
import { Chips } from "../controls.js";
import { absolute, capital, duration, number, sum } from "../format.js";
import { here, href, withQuery, withSession } from "../route.js";
import { Command, Icon, State, Time, loaded } from "../ui.js";
import { Log } from "./logs.js";
import { executorLink } from "./tasks.js";

const ATTEMPTS_MAX = 10;
const WORST_FIRST = ["failed", "running", "waiting", "canceled", "skipped", "succeeded"];
const VERBS = { signal: "wait for", start: "start", continue: "continue as new" };

export const useSteps = (job, query) =>
  useData(query && withQuery(pathOf("jobs", job.id, "steps"), query), {
    topics: [`job:${job.id}`],
    everyMs: job.ended_at_ms ? Infinity : 3000,
    keeps: true,
  });

export const stateOf = (step) => (step.fold ? WORST_FIRST.find((state) => step.fold.counts[state]) : step.state);
/** Whether a plain call has failed in the process of its workflow, and was then retried as a task. */
export const hasMoved = (job, step) =>
  step.attempt > 1 && step.started_at_ms === step.began_at_ms && step.group !== job.groups[0].name;
export const sizeOf = (fold) => sum(Object.values(fold.counts));
export const describeCounts = (counts) =>
  WORST_FIRST.filter((state) => counts[state])
    .map((state) => `${number(counts[state])} ${state}`)
    .join(", ");

/** Return the name of a step as the function has written it, such as `transform` or `wait for approved`. */
export function nameOf({ kind, name, state }) {
  if (kind === "sleep" && name && state === "succeeded") return "timed out";
  if (["call", "job", "sleep"].includes(kind) && name) return name;
  return [VERBS[kind] ?? kind, name].filter(Boolean).join(" ");
}

/** Return the address that opens a step, or the list of the steps for which it stands. */
export function stepHref(job, step, isOpen = false) {
  if (step.fold) return href("jobs", job.id, { series: step.number });
  return here({ step: isOpen ? "" : step.number, attempt: "" });
}

export const StepName = ({ step }) =>
  html`<b>${nameOf(step)}</b>
    ${
      step.fold
        ? html` <span class="muted">× ${number(sizeOf(step.fold))}</span>`
        : step.arguments && html` <code class="muted" title=${step.arguments}>${step.arguments}</code>`
    }`;

/** A part of a call, such as its input. Long texts scroll. */
export const Part = ({ title, children }) => html`<div class="part"><h2>${title}</h2>${children}</div>`;
export const Text = ({ of }) => html`<pre tabindex="0">${of}</pre>`;

export const Failure = ({ message, traceback, children }) =>
  html`<${Part} title="Error">
    <p class="error lines">${message}</p>
    ${children}
    ${traceback && html`<pre class="traceback" tabindex="0"><span>${traceback}</span></pre>`}
  <//>`;

function Outcome({ step }) {
  if (step.state === "failed") return html`<${Failure} message=${step.error} traceback=${step.traceback} />`;
  if (step.state === "skipped")
    return html`<${Part} title="Skipped"><p>${capital(step.error)}, and this step needs its result.</p><//>`;
  if (step.due_at_ms) return html`<${Part} title="Ends"><p><${Time} ms=${step.due_at_ms} /></p><//>`;
  return step.result && html`<${Part} title="Result"><${Text} of=${step.result} /><//>`;
}

const describeAttempt = ({ executor, duration_ms, reason }) =>
  html`On ${executorLink(executor)}${duration_ms !== null && `, ${duration(duration_ms)}`}${reason && `: ${reason}`}`;

/** The output of the attempt in the address, or of the last one. */
function Output({ job, step, query }) {
  const { group, index } = step;
  const own = job.groups[0].name;
  const isListed = group !== own && job.groups.some((one) => one.name === group);
  const answer = useData(isListed && pathOf("jobs", job.id, `tasks/${group}/${index}`), {
    topics: [`grid:${job.id}/${group}`],
  });
  const attempts = answer.data?.attempts.filter((one) => (one.ended_at_ms ?? Infinity) >= step.began_at_ms) ?? [];
  if (!attempts.length) attempts.push({ group, index, attempt: step.attempt, outcome: step.state });
  if (hasMoved(job, step) && answer.data) attempts.unshift({ group: own, attempt: attempts[0].attempt - 1 });
  const chosen = attempts.find((one) => `${one.attempt}` === query.attempt) ?? attempts.at(-1);
  const isShared = chosen.group === own;
  const path = withQuery(pathOf("jobs", job.id, "logs"), {
    group: chosen.group,
    task: chosen.index,
    attempt: chosen.attempt,
  });
  const options = attempts
    .map((one, at) => [one === attempts.at(-1) ? "" : `${one.attempt}`, `Attempt ${at + 1}`])
    .slice(-ATTEMPTS_MAX);
  return html`<div class="toolbar">
      <h2>Log</h2>
      ${attempts.length > 1 && html`<${Chips} name="attempt" label="Attempt" options=${options} keepsPage />`}
      <p class="muted">
        ${chosen.executor && describeAttempt(chosen)}
        ${isShared && "The step ran in the process of the workflow, so this also has the output around it."}
      </p>
      <a class="last" href=${withSession(urlOf(path))} download="${job.id}-step-${step.number}.log">Download</a>
    </div>
    <${Log} key=${path} path=${path} query=${query} attempt=${chosen} />`;
}

const withLinks = (step) =>
  step.arguments
    .split(/(?<=<)step (\d+)/)
    .map((part, at) => (at % 2 ? html`<a href=${here({ step: part, attempt: "" })}>step ${part}</a>` : part));

function Details({ job, step, query }) {
  const hasLog = step.group && (step.started_at_ms || ["running", "succeeded", "failed"].includes(step.state));
  const facts = [
    step.line && html`<code>${step.line}</code>`,
    `began ${absolute(step.began_at_ms)}`,
    step.waited_ms > 0 && `waited ${duration(step.waited_ms)}`,
    step.ran_ms > 0 && `ran ${duration(step.ran_ms)}`,
    step.child && html`job <a href=${href("jobs", step.child)}>${step.child}</a>`,
  ];
  return html`<div class="title">
      <h2>Step ${step.number}: ${nameOf(step)}</h2>
      <div>${hasLog && html`<${Command} text="tiflow job logs ${job.id} --step ${step.number}" />`}</div>
    </div>
    <p class="pairs muted">
      <${State} of=${step.state} />${facts.filter(Boolean).map((fact) => html`<span>${fact}</span>`)}
    </p>
    <div class="parts">
      ${step.arguments && html`<${Part} title="Input"><${Text} of=${withLinks(step)} /><//>`}
      <${Outcome} step=${step} />
    </div>
    ${hasLog && html`<${Output} job=${job} step=${step} query=${query} />`}`;
}

/** The step in the address. */
export const Step = ({ job, query }) => html`<${OneStep} key=${query.step} job=${job} query=${query} />`;

function OneStep({ job, query }) {
  const answer = useSteps(job, { start: parseInt(query.step) || 1, page_size: 1 });
  const element = useRef();
  // a link may open a step that is far down the page
  useEffect(() => element.current.scrollIntoView({ block: "nearest" }), [Boolean(answer.data)]);
  const show = ({ steps: [step] }) =>
    `${step?.number}` === query.step
      ? html`<${Details} job=${job} step=${step} query=${query} />`
      : html`<p>${capital(`the job has no step ${query.step.slice(0, 20)}`)}. A retry may have removed it.</p>`;
  return html`<div class="step" ref=${element}>
    ${loaded(answer, show)}
    <a class="copy close" href=${here({ step: "", attempt: "" })} aria-label="Close the step">
      <${Icon} name="close" />
    </a>
  </div>`;
}
