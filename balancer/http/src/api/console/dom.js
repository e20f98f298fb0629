// Builds and updates elements. Text is only ever set as text, never parsed as HTML.

const byId = id => document.getElementById(id);

// Children are elements or text.
const element = (tag, properties, ...children) => {
  const created = Object.assign(document.createElement(tag), properties);
  created.append(...children);
  return created;
};

// Changes text only if it differs, so that a selection survives and a screen reader does not repeat it.
const setText = (target, text) => {
  if (target.textContent !== String(text)) target.textContent = text;
};

// Gives `parent` one child for each item. The child of an id is kept, so that it does not lose the focus or a click.
const updateChildren = (parent, items, create, update) => {
  const existing = new Map([...parent.children].map(child => [child.dataset.id, child]));
  const ids = new Set(items.map(item => String(item.id)));
  for (const [id, child] of existing) if (!ids.has(id)) child.remove();
  let next = parent.firstElementChild;
  for (const item of items) {
    const child = existing.get(String(item.id)) ?? create(item);
    child.dataset.id = item.id;
    if (child === next) next = next.nextElementSibling;
    else parent.insertBefore(child, next);
    update(child, item);
  }
};

const showParagraphs = (parent, texts) =>
  updateChildren(parent, texts.map((text, id) => ({ id, text })), () => element("p"), (p, it) => setText(p, it.text));

// Updates a table from rows with an `id` and `cells`. A cell is a text, or has a `text` and a `kind` or a `link`.
const updateTable = (body, rows) => updateChildren(body, rows, () => element("tr"), (row, { cells }) => {
  cells.forEach((content, column) => {
    const { text, kind = "", link } = typeof content === "object" ? content : { text: content };
    const cell = row.cells[column] ?? row.insertCell();
    cell.className = kind;
    if (link && !cell.firstElementChild) cell.replaceChildren(element("a", { href: link }));
    setText(link ? cell.firstElementChild : cell, text);
  });
});
