// The overview: rates, graphs, the table of shards, and events.

const EVENTS_SHOWN_MAX = 12;

const showRates = (cluster, before) => {
  const seconds = (cluster.readAt - before?.readAt) / 1000;
  for (const kind of ["reads", "writes"]) {
    const sampled = cluster.history.samples.at(-1)?.[kind];
    const rates = before
      ? ratesBetween(cluster.metrics, before.metrics, seconds, kind === "reads")
      : { perS: sampled?.per_s, p99Ms: sampled?.p99_ms };
    setText(byId(kind), formatCount(rates.perS));
    setText(byId(kind + "-p99"), formatDuration(rates.p99Ms));
  }
};

const showShards = (cluster, before) => {
  const seconds = (cluster.readAt - before?.readAt) / 1000;
  const earlier = new Map(before?.shards.map(shard => [shard.id, shard.changes]));
  const rateOf = shard => Math.max(0, shard.changes - earlier.get(shard.id)) / seconds;
  const highest = cluster.shards.reduce((max, shard) => Math.max(max, rateOf(shard) || 0), 1);
  const notes = { learner: " (moving in)", leaving: " (moving out)" };
  const describe = ({ node, role, entries_behind: behind }) =>
    node + (notes[role] ?? (behind >= ENTRIES_BEHIND_MIN ? ` (${formatCount(behind)} entries behind)` : ""));
  updateTable(byId("shards"), cluster.shards.map(shard => {
    const rate = formatCount(rateOf(shard));
    const writes = rateOf(shard) === highest ? { text: `${rate} (busiest)`, kind: "busy" } : rate;
    const leader = shard.leader ?? { text: "nobody", kind: "bad" };
    const sizes = [formatCount(shard.rows), formatBytes(shard.bytes)];
    const replicas = shard.replicas.map(describe).join(", ");
    return { id: shard.id, cells: [shard.id, shard.keyspace, leader, writes, ...sizes, replicas] };
  }));
};

const showEvents = events => {
  const newest = events.slice(-EVENTS_SHOWN_MAX).reverse().map((event, id) => ({ id, ...event }));
  const create = () => element("li", {}, element("time", { className: "dim" }), " ", element("span"));
  if (!newest.length) return;
  updateChildren(byId("events"), newest, create, (item, event) => {
    setText(item.children[0], formatDate(1000 * event.unix_s));
    setText(item.children[1], event.text);
  });
};

// Shows the Redis clients of all balancers, and the age of the backup.
const showService = (cluster, before) => {
  const series = name => cluster.metrics.get("shkv_balancer_" + name) ?? [];
  const seconds = (cluster.readAt - before?.readAt) / 1000;
  const { redis } = cluster.status;
  const earlier = new Map(before?.status.redis.map(it => [it.balancer, it]));
  const growth = (now, name) => Math.max(0, now[name] - (earlier.get(now.balancer) ?? now)[name]);
  const rate = name => formatCount(sumOf(redis.map(it => growth(it, name))) / seconds);
  const [[master], [backup]] = ["redis_master", "backup_age_seconds"].map(series);
  const clients = plural(sumOf(redis.map(it => it.clients)), "client");
  const facts = [
    master && ["Redis master", master.labels.addr],
    redis.length && ["Redis", `${clients}, ${rate("commands")} commands/s, ${rate("errors")} errors/s`],
    series("overloaded")[0]?.value && ["Load", "this member is overloaded", "bad"],
    ["Last backup", backup ? `${formatDuration(1000 * Math.ceil(backup.value))} ago` : "none"],
  ].filter(Boolean).map(([id, text, kind = ""]) => ({ id, text, kind }));
  const create = ({ id }) => element("span", {}, element("b", {}, id), " ", element("span"));
  updateChildren(byId("service"), facts, create, ({ lastChild }, { text, kind }) => {
    lastChild.className = kind;
    setText(lastChild, text);
  });
};

const showOverview = (cluster, before) => {
  showRates(cluster, before);
  drawGraph(byId("throughput"), cluster.history, "per_s", formatCount);
  drawGraph(byId("latency"), cluster.history, "p99_ms", formatDuration);
  showService(cluster, before);
  showNodes(cluster);
  if (byId("all-shards").open) showShards(cluster, before);
  showEvents([...cluster.history.events, ...seenElections].sort((a, b) => a.unix_s - b.unix_s));
  setText(byId("cluster"), `cluster ${cluster.status.cluster}`);
};
