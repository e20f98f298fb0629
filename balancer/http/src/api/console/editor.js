// The dialog of one row: shows it, and saves or deletes it unless it has changed since.

const ITEM_COLUMNS = {
  hash: ["field", "value"], set: ["member"], zset: ["member", "score"],
  list: ["index", "item"], stream: ["id", "fields"],
};

const utf8 = bytes => {
  const text = textOfBytes(bytes);
  if (text === null) throw new Error("The value is not UTF-8 text.");
  return text;
};

// The forms in which a value can be edited.
const FORMS = {
  json: { toText: bytes => indented(utf8(bytes)), toBytes: text => (JSON.parse(text), bytesOfText(text)) },
  text: { toText: utf8, toBytes: bytesOfText },
  hex: {
    toText: bytes => bytes.replace(/./gs, (char, at) => hexOf(char) + (at % 16 === 15 ? "\n" : " ")).trimEnd(),
    toBytes: text => {
      const digits = text.replace(/\s+/g, "");
      if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) throw new Error("Each byte needs two hexadecimal digits.");
      return digits.replace(/../g, two => String.fromCharCode(parseInt(two, 16)));
    },
  },
};

// A browser takes seconds to lay out a longer text field or table.
const SHOWN_CHARS_MAX = 300000;
// Numbers and the ids of streams are never cut.
const CELL_CHARS_MIN = 50;

// The open row: its `keyspace`, its `key` and `version` unless it is new, and the `form`, `text` and `bytes` of its
// value as it was last shown.
let edited = null;

// Returns the edited value, or the original bytes if the text has not been changed.
const editedBytes = () => {
  const text = byId("value").value;
  if (text === edited.text) return edited.bytes;
  // JSON that was stored in one line is indented only for the editor.
  const isCompact = edited.form === "json" && !edited.bytes.trim().includes("\n") && edited.bytes !== "";
  return FORMS[edited.form].toBytes(isCompact ? compacted(text) : text.replaceAll("\n", edited.lineEnd));
};

const showAs = (form, bytes) => {
  const text = FORMS[form].toText(bytes);
  const isWindows = text.includes("\r");
  // Browsers normalize line breaks in text fields, so a value with mixed line endings could not be restored.
  if (isWindows && /[^\r]\n|^\n|\r(?!\n)/.test(text)) {
    throw new Error("Its line ends are of several kinds, which only hexadecimal shows.");
  }
  // The first part of a long value can only be read. A value that was edited is never cut.
  edited.isChanged ||= (edited.bytes ?? bytes) !== bytes;
  const isCut = text.length > SHOWN_CHARS_MAX && !edited.isChanged;
  byId("value").value = isCut ? text.slice(0, SHOWN_CHARS_MAX) : text;
  byId("value").readOnly = isCut || !edited.isWritable;
  byId("save").hidden = byId("value").readOnly;
  byId("cut").hidden = !isCut;
  byId("form").value = form;
  Object.assign(edited, { form, bytes, text: byId("value").value, lineEnd: isWindows ? "\r\n" : "\n" });
};

const showValue = bytes => {
  for (const form of Object.keys(FORMS).filter(form => form !== "json" || /^\s*[{[]/.test(bytes))) {
    try {
      showAs(form, bytes);
      // JSON that is too long only when indented can be edited as text.
      if (form !== "json" || byId("cut").hidden) return;
    } catch {
      // The last form shows all values.
    }
  }
};

const contentOf = cell => typeof cell === "string" ? cell : atob(cell.b64);

// Returns the length at which the cells of a collection are cut. Those of a large one get equal shares.
const cellCharsMax = items => {
  const lengths = items.flat().map(cell => contentOf(cell).length);
  if (lengths.reduce((sum, length) => sum + length, 0) <= SHOWN_CHARS_MAX) return Infinity;
  return Math.max(Math.floor(SHOWN_CHARS_MAX / lengths.length), CELL_CHARS_MIN);
};

const cellLabel = (cell, charsMax) => {
  const content = contentOf(cell);
  const start = content.slice(0, charsMax);
  const label = labelOf(typeof cell === "string" ? bytesOfText(start) : start);
  return start === content ? label : `${label} … (${formatCount(content.length - start.length)} more)`;
};

const showItems = ({ type, items }) => {
  const charsMax = cellCharsMax(items);
  const labels = item => item.map(cell => cellLabel(cell, charsMax));
  const pairs = cells => cells.map((cell, at) => cell + (at % 2 ? "\n" : " = ")).join("").trimEnd();
  const cellsOf = ([first, ...rest], index) =>
    type === "list" ? [index, first] : type === "stream" ? [first, pairs(rest)] : [first, ...rest];
  const row = (tag, cells) => element("tr", {}, ...cells.map(text => element(tag, {}, text)));
  const rows = items.map(labels).map(cellsOf).map(cells => row("td", cells));
  byId("items").replaceChildren(row("th", ITEM_COLUMNS[type]), ...rows);
};

const describeExpiry = (nowMs, ttlMs) => ttlMs === undefined ? "no expiry" : `expires at ${formatDate(nowMs + ttlMs)}`;

const describeRow = ({ keyspace, at }, { version, collection, shkv_ttl_ms: ttlMs }) => [
  at ? `as of ${formatDate(Number(at))}` : `read at ${formatClock(Date.now())}`,
  ...isEtcd(keyspace)
    ? ["etcdctl shows its lease and its revision"]
    : [`version ${version}`, describeExpiry(Number(at ?? Date.now()), ttlMs)],
  collection && summaryOf(collection),
  collection?.count > collection?.items.length && `the first ${formatCount(collection.items.length)} are shown`,
].filter(Boolean).join(" · ");

// Opens the row of a key as returned by `readRows`, or a new row if the address has no key.
const openEditor = (address, row) => {
  const { keyspace, key, prefix } = address;
  const hasValue = !key || Boolean(row && !row.error && !row.collection);
  const isWritable = mayWrite(address, key ?? prefix);
  edited = { keyspace, key, version: row?.version, isWritable };
  byId("key").value = key ? labelOf(key) : textOfBytes(prefix) ?? "";
  byId("key").readOnly = Boolean(key);
  byId("value").hidden = byId("forms").hidden = !hasValue;
  byId("save").hidden = byId("cut").hidden = true;
  byId("delete").hidden = !isWritable || !row?.version;
  byId("collection").hidden = !row?.collection;
  setText(byId("about"), row?.version ? describeRow(address, row) : "");
  setText(byId("refused"), row?.error ?? (key && !row ? "No row has this key." : ""));
  if (row?.collection) showItems(row.collection);
  if (hasValue) showValue(row ? bytesOfField(row, "value") : "");
  if (!byId("editor").open) byId("editor").showModal();
};

// Returns the remaining time to live of the edited row; undefined if it does not expire.
const editedTtl = async () => {
  try {
    const { rows } = await getJson(`${rowsPath(edited.keyspace)}?${queryOf({ key: edited.key, expiry: true })}`);
    return rows[0]?.shkv_ttl_ms === undefined ? undefined : Math.max(rows[0].shkv_ttl_ms, 1) + "ms";
  } catch (error) {
    if (error.status === 501) return undefined; // no row expires at this feature level
    throw new Error(`Nothing was saved, because the row cannot be read: ${error.message}`);
  }
};

// Puts a value, or without one deletes the row.
const sendWrite = (key, bytes, ttl) => {
  const { keyspace, version } = edited;
  const method = bytes === undefined ? "DELETE" : "PUT";
  const headers = version ? { "if-match": `"${version}"` } : { "if-none-match": "*" };
  if (ttl) headers["shkv-ttl"] = ttl;
  // Browsers and proxies remove "." and ".." from a path, also if they are percent-encoded.
  const path = `/v1/kv64/${encodeURIComponent(keyspace)}/${btoa(key).replaceAll("+", "-").replaceAll("/", "_")}`;
  return request(path, { method, headers, body: bytes && arrayOfBytes(bytes) });
};

const writeEdited = async isDelete => {
  byId("save").disabled = byId("delete").disabled = true;
  setText(byId("refused"), isDelete ? "Deleting …" : "Saving …");
  try {
    // Only a new row takes its key from the text field, which drops line breaks.
    const key = edited.key ?? bytesOfText(byId("key").value);
    if (!key) throw new Error("The key is empty.");
    const bytes = isDelete ? undefined : editedBytes();
    // A put without a time to live would make the row permanent.
    await sendWrite(key, bytes, edited.key && !isDelete ? await editedTtl() : undefined);
    byId("editor").close();
    showFolder();
  } catch (error) {
    const conflict = edited.key
      ? "Another client has changed the row, or it has expired: close it and open it again."
      : "A row with this key exists already.";
    setText(byId("refused"), error.status === 412 ? conflict : error.message);
  }
  byId("save").disabled = byId("delete").disabled = false;
};

byId("form").onchange = () => {
  try {
    showAs(byId("form").value, editedBytes());
    setText(byId("refused"), "");
  } catch (error) {
    setText(byId("refused"), error.message);
    byId("form").value = edited.form;
  }
};
byId("key").onkeydown = event => {
  if (event.key !== "Enter" || event.isComposing) return;
  event.preventDefault(); // it would save the row before its value is typed
  byId("value").focus();
};
byId("edit").onsubmit = event => {
  event.preventDefault();
  if (!byId("save").hidden) writeEdited(false);
};
byId("delete").onclick = () => {
  if (confirm(`Delete ${labelOf(edited.key)}?`)) writeEdited(true);
};
byId("close").onclick = () => byId("editor").close();
byId("editor").oncancel = event => {
  const isChanged = !byId("value").hidden && byId("value").value !== edited.text;
  if (isChanged && !confirm("Discard your changes?")) event.preventDefault();
};
byId("editor").onclose = () => {
  const address = currentAddress();
  // The event is late if another row has been opened since.
  if (address.key && address.key === edited.key && !byId("editor").open) {
    history.replaceState(null, "", dataLink({ ...address, key: undefined }));
  }
};
