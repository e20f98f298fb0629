// The view of the data: the folders and rows below a prefix, now or at an earlier time.

const PREVIEW_BYTES = 300;
const LIVE_PAUSE_MS = 300;

// The folder that is listed: its `link`, its `entries`, the start of the `next` ones, and the number of its `request`.
let listed = { link: null, entries: [], next: null, request: 0 };
let watching = null;

// Returns the current address, with the defaults of the view.
const dataAddress = () => {
  const { keyspace, prefix, at, key } = currentAddress();
  const { keyspaces, may } = cluster.status;
  // A token for some rows starts with the first of them.
  const right = keyspace ? undefined : may.rows?.find(it => keyspaces.some(({ name }) => name === it.keyspace));
  return {
    keyspace: keyspace || right?.keyspace || keyspaces[0]?.name || "",
    prefix: prefix ?? (right ? atob(right.prefix_b64) : ""),
    at: Number(at) > 0 ? at : undefined,
    key: key || undefined,
  };
};

const previewCell = row => {
  if (row.error || row.collection) return { text: row.error ?? summaryOf(row.collection), kind: "note" };
  if (row.value === undefined) return { text: `${formatBytes(row.value_bytes)}, not text`, kind: "note" };
  return row.value.replace(/\s+/g, " ");
};

// Returns the length of the part of a prefix that names whole folders.
const foldersLength = prefix => /^(?:[/:]*[^/:]+[/:])*/.exec(prefix)[0].length;

const showEntries = address => {
  const nameOf = key => labelOf(key.slice(foldersLength(address.prefix)) || key);
  updateTable(byId("rows"), listed.entries.map(({ folder, key, row }) => {
    const link = dataLink({ ...address, prefix: folder ?? address.prefix, key });
    const ttl = row?.shkv_ttl_ms === undefined ? "" : `in ${formatDuration(row.shkv_ttl_ms)}`;
    const name = { text: nameOf(folder ?? key), link, kind: folder ? "folder" : "" };
    const details = row && isEtcd(address.keyspace) ? [MISSING, MISSING] : [ttl, row?.version ?? ""];
    return { id: link, cells: [name, row ? previewCell(row) : "", ...details] };
  }));
  byId("more").hidden = listed.next === null;
};

// Lists the current folder again, or with `continues` its next entries.
const showFolder = async continues => {
  const address = { ...dataAddress(), key: undefined };
  const link = dataLink(address);
  if (link !== listed.link) {
    listed = { ...listed, link, entries: [], next: null };
    showEntries(address);
    setText(byId("told"), "reading …");
  }
  const request = ++listed.request;
  try {
    const { entries, next } = await readAsOf(address, async snapshot => {
      const count = continues ? FOLDER_ENTRIES : Math.max(FOLDER_ENTRIES, listed.entries.length);
      const page = await listFolder(address, continues ? listed.next : "", count, snapshot);
      const rows = await readRows(address.keyspace, page.entries.flatMap(it => it.key ?? []), snapshot, PREVIEW_BYTES);
      const entries = page.entries.map(entry => ({ ...entry, row: rows.get(entry.key) }));
      return { ...page, entries: entries.filter(entry => entry.folder || entry.row) };
    });
    if (request !== listed.request) return; // a later request has replaced this one
    Object.assign(listed, { entries: continues ? [...listed.entries, ...entries] : entries, next });
    showEntries(address);
    const folders = listed.entries.filter(entry => entry.folder).length;
    const counts = `${plural(folders, "folder")}, ${plural(listed.entries.length - folders, "row")}`;
    const when = address.at ? `as of ${formatDate(Number(address.at))}` : `read at ${formatClock(Date.now())}`;
    setText(byId("told"), `${counts}${next === null ? "" : " and more"}, ${when}`);
  } catch (error) {
    if (request !== listed.request) return;
    Object.assign(listed, { entries: [], next: null });
    showEntries(address);
    setText(byId("told"), error.message);
  }
};

const showRow = async address => {
  // The buttons of the previous row must not stay while this one is read.
  if (byId("editor").open && (edited.key !== address.key || edited.keyspace !== address.keyspace)) {
    openEditor(address, { error: "reading …" });
  }
  const read = snapshot => readRows(address.keyspace, [address.key], snapshot);
  const row = await readAsOf(address, read).then(rows => rows.get(address.key), error => ({ error: error.message }));
  if (dataLink(dataAddress()) === dataLink(address)) openEditor(address, row);
};

// Lists the folder again after its changes, while `live` is chosen.
const watchFolder = () => {
  watching?.close();
  watching = null;
  if (!byId("live").checked || currentAddress().view !== "data" || dataAddress().at) return;
  const { keyspace, prefix } = dataAddress();
  const source = new EventSource(absoluteUrl(`/v1/watch/${encodeURIComponent(keyspace)}?${queryOf({ prefix })}`));
  let wasOpen = false;
  let isDue = false;
  let isReading = false;
  // One listing at a time: otherwise frequent changes would replace each one before it ends.
  const refresh = async () => {
    isDue = true;
    if (isReading) return;
    isReading = true;
    while (isDue && source === watching) {
      isDue = false;
      await showFolder();
      await new Promise(resolve => setTimeout(resolve, LIVE_PAUSE_MS));
    }
    isReading = false;
  };
  watching = source;
  source.onmessage = refresh;
  source.onopen = () => {
    wasOpen = true;
    refresh(); // rows may have changed before the watch started
  };
  // The browser does not reconnect after an error status, such as 410 if the change buffer has lost the last event.
  source.onerror = () => {
    if (source !== watching || source.readyState !== EventSource.CLOSED) return;
    byId("live").checked = wasOpen;
    watchFolder();
  };
};

const showPath = address => {
  const ends = [...address.prefix.matchAll(/[/:]*[^/:]+[/:]/g)].map(found => found.index + found[0].length);
  const link = (text, end) =>
    element("a", { href: dataLink({ ...address, prefix: address.prefix.slice(0, end), key: undefined }) }, text);
  const folders = ends.map((end, index) => link(labelOf(address.prefix.slice(ends[index - 1] ?? 0, end)), end));
  byId("folders").replaceChildren(link(address.keyspace, 0), ...folders);
};

// Updates the controls that depend on the state of the cluster.
const showDataControls = () => {
  const address = dataAddress();
  const { keyspaces } = cluster.status;
  const create = ({ id }) => new Option(id, id);
  updateChildren(byId("keyspace"), keyspaces.map(({ name }) => ({ id: name })), create, () => {});
  if (byId("keyspace").value !== address.keyspace) byId("keyspace").value = address.keyspace;
  byId("past").hidden = !address.at && !keyspaces.find(({ name }) => name === address.keyspace)?.history_ms;
  byId("follow").hidden = Boolean(address.at);
  // The field for the new key starts with the prefix, and holds only one line of text.
  byId("new").hidden = !mayWrite(address, address.prefix) || /[\r\n]/.test(textOfBytes(address.prefix) ?? "\n");
};

const localTime = unixMs => new Date(unixMs - 60e3 * new Date(unixMs).getTimezoneOffset()).toJSON()?.slice(0, 19) ?? "";

// Shows what the address names.
const showData = () => {
  const address = dataAddress();
  if (!address.key || dataLink({ ...address, key: undefined }) !== listed.link) {
    byId("prefix").value = byId("prefix").defaultValue = textOfBytes(address.prefix) ?? labelOf(address.prefix);
    byId("at").value = address.at ? localTime(Number(address.at)) : "";
    showPath(address);
    showFolder();
    watchFolder();
  }
  if (address.key) showRow(address);
};

const openLink = link => link === location.hash ? showData() : location.assign(link);

byId("find").onsubmit = event => {
  event.preventDefault();
  // The field cannot hold all prefixes, so an unchanged one keeps its bytes.
  const isUnchanged = byId("prefix").value === byId("prefix").defaultValue.replace(/[\r\n]/g, "");
  const prefix = isUnchanged ? dataAddress().prefix : bytesOfText(byId("prefix").value);
  openLink(dataLink({ keyspace: dataAddress().keyspace, prefix, at: new Date(byId("at").value).getTime() }));
};
byId("keyspace").onchange = () => openLink(dataLink({ keyspace: byId("keyspace").value }));
byId("more").onclick = () => showFolder(true);
byId("live").onchange = watchFolder;
byId("new").onclick = () => openEditor({ ...dataAddress(), key: undefined });
