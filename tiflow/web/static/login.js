// The page that replaces all others while the master does not accept the browser.
import { html, useEffect, useState } from "./vendor/preact.js";
import { logIn } from "./api.js";
import { capital } from "./format.js";
import { refusal } from "./browser.js";
import { href, route, sessionKey } from "./route.js";
import { Command, Note } from "./ui.js";

const Sources = () =>
  html`<dl>
    <dt>On your own machine</dt>
    <dd>Run <code>tiflow ui</code>, or open the address that <code>tiflow dev</code> printed.</dd>
    <dt>In a new cluster</dt>
    <dd>Each master stores a token in the file <code>admin-token</code> in its data directory.</dd>
    <dt>From an administrator</dt>
    <dd><${Command} text="tiflow token create NAME --role viewer" /></dd>
  </dl>`;

export default function Login({ cluster }) {
  const [{ isBusy, error }, setState] = useState({});
  const { page, query } = route.value;
  const attempt = (token) => {
    setState({ isBusy: true });
    logIn(token.trim()).catch(({ message }) => setState({ error: capital(message) }));
  };
  useEffect(() => {
    if (page !== "login") return;
    // the token must not stay in the address
    history.replaceState(null, "", query.job ? href("jobs", query.job) : "#/");
    if (query.token) attempt(query.token);
  }, [query]);
  const submit = (event) => {
    event.preventDefault();
    if (!isBusy) attempt(event.target.token.value);
  };
  const hasEnded = sessionKey && refusal.value && !error;
  const reason = /expired|revoked/.test(refusal.value) ? `: ${refusal.value}` : "";
  return html`<main class="login">
    <p class="brand"><img src="static/icon.svg" alt="" />tiflow <span>${cluster}</span></p>
    <div class="card">
      <form onSubmit=${submit}>
        <h1>Log in</h1>
        <${Note}>${hasEnded && `You were logged out${reason}.`}<//>
        <label>Token<input name="token" type="password" placeholder="tf_…" required autofocus /></label>
        ${error && html`<p class="error" role="alert">${error}</p>`}
        <button class="button primary run" aria-disabled=${isBusy}>Log in</button>
      </form>
      <section><h2>Where to find a token</h2><${Sources} /></section>
    </div>
  </main>`;
}
