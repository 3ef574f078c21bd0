import { html } from "../vendor/preact.js";
import { Heading } from "../ui.js";

export default () => html`<${Heading} title="Apps" />`;
