// Takes failures out of "Needs attention". Each request names the revision that the user has seen, so that a failure
// that happens while the dialog is open stays.
import { hasRole, pathOf, send } from "../api.js";
import { confirm } from "../confirm.js";

const EFFECT = "New failures will still appear. Nothing is retried, canceled or deleted.";

function acknowledgeAll(revision) {
  const executors = hasRole("operator") ? ", and all lost executors," : "";
  confirm({
    title: "Acknowledge all failures?",
    text: `All failures so far in your projects${executors} are removed from this list for all users, even if not
      shown here. ${EFFECT} Ongoing problems, such as a waiting job, stay until their cause is fixed.`,
    verb: "Acknowledge all",
    async run() {
      await send("POST", "overview/acknowledge-all", { revision });
      return "Acknowledged all failures";
    },
  });
}

/** Without a name, this acknowledges all failures. */
export function acknowledge({ kind, name, state, revision, similar }) {
  if (!name) return acknowledgeAll(revision);
  const subject = similar?.count > 1 ? `${name} and all earlier failures like it` : name;
  confirm({
    title: `Acknowledge ${subject}?`,
    text: `This removes it from the list for all users. ${EFFECT}`,
    verb: "Acknowledge",
    async run() {
      if (kind === "executor") await send("POST", pathOf("executors", name, "acknowledge"), { revision });
      else await send("POST", "overview/acknowledge", { name, state, revision });
      return `Acknowledged ${subject}`;
    },
  });
}
