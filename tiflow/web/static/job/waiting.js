// Why the tasks of a job wait.
import { html } from "../vendor/preact.js";
import { capital, number } from "../format.js";
import { href } from "../route.js";
import { State, Table } from "../ui.js";

const Condition = ({ name, wants, removes, leaves }) =>
  html`<${State} of=${removes && !leaves ? "failed" : "succeeded"}>
    ${name === "connected" ? "to be connected and healthy" : wants}
  <//>`;

function Conditions({ filters }) {
  const columns = [
    ["An executor needs", "wrap", (filter) => html`<${Condition} ...${filter} />`],
    ["Excluded", "w2 number", (filter) => number(filter.removes)],
    ["Left", "w2 number", (filter) => number(filter.leaves)],
  ];
  const rows = filters.filter((one) => one.leaves || one.removes);
  return html`<${Table} label="Conditions" columns=${columns} rows=${rows} />`;
}

const LimitReason = ({ reason, name, project }) =>
  html`${capital(reason)}. <a href=${href("limits", "", { name, project })}>Open limit ${name}</a>`;

export function Explanation({ job, group }) {
  const groups = job.explanations.filter((each) => each.waiting); // what the job master waits for has a banner
  const one = groups.find((each) => each.group === group?.name) ?? groups[0];
  if (!one) return null;
  // the steps of a workflow are in many groups, which may wait for different limits
  const byLimit = new Map([...groups, one].map((each) => [each.limit, each]));
  const others = [...byLimit.values()].filter((each) => each.limit && each !== one);
  const line = ({ group, reason, limit }) =>
    limit
      ? html`<p><${LimitReason} reason=${reason} name=${limit} project=${job.project} /></p>`
      : html`<p><b>${group}:</b> ${reason}</p>`;
  return html`${line(one)}
    ${!one.held && one.executors > 0 && html`<${Conditions} filters=${one.filters} />`}
    ${others.map(line)}`;
}
