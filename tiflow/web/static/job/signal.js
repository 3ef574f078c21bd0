// The form that sends a signal. A typed signal has the same inputs as the arguments of a function.
import { html } from "../vendor/preact.js";
import { get, pathOf, send } from "../api.js";
import { Parameter, argumentOf } from "../app/start.js";
import { confirm } from "../confirm.js";
import { toast, useStyle } from "../ui.js";

const PYTHON_WORDS = new Map(Object.entries({ True: "true", False: "false", None: "null" }));

/** Return the value of an untyped signal as JSON, by the rules of `tiflow job signal`. */
function untypedJson(text) {
  const meant = PYTHON_WORDS.get(text.trim());
  if (meant) throw new Error(`${text} is not JSON; write ${meant}, or "${text}" for the string`);
  if (!text) return "null";
  try {
    JSON.parse(text);
    return text;
  } catch (error) {
    if (/^[{["]/.test(text)) throw new Error(`the value is not valid JSON: ${error.message}`);
    return JSON.stringify(text);
  }
}

function typedJson({ value, fields }, values) {
  if (!fields.length) return argumentOf(value, values);
  const given = fields.map((field) => [JSON.stringify(field.name), argumentOf(field, values)]);
  return `{${given.filter(([, json]) => json).map((pair) => pair.join(":"))}}`;
}

function Value({ signal, values }) {
  if (!signal) return html`<label>Value: JSON or text (optional)<input name="value" autocomplete="off" /></label>`;
  const parameters = signal.fields.length ? signal.fields : [signal.value];
  return parameters.map((parameter) => html`<${Parameter} parameter=${parameter} values=${values} />`);
}

function Form({ signals, signal, values }) {
  useStyle("apps");
  return html`<div class="start">
    <datalist id="signal-names">${signals.map(({ name }) => html`<option value=${name} />`)}</datalist>
    <${Value} key=${signal?.name} signal=${signal} values=${values} />
  </div>`;
}

/** Return the typed signal for a name, which may end in a subject, as in "approval:42". */
function declaredSignal(name, signals) {
  const found = signals.find((one) => one.name === name);
  if (found || !name.includes(":")) return found;
  return declaredSignal(name.slice(0, name.lastIndexOf(":")), signals);
}

function ask(job, signals) {
  const awaited = job.explanations?.find((one) => one.signal)?.signal ?? "";
  const signalOf = ({ name = awaited }) => declaredSignal(name, signals);
  confirm({
    title: `Send a signal to ${job.id}?`,
    text: "The job receives the value when it waits for a signal with this name, now or later.",
    verb: "Send signal",
    fields: [
      { label: "Name", name: "name", defaultValue: awaited, required: true, maxlength: 128, list: "signal-names" },
    ],
    form: (values) => html`<${Form} signals=${signals} signal=${signalOf(values)} values=${values} />`,
    async run(values, key) {
      const signal = signalOf(values);
      const json = signal ? typedJson(signal, values) : untypedJson(values.value);
      const { uid } = await get(pathOf("jobs", job.id));
      if (uid !== job.uid) throw new Error(`this no longer applies: ${job.id} is now a different job`);
      const body = `{"name":${JSON.stringify(values.name)},"value":${json}}`;
      await send("POST", pathOf("jobs", job.id, "signal"), body, key);
      return `Sent ${values.name} to ${job.id}`;
    },
  });
}

export async function sendSignal(job) {
  try {
    const { signals } = await get(pathOf("jobs", job.id, "signal-types"));
    ask(job, signals);
  } catch ({ message }) {
    toast.value = `The signals of this job cannot be read: ${message}`;
  }
}
