// Calls to the server of this page: a member, or `decklog ui`. There are no cookies, so other sites have no rights.

/** gRPC's status codes. */
export const INVALID = 3;
export const DENIED = 7;
export const OUT_OF_RANGE = 11;
export const UNIMPLEMENTED = 12;
export const UNAVAILABLE = 14;
export const UNAUTHENTICATED = 16;

const NEEDS_LOGIN = /(user name is empty|invalid auth token|revision of auth store is old)$/;
/** The errors of a member's login when most members are down. */
const NO_QUORUM = /no leader|request timed out/;
const QUORUM_HINT = "Logging in requires quorum. Run decklog doctor to see which members are down.";

export class ApiError extends Error {
  /** @param {string} message */
  constructor(message, code = 0) {
    super(message);
    this.code = code;
  }
}

export const session = {
  /** The endpoints of `decklog ui`, or the source of `decklog open`. Empty if a member serves the page. */
  endpoints: /** @type {string[]} */ ([]),
  user: "",
  /** `decklog ui --read-only` refuses all writes, so the page offers none. */
  isReadOnly: false,
  /** Whether the page shows the temporary copy of `decklog open`. */
  isCopy: false,
  /** Called when the server wants a login. */
  onRefused: () => {},
};

/** Finds out who serves the page. The link of `decklog ui` has a secret, which then leaves the address bar. */
export async function connect() {
  const secret = location.hash.match(/^#secret=(\w+)$/)?.[1];
  if (secret) {
    localStorage.setItem("secret", secret);
    history.replaceState(null, "", "#/cluster");
  }
  /** @type {{ endpoints?: string[], user?: string, read_only?: boolean, is_copy?: boolean }} */
  const found = await (await send("session.json")).json();
  session.endpoints = found.endpoints ?? [];
  session.isReadOnly = found.read_only ?? false;
  session.isCopy = found.is_copy ?? false;
  session.user = found.user ?? sessionStorage.getItem("user") ?? "";
}

/** @param {string} name @param {string} password */
export async function logIn(name, password) {
  logOut();
  const { token } = await call("auth/authenticate", { name, password }).catch((error) => {
    throw NO_QUORUM.test(error.message) ? new ApiError(`${error.message}. ${QUORUM_HINT}`, error.code) : error;
  });
  sessionStorage.setItem("token", token);
  sessionStorage.setItem("user", name);
  session.user = name;
}

export function logOut() {
  sessionStorage.clear();
  session.user = "";
}

/**
 * @template {keyof Responses} Path
 * @param {Path} path @param {object} [request] @param {AbortSignal} [signal]
 * @returns {Promise<Responses[Path]>}
 */
export async function call(path, request = {}, signal) {
  return (await send(`../v3/${path}`, JSON.stringify(request), signal)).json();
}

/** Reads the member's own data, so it also works without a quorum. @param {object} request @param {AbortSignal} [signal] */
export const range = (request, signal) => call("kv/range", { ...request, serializable: true }, signal);

/** Turns the errors with this code into `undefined`. For `catch`. @param {number} code */
export function unless(code) {
  return (/** @type {unknown} */ error) => {
    if (error instanceof ApiError && error.code === code) return undefined;
    throw error;
  };
}

/** A watch reports this only by its text. @param {unknown} error */
export const isDenied = (error) => error instanceof ApiError && error.message.endsWith("permission denied");

/** @param {AbortSignal} signal */
export async function metricsText(signal) {
  return (await send("../metrics", undefined, signal)).text();
}

/**
 * The status of all members. A member of Decklog asks the others. `decklog ui` also asks each at its client URL, which
 * works for etcd, too.
 * @param {AbortSignal} signal
 */
export async function survey(signal) {
  /** @type {Promise<Survey> | Survey} */
  const direct = session.endpoints.length ? send("members.json", undefined, signal).then((got) => got.json()) : {};
  const [answers, passed] = await Promise.all([
    direct,
    call("console/members", {}, signal).catch(unless(UNIMPLEMENTED)),
  ]);
  for (const [id, answer] of Object.entries(passed?.members ?? {})) {
    if (answer.status || !answers[id]) answers[id] = { ...answer, standby: answers[id]?.standby };
  }
  return answers;
}

/**
 * The responses to some watchers. Only an error, the signal or the reader ends them.
 * @param {object[]} watchers @param {AbortSignal} signal @returns {AsyncGenerator<WatchResponse>}
 */
export async function* watch(watchers, signal) {
  const requests = watchers.map((watcher) => JSON.stringify({ create_request: watcher }));
  const token = sessionStorage.getItem("token");
  const { body } = await send("../v3/watch", requests.join("\n"), signal);
  const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
  try {
    let rest = "";
    for (let piece = await reader?.read(); piece?.value; piece = await reader?.read()) {
      const lines = piece.value.split("\n");
      lines[0] = rest + lines[0];
      rest = lines.pop() ?? "";
      for (const line of lines) {
        /** @type {{ result?: WatchResponse, error?: { message: string, code: number } }} */
        const { result = {}, error } = JSON.parse(line);
        if (error) throw refusal(token, error.message, error.code);
        if (result.canceled && !result.compact_revision) throw refusal(token, result.cancel_reason ?? "canceled");
        yield result;
      }
    }
    throw new ApiError("The server closed the watch.");
  } finally {
    // After an error, the stream is closed already.
    reader?.cancel().catch(() => {});
  }
}

/** @param {string} url @param {string} [body] @param {AbortSignal} [signal] */
async function send(url, body, signal) {
  const headers = new Headers();
  const [token, secret] = [sessionStorage.getItem("token"), localStorage.getItem("secret")];
  if (token) headers.set("authorization", token);
  if (secret) headers.set("decklog-secret", secret);
  const method = body === undefined ? "GET" : "POST";
  const response = await fetch(url, { method, headers, body, signal, cache: "no-store" }).catch((error) => {
    throw signal?.aborted ? error : new ApiError(`${location.host} is not responding.`);
  });
  if (response.ok) return response;
  if (response.headers.get("content-type") !== "application/json") {
    const text = (await response.text()).trim() || `HTTP status ${response.status}`;
    const hint = "The browser's certificate has a Common Name. Use decklog ui with that certificate instead.";
    throw new ApiError(text.startsWith("CommonName of client") ? hint : text);
  }
  const answer = await response.json();
  // A stream wraps its error.
  const { message, code } = answer.message === undefined ? answer.error : answer;
  throw refusal(token, message, code);
}

/** @param {string | null} token The token of the request. A login may have replaced it since. @param {string} message */
function refusal(token, message, code = 0) {
  if (NEEDS_LOGIN.test(message) && token === sessionStorage.getItem("token")) session.onRefused();
  return new ApiError(message, code);
}
