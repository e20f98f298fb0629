// The picture of the nodes: a card for each, with its replicas and the changes that an administrator can make.

const REPLICAS_SHOWN_MAX = 120;
const ENTRIES_BEHIND_MIN = 1000;
const ELECTED_MARKED_MS = 6000;

// For each shard, its last known leader, and when that has changed.
const elections = new Map();

// The changes of leaders that this page has seen, in the form of the cluster's events.
let seenElections = [];

const noteElections = shards => {
  const elected = new Map();
  for (const { id, leader } of shards.filter(shard => shard.leader)) {
    const before = elections.get(id);
    if (before?.leader === leader) continue;
    elections.set(id, { leader, at: before ? Date.now() : 0 });
    const change = `${leader} has taken over from ${before?.leader}`;
    if (before) elected.set(change, (elected.get(change) ?? 0) + 1);
  }
  const eventOf = ([change, count]) => ({ unix_s: Date.now() / 1000, text: `${change}: ${plural(count, "shard")}` });
  seenElections = [...seenElections, ...[...elected].map(eventOf)].slice(-EVENTS_SHOWN_MAX);
};

// Returns the class of a replica, and its description.
const stateOfReplica = (node, shard, replica) => {
  if (node.health !== "up") return ["silent", "no answer"];
  if (shard.leader === node.name) {
    const isNew = Date.now() - elections.get(shard.id).at < ELECTED_MARKED_MS;
    return isNew ? ["leader elected", "new leader"] : ["leader", "leader"];
  }
  if (replica.role === "learner") return ["learner", "moving in"];
  if (replica.role === "leaving") return ["leaving", "moving out"];
  const lag = `follower, ${formatCount(replica.entries_behind)} entries behind`;
  return [replica.entries_behind >= ENTRIES_BEHIND_MIN ? "behind" : "follower", lag];
};

const changeNodes = async ({ question, method, path, body }) => {
  if (!confirm(question)) return;
  try {
    await sendJson(method, path, body);
    setText(byId("changed"), "");
  } catch (error) {
    setText(byId("changed"), error.message);
  }
};

// Returns the changes of a node that the cluster would accept.
const changesOf = (node, replicas, { status, nodes }) => {
  const path = `/v1/nodes/${encodeURIComponent(node.id)}`;
  const moves = `Its ${plural(replicas.length, "replica")} move to other nodes.`;
  const others = nodes.filter(other => other !== node && other.state === "up" && other.health === "up");
  const copiesOf = ({ shard }) => shard.replicas.filter(replica => replica.role === "voter").length;
  const changes = [];
  if (node.state === "draining") {
    changes.push({ id: "Undo drain", question: `Use ${node.name} again?`, method: "DELETE", path: path + "/drain" });
  } else if (node.state === "up" && node.health === "up" && others.length) {
    const question = `Drain ${node.name}? ${moves} Those that no other node can take stay. It stays in the cluster.`;
    changes.push({ id: "Drain", question, method: "POST", path: path + "/drain" });
  }
  const hasSuccessors = others.length >= Math.max(1, ...replicas.map(copiesOf));
  if (["up", "draining", "joining"].includes(node.state) && hasSuccessors) {
    const question = `Remove ${node.name}? ${moves} Then it leaves the cluster.`;
    changes.push({ id: "Remove", question, method: "DELETE", path });
  }
  return mayAdminister(status) ? changes : [];
};

const factsOf = (node, replicas, metrics) => {
  if (node.health !== "up") return `${node.addr} · leads nothing`;
  const leads = replicas.filter(({ shard }) => shard.leader === node.name).length;
  const free = formatBytes(nodeMetric(metrics, "disk_free_bytes", node));
  return `${node.addr} · leads ${leads} of ${replicas.length} · ${free} free`;
};

const showReplicas = (parent, node, replicas) => {
  const groups = new Map();
  for (const { shard, replica } of replicas.slice(0, REPLICAS_SHOWN_MAX)) {
    const name = isInternal(shard.keyspace) ? "system" : shard.keyspace;
    if (!groups.has(name)) groups.set(name, [{ id: "name", text: name }]);
    const [kind, description] = stateOfReplica(node, shard, replica);
    groups.get(name).push({ id: shard.id, text: shard.id, kind, description });
  }
  const showChip = (chip, { text, kind, description }) => {
    chip.className = kind ? `shard ${kind}` : "dim";
    chip.title = chip.ariaLabel = kind ? `shard ${text}: ${description}` : text;
    setText(chip, text);
  };
  const createChip = () => element("span", { role: "img" });
  const createGroup = () => element("div", { className: "group" });
  updateChildren(parent, [...groups].map(([id, chips]) => ({ id, chips })), createGroup,
    (group, { chips }) => updateChildren(group, chips, createChip, showChip));
};

const createCard = () => element("article", {},
  element("div", { className: "row" }, element("h3"), element("span"), element("span", { className: "row" })),
  element("p", { className: "dim" }), element("div"), element("p", { className: "dim" }));

const showNodes = cluster => {
  const { status, nodes, roundTrips, shards, metrics } = cluster;
  const byNode = new Map(nodes.map(node => [node.name, []]));
  for (const shard of shards) shard.replicas.forEach(replica => byNode.get(replica.node)?.push({ shard, replica }));

  updateChildren(byId("nodes"), nodes, createCard, (card, node) => {
    const [head, facts, groups, omitted] = card.children;
    const [name, state, buttons] = head.children;
    const replicas = byNode.get(node.name).filter(({ shard }) => node.shards.includes(shard.id));
    const isUp = node.health === "up";
    card.className = `card node ${!isUp ? "unwell" : node.state === "up" ? "" : "moving"}`;
    setText(name, node.name);
    setText(state, isUp ? node.state : node.health);
    state.className = isUp ? "dim" : "bad";
    setText(facts, factsOf(node, replicas, metrics));
    showReplicas(groups, node, replicas);
    omitted.hidden = replicas.length <= REPLICAS_SHOWN_MAX;
    setText(omitted, `and ${replicas.length - REPLICAS_SHOWN_MAX} more`);
    const createButton = change => element("button", { ariaLabel: `${change.id} ${node.name}` }, change.id);
    updateChildren(buttons, changesOf(node, replicas, cluster), createButton, (button, change) => {
      button.onclick = () => changeNodes(change);
    });
  });
  const times = roundTrips.map(({ domains, time_us }) => `${domains.join(" – ")}: ${(time_us / 1000).toFixed(1)} ms`);
  byId("round-trips").hidden = !times.length;
  setText(byId("round-trips"), `Round trips between domains: ${times.join(" · ")}`);
  byId("add").hidden = !mayAdminister(status) || !status.may.add_nodes;
};

byId("add").onclick = () =>
  changeNodes({ question: "Add a node? It gets a part of all replicas.", method: "POST", path: "/v1/nodes", body: {} });
