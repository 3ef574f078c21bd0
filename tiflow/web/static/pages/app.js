// An app: how are its functions doing, which version is current, and what still runs on the others?
import { html } from "../vendor/preact.js";
import { pathOf, send, useData } from "../api.js";
import { LIVE, Rules, measured, rate, stateOf } from "../app/parts.js";
import { Action, confirm } from "../confirm.js";
import { paged, unseen } from "../controls.js";
import { bytes, capital, number, plural, timeOfDay } from "../format.js";
import { href } from "../route.js";
import { Heading, Name, Project, Section, State, Table, Time, loaded, toast, useStyle } from "../ui.js";

const CHANGES_MAX = 12;

function Changes({ changes }) {
  const line = ({ action, kind, name, detail }) =>
    html`<li>${capital(action)} ${kind} <b>${name}</b>${detail && html`<span class="muted">: ${detail}</span>`}</li>`;
  return html`<ul class="changes">
    ${changes.slice(0, CHANGES_MAX).map(line)}
    ${changes.length > CHANGES_MAX && html`<li>${plural(changes.length - CHANGES_MAX, "more change")}</li>`}
  </ul>`;
}

/** `replaces` makes the request fail if someone has deployed since the dialog was opened. */
async function rollBack(app, version) {
  const path = pathOf("apps", app.name, "rollback");
  const body = { version, replaces: app.revision };
  try {
    const { changes, warnings = [] } = await send("POST", path, { ...body, dry_run: true });
    confirm({
      title: `Roll ${app.name} back to ${version}?`,
      text: [
        "New and waiting calls will use this version. Workflows that have started keep their own version.",
        ...warnings.map((warning) => `${warning}.`),
      ].join(" "),
      verb: "Roll back",
      form: () => html`<${Changes} changes=${changes} />`,
      async run(_, key) {
        await send("POST", path, body, key);
        return `Version ${version} of ${app.name} is current`;
      },
    });
  } catch ({ message }) {
    toast.value = `Cannot roll back: ${message}`;
  }
}

const PAUSE = {
  verb: "Pause",
  done: "Paused",
  effect: "Running calls finish. New calls and scheduled runs are accepted, and wait until you resume the app.",
};
const RESUME = { verb: "Resume", done: "Resumed", effect: "Waiting calls may start again." };

function PauseOrResume({ app: { name, paused } }) {
  const { verb, done, effect } = paused ? RESUME : PAUSE;
  async function run(_, key) {
    await send("POST", pathOf("apps", name, verb.toLowerCase()), {}, key);
    return `${done} ${name}`;
  }
  const onClick = () => confirm({ title: `${verb} ${name}?`, text: effect, verb, run });
  return html`<${Action} needs="submitter" text=${verb} of=${name} onClick=${onClick} />`;
}

function Functions({ app }) {
  const name = (one) =>
    html`<div class="function">
      <${Name} href=${href("functions", `${app.name}/${one.name}`)} text=${one.name} />
      ${one.kind === "workflow" && html`<span class="muted">workflow</span>`}
      <${Rules} app=${app.name} of=${one} />
    </div>`;
  const failed = ({ stats }) => html`<span class=${stats?.failed ? "error" : ""}>${number(stats?.failed)}</span>`;
  const columns = [
    ["Function", "wrap", name],
    ["Calls/s", "w1 number", (one) => rate(one.stats?.per_s)],
    ["Succeeded", "w2 number wide", (one) => number(one.stats?.succeeded)],
    ["Failed", "w1 number", failed],
    ["Queued", "w2 number", (one) => number(one.queued)],
    ["Wait, p95", "w2 number wide", (one) => measured(one.stats, "wait_p95_ms")],
    ["Run, p95", "w2 number wide", (one) => measured(one.stats, "run_p95_ms")],
  ];
  const stats = app.functions[0]?.stats;
  const table = (rows) =>
    html`<${Table} label="Functions" columns=${columns} rows=${rows} id=${(one) => one.name} />`;
  const aside = stats ? `Counted since ${timeOfDay(stats.from_ms)}` : "No call statistics without a leader";
  return html`<${Section} title="Functions" aside=${aside}>${paged(app.functions, table)}<//>`;
}

function Versions({ app }) {
  const action = ({ id }) => {
    if (id === app.version) return html`<${State} of="active">Current<//>`;
    return html`<${Action} needs="submitter" text="Roll back" of="to ${id}" onClick=${() => rollBack(app, id)} />`;
  };
  const columns = [
    ["Version", "", (one) => html`<code>${one.id}</code>`],
    ["Deployed", "w3 muted wide", (one) => html`<${Time} ms=${one.deployed_at_ms} />`],
    ["By", "w4 muted wide", (one) => one.by || "–"],
    ["Size", "w2 number muted wide", (one) => bytes(one.size_bytes)],
    ["Active jobs", "w3 number", (one) => number(one.jobs)],
    [unseen("Status"), "w4 number buttons", action],
  ];
  return html`<${Section} title="Versions">
    <${Table} label="Versions" columns=${columns} rows=${app.versions} id=${(one) => one.id} />
  <//>`;
}

function Details({ app }) {
  return html`<p class="byline">
      <span>Version <code>${app.version}</code></span>
      <span>Deployed <${Time} ms=${app.versions[0].deployed_at_ms} /></span>
      <${Project} name=${app.project} />
      <span>${plural(app.jobs, "active job")}</span>
      <span>${plural(app.running, "running call")}</span>
    </p>
    <${Functions} app=${app} />
    <${Versions} app=${app} />`;
}

export default function App({ name }) {
  useStyle("apps");
  const answer = useData(pathOf("apps", name), LIVE);
  const state = answer.data?.paused ? stateOf(answer.data) : undefined;
  return html`<${Heading} parent="apps" title=${name} state=${state} command="tiflow app get ${name}">
      ${answer.data && html`<${PauseOrResume} app=${answer.data} />`}
    <//>
    ${loaded(answer, (app) => html`<${Details} app=${app} />`)}`;
}
