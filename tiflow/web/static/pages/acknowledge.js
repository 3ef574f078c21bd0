// Takes failures out of "Needs attention". Each request names the revision that the user has seen, so that a failure
// that happens while the dialog is open stays.
import { hasRole, pathOf, send } from "../api.js";
import { confirm } from "../confirm.js";

const EFFECT = "Later failures show again. Nothing is retried, canceled or deleted.";

function acknowledgeAll(revision) {
  const executors = hasRole("operator") ? ", and all lost executors," : "";
  confirm({
    title: "Acknowledge all failures?",
    text: `All failures so far in your projects${executors} leave this list for everybody, also those that are not
      shown. ${EFFECT} Conditions that last, such as a job that waits, stay until their cause is removed.`,
    verb: "Acknowledge all",
    async run() {
      await send("POST", "overview/acknowledge-all", { revision });
      return "Acknowledged all failures";
    },
  });
}

/** Without a name, this acknowledges all failures. */
export function acknowledge({ kind, name, state, revision }) {
  if (!name) return acknowledgeAll(revision);
  confirm({
    title: `Acknowledge ${name}?`,
    text: `It leaves this list for everybody. ${EFFECT}`,
    verb: "Acknowledge",
    async run() {
      if (kind === "executor") await send("POST", pathOf("executors", name, "acknowledge"), { revision });
      else await send("POST", "overview/acknowledge", { name, state, revision });
      return `Acknowledged ${name}`;
    },
  });
}
