// Sends a signal to a workflow.
import { get, pathOf, send } from "../api.js";
import { confirm } from "../confirm.js";

/** As in `tiflow job signal`. */
function valueOf(text) {
  try {
    return JSON.parse(text || "null");
  } catch (error) {
    if (/^[{["]/.test(text)) throw new Error(`the value is not valid JSON: ${error.message}`);
    return text;
  }
}

export function sendSignal(job) {
  const awaited = job.explanations?.find((one) => one.signal)?.signal;
  confirm({
    title: `Send a signal to ${job.id}?`,
    text: "The job gets the value when it waits for a signal with this name, now or later.",
    verb: "Send signal",
    fields: [
      { label: "Name", name: "name", defaultValue: awaited ?? "", required: true, maxlength: 128 },
      { label: "Value: JSON or text (optional)", name: "value" },
    ],
    async run({ name, value }, key) {
      const { uid } = await get(pathOf("jobs", job.id));
      if (uid !== job.uid) throw new Error(`this no longer applies: ${job.id} is another job by now`);
      await send("POST", pathOf("jobs", job.id, "signal"), { name, value: valueOf(value) }, key);
      return `Sent ${name} to ${job.id}`;
    },
  });
}
