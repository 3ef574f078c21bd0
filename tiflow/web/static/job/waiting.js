// Why the tasks of a job wait.
import { html } from "../vendor/preact.js";
import { number } from "../format.js";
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

export function Explanation({ job, group }) {
  const groups = job.explanations.filter((each) => each.waiting); // what the job master waits for has a banner
  const one = groups.find((each) => each.group === group?.name) ?? groups[0];
  if (!one) return null;
  return html`<p><b>${one.group}:</b> ${one.reason}</p>
    ${!one.held && one.executors > 0 && html`<${Conditions} filters=${one.filters} />`}`;
}
