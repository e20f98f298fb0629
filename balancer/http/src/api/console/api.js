// Requests to the balancer. Each has a timeout, so that a server that hangs is noticed.

const REQUEST_TIMEOUT_MS = 15000;
const TOKEN_REFUSED = "The access token is refused: it may be revoked or expired. Reload the page to enter another";

// Builds URLs from the origin, because fetch rejects relative URLs if the page's address contains credentials. A proxy
// may serve the page under a prefix.
const absoluteUrl = path => location.origin + location.pathname.replace(/\/+[^/]*$/, "") + path;

// Returns the text of a successful response. Other responses are thrown, with their `status`.
const request = async (path, { timeoutMs = REQUEST_TIMEOUT_MS, ...options } = {}) => {
  let response, text;
  try {
    const headers = { ...options.headers, "x-requested-with": "shkv-console" };
    response = await fetch(absoluteUrl(path), { ...options, headers, signal: AbortSignal.timeout(timeoutMs) });
    text = await response.text();
  } catch (error) {
    const cause = error.name === "TypeError" ? "the connection has failed" : `no response in ${timeoutMs / 1000} s`;
    throw new Error(options.method ? `${cause}; the change may have been made` : cause);
  }
  if (response.ok) return text;
  let message = `the response has the status ${response.status}`;
  try {
    const { error } = JSON.parse(text);
    const isUnknown = error.code === "unknown_outcome";
    message = isUnknown ? "the cluster has not answered; the change may have been made" : error.message;
  } catch {
    // A proxy sends pages of its own.
  }
  if (response.status === 401) message = TOKEN_REFUSED;
  throw Object.assign(new Error(message), { status: response.status });
};

const getJson = async (path, options) => JSON.parse(await request(path, options));

const sendJson = (method, path, body) =>
  getJson(path, { method, headers: { "content-type": "application/json" }, body: body && JSON.stringify(body) });

// Returns a query for parameters whose values are bytes. It omits empty ones.
const queryOf = parameters => Object.entries(parameters)
  .flatMap(([name, values]) => [values].flat().filter(Boolean).map(it => `${name}=${percentEncoded(String(it))}`))
  .join("&");

const rowsPath = keyspace => `/v1/kv/${encodeURIComponent(keyspace)}`;
