// The Raft group. This page needs no leader.
import { html } from "../vendor/preact.js";
import { send, useData } from "../api.js";
import { Action, confirm } from "../confirm.js";
import { Facts } from "../controls.js";
import { absolute, bytes, capital, duration, number } from "../format.js";
import { Copy, Heading, Section, State, Table, Time, loaded } from "../ui.js";

const handOver = (to, leader) =>
  confirm({
    title: `Make ${to.name} the leader?`,
    text: `${leader.name} steps down. Scheduling pauses for a moment, and running tasks continue.`,
    verb: "Hand over",
    run: () => send("POST", "leader/resign", { to: to.address }).then(({ term }) => `${to.name} is the leader of term ${term}`),
  });

const snapshot = () =>
  confirm({
    title: "Write a snapshot?",
    text: `The master at ${location.host} saves its state and shortens its log. Jobs are not affected.`,
    verb: "Write snapshot",
    run: () => send("POST", "raft/snapshot").then(({ index }) => `The snapshot covers the log up to entry ${number(index)}`),
  });

function Master({ one, leader }) {
  const peer = leader?.peers.find(({ name }) => name === one.name || name === one.address);
  const contact = ["Last contact", one === leader ? "–" : peer?.last_contact_ms == null ? "unknown" : `${duration(peer.last_contact_ms)} ago`];
  const facts = [
    ["Address", one.address],
    ["Term", one.term],
    ["Entries behind", one === leader ? "–" : number(peer?.lag)],
    contact,
    ["Applied", `${number(one.applied_index)} of ${number(one.last_index)}`],
    ["Log", bytes(one.log_bytes)],
    ["Snapshot", one.snapshot_age_s === null ? "none yet" : `${duration(1000 * one.snapshot_age_s, true)} ago`],
    ["Disk", html`<span class=${one.disk === "ok" ? "" : "error"}>${one.disk !== "ok" && `${one.disk}: `}${bytes(one.disk_free_bytes)} free</span>`],
    ["Version", one.version],
  ];
  const trouble = (one.error.match(/connection refused|deadline exceeded|no route to host/i)?.[0] ?? one.error) || one.differs || (one.learner ? "it has lost its data, and votes again when it has caught up" : "");
  return html`<li class="card padded" aria-current=${one === leader}>
    <div class="title"><span class="name"><h2>${one.name}</h2><${Copy} text=${one.name} /></span><${State} of=${one.error || one.leader ? one.role : "degraded"}>${capital(one.role)}<//></div>
    <${Facts} rows=${one.error ? [facts[0], contact] : facts} />
    ${trouble && html`<p class="error">${capital(trouble)}</p>`}
    ${leader && one !== leader && !trouble && html`<${Action} text="Hand over" of="to ${one.name}" onClick=${() => handOver(one, leader)} />`}
  </li>`;
}

function Leaders({ masters }) {
  // a master that was down has learned of a leader later than the others
  const seen = masters.flatMap((one) => one.leaders).sort((a, b) => b[0] - a[0] || b[2] - a[2]);
  const rows = [...new Map(seen.map(([term, name, ms]) => [term, { term, name, ms }])).values()];
  const columns = [
    ["Term", "w1", (row) => row.term],
    ["Leader", "", (row) => html`<b>${masters.find((one) => one.address === row.name)?.name ?? row.name}</b>`],
    ["Time", "w6 number muted wide", (row) => absolute(row.ms)],
    ["Elected", "w3 number muted", (row) => html`<${Time} ms=${row.ms} />`],
  ];
  return rows.length > 0 && html`<${Section} title="Leaders" aside="As far as the running masters remember"><${Table} label="Leaders" columns=${columns} rows=${rows} /><//>`;
}

export default function Masters() {
  return html`<${Heading} title="Masters" command="tiflow raft status"><${Action} text="Snapshot" onClick=${snapshot} /><//>
    ${loaded(useData("masters", { topics: ["revision"], everyMs: 2000 }), ({ masters }) => {
      const leader = masters.filter((one) => one.is_leader).sort((a, b) => b.term - a.term)[0];
      return html`<ul class="cards">${masters.map((one) => html`<${Master} key=${one.address} one=${one} leader=${leader} />`)}</ul><${Leaders} masters=${masters} />`;
    })}`;
}
