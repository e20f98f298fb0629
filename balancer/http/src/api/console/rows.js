// Reads rows, and the keys below a prefix as folders.

const FOLDER_ENTRIES = 50;
const SCANNED_KEYS = 200;
const CLOCK_DIFFERENCE_MS_MAX = 60e3;
// Keeps the address of a request for several keys below the limits of proxies.
const KEYS_QUERY_BYTES_MAX = 4000;

// Calls `read` with the id of a snapshot of the past, or with none for the present.
const readAsOf = async ({ keyspace, at }, read) => {
  if (!at) return read();
  if (Number(at) > Date.now() + CLOCK_DIFFERENCE_MS_MAX) throw new Error("This time is in the future.");
  const { id } = await sendJson("POST", "/v1/snapshots", { keyspaces: [keyspace], as_of_ms: Number(at) });
  try {
    return await read(id);
  } finally {
    sendJson("DELETE", `/v1/snapshots/${encodeURIComponent(id)}`).catch(() => {}); // otherwise it expires
  }
};

// Returns the folder below `prefix` that contains a key: up to its next slash or colon. Returns null without one.
const folderOf = (key, prefix) => {
  const found = /^[/:]*[^/:]+[/:]/.exec(key.slice(prefix.length));
  return found && prefix + found[0];
};

// Returns the next folders and keys from `start` on, and the start of the following ones. It skips the keys inside of
// a folder, so its cost does not depend on their number.
const listFolder = async ({ keyspace, prefix }, start, count, snapshot) => {
  const entries = [];
  for (;;) {
    const query = queryOf({ prefix, start, snapshot, limit: SCANNED_KEYS, keys_only: true });
    const page = await getJson(`${rowsPath(keyspace)}?${query}`);
    for (const key of page.rows.map(row => bytesOfField(row, "key"))) {
      if (key < start) continue;
      if (entries.length === count) return { entries, next: start };
      const folder = folderOf(key, prefix);
      entries.push(folder ? { folder } : { key });
      start = folder ? prefixEnd(folder) : key + "\0";
    }
    if (!page.cursor) return { entries, next: null };
    if (!page.rows.length) throw new Error("the keys cannot be read now");
  }
};

// Returns the existing rows of some keys, by key. A row that is refused, such as a huge collection, has an `error`.
// With `preview`, values are cut to this many bytes.
const readRows = async (keyspace, keys, snapshot, preview) => {
  const query = queryOf({ key: keys, snapshot, preview, expiry: true, items: true });
  if (keys.length === 1 || query.length <= KEYS_QUERY_BYTES_MAX) {
    try {
      const { rows } = keys.length ? await getJson(`${rowsPath(keyspace)}?${query}`) : { rows: [] };
      return new Map(rows.map(row => [bytesOfField(row, "key"), row]));
    } catch (error) {
      if (![400, 413].includes(error.status)) throw error;
      if (keys.length === 1) return new Map([[keys[0], { error: error.message }]]);
    }
  }
  const half = keys.length >> 1;
  const first = await readRows(keyspace, keys.slice(0, half), snapshot, preview);
  return new Map([...first, ...await readRows(keyspace, keys.slice(half), snapshot, preview)]);
};

const summaryOf = ({ type, count }) => `Redis ${type} with ${plural(count, "item")}`;
