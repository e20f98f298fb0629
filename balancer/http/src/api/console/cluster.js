// Polls the state of the cluster, reports its age, and shows the view that the address names.

const POLL_PAUSE_MS = 1000;
const POLL_TIMEOUT_MS = 4000;
// The age from which the state no longer counts, also if no request has failed yet.
const STALE_MS = POLL_TIMEOUT_MS + 2 * POLL_PAUSE_MS;
const HISTORY_EVERY_MS = 3000;
// Nodes report twice a second, so rates over a shorter time would jump.
const RATE_POLLS = 4;

// The last state, the few before it, and why the last poll has failed.
let cluster = null;
let earlierStates = [];
let pollError = null;

const isStale = () => pollError !== null || !cluster || Date.now() - cluster.readAt > STALE_MS;

const hasLeader = keyspace => cluster.shards.some(shard => shard.keyspace === keyspace && shard.leader);

// The map of the cluster can change only while the system shard has a quorum.
const mayAdminister = ({ may }) => may.administer && !isStale() && hasLeader("system");

// Only etcd's clients can write to such a keyspace, and only they see its leases and revisions.
const isEtcd = keyspace => cluster.status.keyspaces.some(it => it.name === keyspace && it.etcd);

const isInternal = keyspace =>
  keyspace === "system" || cluster.status.keyspaces.some(it => it.name === keyspace && it.internal);

const mayWrite = ({ keyspace, at }, key) => {
  const { may } = cluster.status;
  const allows = right => right.writes && right.keyspace === keyspace && key.startsWith(atob(right.prefix_b64));
  return !at && !isStale() && hasLeader(keyspace) && !isEtcd(keyspace) && (may.rows?.some(allows) ?? true);
};

const readCluster = async () => {
  const options = { timeoutMs: POLL_TIMEOUT_MS };
  const needsHistory = !cluster || Date.now() - cluster.history.readAt >= HISTORY_EVERY_MS;
  const [status, { nodes, round_trips: roundTrips = [] }, { shards }, metrics, history] = await Promise.all([
    getJson("/v1/status", options), getJson("/v1/nodes", options), getJson("/v1/shards", options),
    request("/metrics", options).then(parseMetrics),
    needsHistory ? getJson("/v1/history", options).then(it => ({ ...it, readAt: Date.now() })) : cluster.history,
  ]);
  nodes.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  return { status, nodes, roundTrips, shards, metrics, history, readAt: Date.now() };
};

const progressOf = ({ status, shards }) => {
  const reshards = status.resharding.map(({ name, resharding: { from, to, rows, of_rows: all, trouble } }) => {
    const part = all ? `${Math.min(100, Math.floor(100 * rows / all))} % of the rows are copied` : "starting";
    return `Keyspace ${name} is getting ${to} shards in place of ${from}: ${part}${trouble ? `, but ${trouble}` : ""}.`;
  });
  const filled = shards.flatMap(shard => shard.replicas.filter(replica => replica.role === "learner")).length;
  const warnings = status.warnings.map(warning => `Warning: ${warning.text}`);
  return [...warnings, ...reshards, ...(filled ? [`Being filled: ${plural(filled, "replica")}.`] : [])];
};

const showState = () => {
  if (!cluster && !pollError) return;
  document.body.classList.toggle("stale", isStale());
  const ageMs = Date.now() - cluster?.readAt;
  const age = ageMs < 2 * POLL_PAUSE_MS ? "up to date" : `${formatDuration(1000 * Math.floor(ageMs / 1000))} old`;
  setText(byId("age"), cluster ? `${formatClock(cluster.readAt)}, ${age}` : "");
  if (isStale()) {
    const since = cluster ? ` The figures are from ${formatClock(cluster.readAt)}.` : "";
    byId("state").className = "bad";
    const cause = pollError?.status === 401
      ? TOKEN_REFUSED
      : `No answer from this balancer${pollError ? `: ${pollError.message}` : ""}`;
    return showParagraphs(byId("state"), [`${cause}.${since}`]);
  }
  const { status, nodes } = cluster;
  const problems = status.problems.map(problem => problem.text);
  const well = `All is well: ${plural(nodes.length, "node")}, and all ${status.shards} shards are fully replicated.`;
  byId("state").className = problems.length ? "bad" : "good";
  showParagraphs(byId("state"), problems.length ? problems : [well]);
  showParagraphs(byId("progress"), progressOf(cluster));
};

const showCluster = () => {
  showState();
  const views = { overview: showOverview, data: showDataControls, keyspaces: showKeyspaces };
  byId("to-data").hidden = cluster?.status.may.rows?.length === 0;
  if (cluster) views[currentAddress().view](cluster, earlierStates[0]);
};

const showAddress = () => {
  const { view, key } = currentAddress();
  for (const name of VIEWS) {
    byId(name).hidden = name !== view;
    byId("to-" + name).ariaCurrent = name === view ? "page" : null;
  }
  if (view !== "data" || !key) byId("editor").close();
  showCluster();
  if (cluster) view === "data" ? showData() : watchFolder();
};

const poll = async () => {
  const isFirst = !cluster;
  try {
    const state = await readCluster();
    earlierStates = isStale() ? [] : [...earlierStates, cluster].slice(-RATE_POLLS);
    cluster = state;
    noteElections(state.shards);
    pollError = null;
  } catch (error) {
    pollError = error;
  }
  if (isFirst) showAddress();
  else showCluster();
};

// A hidden page sends no requests.
const pollWhileVisible = async () => {
  try {
    if (!document.hidden || !cluster) await poll();
  } finally {
    setTimeout(pollWhileVisible, POLL_PAUSE_MS);
  }
};

addEventListener("hashchange", showAddress);
addEventListener("resize", showCluster);
byId("all-shards").ontoggle = showCluster;
setInterval(showState, POLL_PAUSE_MS);
showAddress();
pollWhileVisible();
