// The page that replaces all others while the master does not accept the browser.
import { html, useEffect, useState } from "./vendor/preact.js";
import { logIn, whoIs } from "./api.js";
import { capital } from "./format.js";
import { refusal } from "./browser.js";
import { SSO_URL, href, route, sessionKey, ssoAnswer } from "./route.js";
import { beginSso, finishSso, isAtSsoUrl } from "./sso.js";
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

const Refusal = ({ message, onRetry }) =>
  html`<div class="sso">
    <h1>No access</h1>
    <div role="alert">${message.split(". ").map((sentence) => html`<p>${capital(sentence)}.</p>`)}</div>
    <button class="button primary run" onClick=${() => onRetry(false)}>Try again</button>
    <button class="button" onClick=${() => onRetry(true)}>Use another account</button>
  </div>`;

/** The provider returns to one address, and only a page at that address can keep the secret of the login. */
const SsoButton = ({ isBusy, onClick }) =>
  isAtSsoUrl
    ? html`<button class="button primary run" aria-disabled=${isBusy} onClick=${onClick}>
        Log in with single sign-on
      </button>`
    : html`<a class="button primary run" href=${SSO_URL + location.hash}>Go to single sign-on</a>`;

function SingleSignOn({ note }) {
  const [{ isBusy, error }, setState] = useState({ isBusy: Boolean(ssoAnswer) });
  const fail = (error) => setState({ error });
  const begin = (asksAgain) => {
    if (isBusy) return;
    setState({ isBusy: true });
    beginSso(asksAgain).catch(fail);
  };
  useEffect(() => {
    if (ssoAnswer) finishSso().catch(fail);
    // the Back button restores the page as it was when the browser left for the provider
    addEventListener("pageshow", ({ persisted }) => persisted && setState({}));
  }, []);
  if (error?.status === 403) return html`<${Refusal} message=${error.message} onRetry=${begin} />`;
  return html`<div class="sso">
    <h1>${isBusy ? "Logging in…" : "Log in"}</h1>
    <${Note}>${!error && !isBusy && note}<//>
    ${error && html`<p class="error" role="alert">${capital(error.message)}</p>`}
    <${SsoButton} isBusy=${isBusy} onClick=${() => begin(false)} />
  </div>`;
}

function Account({ name, role, projects }) {
  const scope = projects?.length ? ` in ${projects.join(", ")}` : "";
  return html`<strong>${name}</strong> (${role}${scope})`;
}

/** A session may expire before its token, so the times do not count. */
const accountOf = ({ name, kind, role, projects }) => JSON.stringify([name, kind, role, projects]);

const SwitchAccount = ({ current, offered, onAccept }) =>
  html`<div class="sso">
    <h1>Switch accounts?</h1>
    <div role="alert">
      <p>You are logged in as <${Account} ...${current} />.</p>
      <p>This link logs you in as <${Account} ...${offered} />. Switch only if you trust its sender.</p>
    </div>
    <button class="button primary run" onClick=${() => location.reload()}>Stay logged in</button>
    <button class="button" onClick=${onAccept}>Switch accounts</button>
  </div>`;

export default function Login({ cluster }) {
  const [{ isBusy, error, question }, setState] = useState({});
  const { page, query } = route.value;
  const fail = ({ message }) => setState({ error: capital(message) });
  const attempt = (token) => {
    setState({ isBusy: true });
    logIn(token.trim()).catch(fail);
  };
  // Any site can open a link with its own token, and would then see what the user submits.
  const followLink = async (token) => {
    setState({ isBusy: true });
    const current = await whoIs();
    if (!current) return attempt(token);
    const offered = await whoIs(token);
    if (accountOf(offered) === accountOf(current)) return location.reload();
    setState({ question: { current, offered, onAccept: () => attempt(token) } });
  };
  useEffect(() => {
    if (page !== "login" || (ssoAnswer && !query.token)) return;
    // the token must not stay in the address
    history.replaceState(null, "", query.job ? href("jobs", query.job) : "#/");
    if (query.token) followLink(query.token).catch(fail);
  }, [query]);
  const submit = (event) => {
    event.preventDefault();
    if (!isBusy) attempt(event.target.token.value);
  };
  const hasEnded = sessionKey && refusal.value && !error;
  const reason = /expired|revoked/.test(refusal.value) ? `: ${refusal.value}` : "";
  const note = hasEnded && `You were logged out${reason}.`;
  const withToken = html`<form onSubmit=${submit}>
      ${!SSO_URL && html`<h1>Log in</h1><${Note}>${note}<//>`}
      <label>Token<input name="token" type="password" placeholder="tf_…" required autofocus=${!SSO_URL} /></label>
      ${error && html`<p class="error" role="alert">${error}</p>`}
      <button class="button ${SSO_URL ? "" : "primary run"}" aria-disabled=${isBusy}>Log in</button>
    </form>
    <section><h2>Where to find a token</h2><${Sources} /></section>`;
  const withSso = html`<${SingleSignOn} note=${note} />
    <details open=${Boolean(error) || null}><summary>Log in with a token</summary>${withToken}</details>`;
  const form = SSO_URL ? withSso : withToken;
  return html`<main class="login">
    <p class="brand"><img src="static/icon.svg" alt="" />tiflow <span>${cluster}</span></p>
    <div class="card">${question ? html`<${SwitchAccount} ...${question} />` : form}</div>
  </main>`;
}
