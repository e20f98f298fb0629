// The view of the keyspaces: their sizes and settings, and the form that creates one.

// Returns each keyspace's share of the files of the nodes that answer, in bytes.
const diskByKeyspace = ({ nodes, shards }) => {
  const shardOf = new Map(shards.map(shard => [shard.id, shard]));
  const disk = new Map();
  for (const node of nodes.filter(node => node.rows_disk_bytes !== null)) {
    const stored = node.shards.map(id => shardOf.get(id)).filter(Boolean);
    const total = sumOf(stored.map(shard => shard.bytes)) || 1;
    for (const { keyspace, bytes } of stored) {
      disk.set(keyspace, (disk.get(keyspace) ?? 0) + node.rows_disk_bytes * bytes / total);
    }
  }
  return disk;
};

const quotaCell = ({ quota_bytes: quota, quota_used_bytes: used = 0 }) => {
  if (!quota) return "none";
  return { text: `${Math.floor(100 * used / quota)} % of ${formatBytes(quota)}`, kind: used >= quota ? "bad" : "" };
};

const historyCell = ({ history_ms: keptMs, history_start_ms: startMs }) =>
  keptMs ? formatDuration(keptMs) + (startMs ? `, since ${formatDate(startMs)}` : "") : "none";

const showKeyspaces = cluster => {
  const disk = diskByKeyspace(cluster);
  const rows = cluster.status.keyspaces.map(keyspace => {
    const { name } = keyspace;
    const shards = cluster.shards.filter(shard => shard.keyspace === name);
    // A sum without the figure of one shard would be wrong.
    const total = field => sumOf(shards.map(shard => shard[field] ?? NaN));
    // Leaders report these. Without one, "none" would be a guess.
    const reported = [formatBytes(disk.get(name)), quotaCell(keyspace), historyCell(keyspace), keyspace.snapshots ?? 0];
    const isReported = shards.every(shard => shard.leader);
    const cells = [
      { text: name, link: dataLink({ keyspace: name }) }, keyspace.shards, keyspace.replicas,
      formatCount(total("rows")), formatBytes(total("bytes")), ...reported.map(cell => isReported ? cell : MISSING),
    ];
    return { id: name, cells };
  });
  updateTable(byId("keyspace-rows"), rows.filter(row => !isInternal(row.id)));
  updateTable(byId("internal-rows"), rows.filter(row => isInternal(row.id)));
  byId("internal").hidden = !byId("internal-rows").rows.length;
  byId("internal-rows").hidden = !byId("show-internal").checked;
  byId("create").hidden = !mayAdminister(cluster.status);
};

byId("show-internal").onchange = () => showCluster();

byId("create").onsubmit = async event => {
  event.preventDefault();
  const shards = byId("shard-count").valueAsNumber;
  const body = {
    name: byId("name").value.trim(),
    replicas: byId("copies").valueAsNumber || undefined,
    history_ms: 60e3 * byId("history").valueAsNumber || undefined,
    ...(shards ? { shards } : { auto: true }),
  };
  const report = (text, className) => Object.assign(byId("created"), { textContent: text, className });
  try {
    report(`The keyspace ${(await sendJson("POST", "/v1/keyspaces", body)).name} was created.`, "");
    byId("create").reset();
  } catch (error) {
    report(error.message, "bad");
  }
};
