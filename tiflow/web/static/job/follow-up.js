// What has followed the end of a job: a notification, or a job of the user.
import { html } from "../vendor/preact.js";
import { capital, plural } from "../format.js";
import { href, taskHref } from "../route.js";
import { Section, State } from "../ui.js";

const DELIVERY = { succeeded: "Delivered", failed: "Not delivered", running: "Being delivered" };

export function FollowUp({ id, state, reason, is_notification, attempts, group }) {
  const details = reason && html`<p class="muted">${capital(reason)}</p>`;
  if (!is_notification) {
    return html`<${Section} title="Follow-up">
      <p>${id && html`<a href=${href("jobs", id)}>${id}</a>`} <${State} of=${state} /></p>
      ${details}
    <//>`;
  }
  return html`<${Section} title="Notification">
    <div class="card padded">
      <p>
        <${State} of=${state}>${DELIVERY[state]}<//> · ${plural(attempts, "attempt")}
        ${attempts > 0 && html` · <a href=${taskHref(id, group, 0)}>Log of the delivery</a>`}
      </p>
      ${details}
    </div>
  <//>`;
}
