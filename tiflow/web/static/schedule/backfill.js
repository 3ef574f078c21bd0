// Starts the runs of a schedule for past times, shows their progress, and stops them.
import { html, useEffect, useState } from "../vendor/preact.js";
import { pathOf, send } from "../api.js";
import { Action, confirm } from "../confirm.js";
import { capital, now, number, plural } from "../format.js";
import { Bar, Section, State } from "../ui.js";
import { inZone } from "./grid.js";

const DAY_MS = 86400000;
const TYPING_MS = 250;

const bodyOf = ({ start, end, concurrency = 1, gaps = "" }) => ({
  start,
  end,
  concurrency: Number(concurrency),
  only: gaps ? ["failed", "missing"] : [],
});

/** The masters count the times in a dry run. */
function Preview({ schedule: { name, timezone }, body }) {
  const [text, setText] = useState("");
  useEffect(() => {
    let isCurrent = true;
    const count = async () => {
      const { times_ms } = await send("POST", pathOf("schedules", name, "backfill"), { ...body, dry_run: true });
      if (!times_ms.length) return "This starts no runs, because no time in this range matches.";
      const [first, last] = [times_ms[0], times_ms.at(-1)].map((ms) => inZone(ms, timezone));
      return `This starts ${plural(times_ms.length, "run")}, for ${first === last ? first : `${first} to ${last}`}.`;
    };
    const show = (found) => isCurrent && setText(capital(found));
    const timer = setTimeout(() => count().then(show, (error) => show(error.message)), TYPING_MS);
    setText("Counting the runs…");
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [JSON.stringify(body)]);
  return html`<p role="status"><b>${text}</b></p>`;
}

function backfill(schedule) {
  const { name, timezone, overlap } = schedule;
  const [start, end] = [7, 0].map((days) => inZone(now.peek() - days * DAY_MS, timezone).slice(0, 10));
  const concurrency = { label: "Runs at a time", name: "concurrency", type: "number", min: 1, defaultValue: 1 };
  const order = overlap === "allow" ? "" : " The schedule allows only one run at a time.";
  confirm({
    title: `Backfill ${name}?`,
    text: `Each past time in the range gets a new run, the oldest first. Dates are in ${timezone}.${order}`,
    verb: "Start backfill",
    fields: [
      { label: "First day or time", name: "start", defaultValue: start, required: true },
      { label: "Last day or time", name: "end", defaultValue: end, required: true },
      ...(overlap === "allow" ? [concurrency] : []),
      { label: "Only times that have failed or had no run", name: "gaps", type: "checkbox", defaultChecked: true },
    ],
    form(values) {
      const body = bodyOf("start" in values ? values : { start, end, gaps: "on" });
      return html`<${Preview} schedule=${schedule} body=${body} />`;
    },
    async run(values, key) {
      const { times_ms } = await send("POST", pathOf("schedules", name, "backfill"), bodyOf(values), key);
      return `The backfill starts ${plural(times_ms.length, "run")}`;
    },
  });
}

const stop = (name) =>
  confirm({
    title: `Stop the backfill of ${name}?`,
    text: "It starts no more runs. Runs that have started continue.",
    verb: "Stop backfill",
    isDangerous: true,
    async run() {
      await send("DELETE", pathOf("schedules", name, "backfill"));
      return "Stopped the backfill";
    },
  });

export const BackfillAction = ({ schedule }) =>
  html`<${Action} needs="submitter" text="Backfill" onClick=${() => backfill(schedule)} />`;

export function BackfillProgress({ schedule: { name, timezone, backfill: progress } }) {
  const { state, total, started, running, concurrency, next_at_ms, error } = progress;
  const counts = `${number(started)} of ${plural(total, "run")} started`;
  if (state === "ended") return null; // the grid shows how its runs have ended
  if (state === "stopped") {
    return html`<p><${State} of="canceled">The last backfill was stopped with ${counts}. ${capital(error)}<//></p>`;
  }
  const action = next_at_ms && html`<${Action} needs="submitter" text="Stop" onClick=${() => stop(name)} />`;
  return html`<${Section} title="Backfill" aside=${action}>
    <div class="card padded backfill">
      <${Bar} parts=${{ off: started - running, run: running }} total=${total} />
      <p>
        ${counts}, ${running} of at most ${concurrency} running.
        ${next_at_ms && ` The next is for ${inZone(next_at_ms, timezone)}.`}${" "}
        <span class="error">${capital(error)}</span>
      </p>
    </div>
  <//>`;
}
