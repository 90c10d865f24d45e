// Sends requests to this page's server, and polls it.

// An overloaded server queues a request for up to 5 s.
const ANSWER_MAX_MS = 15000;
// A retry may wait for the registry.
const WRITE_MAX_MS = 40000;
const TOKEN = "token";

/** A failed request. `status` is 0 if there was no response. */
export class Failure extends Error {
  constructor(message, status) {
    super(message);
    this.status = status;
  }
}

// The token lives as long as the tab. It is no cookie, so no other page can make the browser send it.
export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;
export const forgetToken = () => sessionStorage.removeItem(TOKEN);
export const keepToken = (token) => sessionStorage.setItem(TOKEN, token.trim());

/** Move a token from `#token=` out of the address bar. Returns whether there was one. */
export function takeTokenFromAddress() {
  const token = /^#token=([!-~]+)$/.exec(location.hash)?.[1];
  if (!token) return false;
  keepToken(token);
  history.replaceState(null, "", location.pathname);
  return true;
}

/** Send a GET, or a POST of `body`, and return the JSON. `path` is relative to the server's root. Throws Failure. */
export async function ask(path, { query = [], headers = {}, body } = {}) {
  const url = new URL(`../${path}`, location.href);
  url.search = new URLSearchParams(query.filter(([, value]) => value !== null && value !== undefined));
  let response, answer;
  try {
    response = await fetch(url, {
      method: body ? "POST" : "GET",
      body: body && JSON.stringify(body),
      headers: {
        Accept: "application/json",
        ...(body && { "Content-Type": "application/json" }),
        ...(hasToken() && { "X-Auth-Token": sessionStorage.getItem(TOKEN) }),
        ...headers,
      },
      cache: "no-store",
      signal: AbortSignal.timeout(body ? WRITE_MAX_MS : ANSWER_MAX_MS),
    });
    answer = await response.json();
  } catch {
    if (!response || response.ok) throw new Failure(`${location.host} does not respond`, 0);
  }
  if (response.ok) return answer;
  const message = answer?.error?.message ?? answer?.message ?? `${location.host} returned ${response.status}`;
  throw new Failure(message, response.status);
}

/** Runs `work` periodically, never twice at once, and not while the page is hidden. */
export class Poller {
  #wake = () => {};
  #isDue = false;
  #isStopped = false;

  constructor(pauseMs, work) {
    document.addEventListener("visibilitychange", () => this.now());
    this.#run(pauseMs, work);
  }

  now() {
    this.#isDue = true;
    this.#wake();
  }

  stop() {
    this.#isStopped = true;
  }

  async #run(pauseMs, work) {
    await null; // the owner's constructor ends first
    while (!this.#isStopped) {
      this.#isDue = false;
      if (!document.hidden) await work().catch(reportError);
      if (this.#isDue) continue;
      await new Promise((resolve) => {
        this.#wake = resolve;
        setTimeout(resolve, pauseMs);
      });
    }
  }
}
