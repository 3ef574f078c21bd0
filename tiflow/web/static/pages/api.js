// The reference of the REST API, made from its OpenAPI document.
import { html, useEffect, useState } from "../vendor/preact.js";
import { request } from "../api.js";
import { Field } from "../controls.js";
import { capital } from "../format.js";
import { Command, Heading, Section, loaded } from "../ui.js";

const nameOf = (reference) => reference.split("/").at(-1);
const withCode = (text = "") => text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));
const typesIn = (schema) => [...new Set(JSON.stringify(schema).match(/#\/components\/schemas\/[^"]+/g)?.map(nameOf))];

function typeOf(schema, schemas) {
  const values = (schema.$ref ? schemas[nameOf(schema.$ref)] : schema).enum;
  if (values) return values.map((one) => JSON.stringify(one)).join(" | ");
  if (schema.anyOf) return schema.anyOf.map((one) => typeOf(one, schemas)).join(" | ");
  return schema.$ref ? nameOf(schema.$ref) : schema.items ? `list of ${typeOf(schema.items, schemas)}` : (schema.type ?? "any");
}

/** Makes its content only when it is opened. */
function Folded({ summary, content }) {
  const [isOpen, setOpen] = useState(false);
  return html`<details onToggle=${(event) => setOpen(event.target.open)}><summary data-row>${summary}</summary>${isOpen && html`<div>${content()}</div>`}</details>`;
}

const Fields = ({ fields, schemas }) =>
  html`<dl>${fields.map(({ name, schema, required, description = schema.description }) => html`<dt><code>${name}</code></dt>
    <dd>
      <span class="muted">${typeOf(schema, schemas)}${required && ", required"}${schema.default && `${schema.default}` ? `, default ${JSON.stringify(schema.default)}` : ""}</span>
      <p>${withCode(description)}</p><${Types} of=${schema} schemas=${schemas} />
    </dd>`)}</dl>`;

const Types = ({ of, schemas }) =>
  typesIn(of).filter((type) => schemas[type].properties).map((type) => {
    const { description, properties, required = [] } = schemas[type];
    const fields = Object.entries(properties).map(([name, schema]) => ({ name, schema, required: required.includes(name) }));
    return html`<${Folded} summary=${type} content=${() => html`<p>${withCode(description)}</p><${Fields} fields=${fields} schemas=${schemas} />`} />`;
  });

function Operation({ method, path, summary, parameters, requestBody, responses, schemas }) {
  const body = requestBody && ` --json '${JSON.stringify(schemas[typesIn(requestBody)[0]].examples?.[0] ?? {})}'`;
  const url = new URL(`.${path.replace(/{(\w+)}/g, (_, name) => name.toUpperCase())}`, location.href);
  const answer = responses[200]?.content ?? {};
  return html`<${Folded} summary=${html`<b>${method}</b><code>${path.replace("/api/v1/", "")}</code><span class="muted">${summary}</span>`} content=${() => html`
    <${Command} text="curl ${method === "GET" ? "" : `-X ${method} `}${url}${body ?? ""}" />
    ${parameters.length > 0 && html`<h3>Parameters</h3><${Fields} fields=${parameters} schemas=${schemas} />`}
    ${requestBody && html`<h3>Body</h3><${Types} of=${requestBody} schemas=${schemas} />`}
    <h3>Answer: ${Object.keys(answer).join(", ") || "none"}</h3><${Types} of=${answer} schemas=${schemas} />
    <h3>Errors: ${Object.keys(responses).filter((status) => +status >= 400).join(", ")}</h3><${Types} of=${responses[400]} schemas=${schemas} />`} />`;
}

export default function Api({ query }) {
  const [answer, setAnswer] = useState({});
  useEffect(() => void request("openapi.json").then((response) => response.json()).then((data) => setAnswer({ data, readAtMs: Date.now() }), (error) => setAnswer({ error })), []);
  return html`<${Heading} title="REST API"><${Field} name="q" label="Filter routes" /><a class="button" href="openapi.json">openapi.json</a><//>
    ${loaded(answer, ({ paths, components }) => {
      const all = Object.entries(paths).flatMap(([path, methods]) => Object.entries(methods).map(([method, one]) => ({ ...one, path, method: method.toUpperCase() })));
      const shown = all.filter((one) => `${one.method} ${one.path} ${one.summary}`.toLowerCase().includes(query.q?.toLowerCase() ?? ""));
      const groups = Map.groupBy(shown, ({ tags: [tag] }) => (["jobs", "schedules", "projects", "executors"].includes(tag) ? tag : "cluster"));
      return [...groups].map(([tag, operations]) => html`<${Section} title=${capital(tag)} aside="Below /api/v1/">
        <div class="card reference">${operations.map((one) => html`<${Operation} key=${one.operationId} ...${one} schemas=${components.schemas} />`)}</div>
      <//>`);
    })}`;
}
