// Elements, numbers and links: what all views are made of.

const find = (selector) => document.querySelector(selector);

// Names come from users. A character that is invisible or turns the direction of writing is shown by
// its number.
const visible = (text) =>
  String(text).replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, (c) => `\\u{${c.codePointAt(0).toString(16)}}`);

// h("p.quiet", { title: "x" }, "text", child) makes an element. Text is never parsed as HTML. Children
// that are null, undefined or false are left out.
function h(tag, attributes, ...children) {
  const [name, ...classes] = tag.split(".");
  const isSvg = name === "svg" || name === "path";
  const element = isSvg ? document.createElementNS("http://www.w3.org/2000/svg", name)
    : document.createElement(name);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  if (attributes?.constructor !== Object) children.unshift(attributes);
  else for (const [key, value] of Object.entries(attributes)) {
    // The page's policy forbids the attribute `style`, but not the property.
    if (key === "share") element.style.setProperty("--share", Math.min(1, value || 0).toFixed(3));
    else if (value !== undefined && value !== null && value !== false)
      element.setAttribute(key, key === "title" || key === "aria-label" ? visible(value) : value);
  }
  for (const child of children.flat(Infinity))
    if (child instanceof Node) element.append(child);
    else if (child !== undefined && child !== null && child !== false) element.append(visible(child));
  return element;
}

// Makes the element on the page equal to a new one. What is in both stays, with its focus and selection.
// Other code draws into elements with `data-own`, and readers open `details`.
function patch(shown, made) {
  if (shown.hasAttribute("data-own") || shown.isEqualNode(made)) return;
  const special = ["style", "open"];
  for (const { name } of [...shown.attributes])
    if (!special.includes(name) && !made.hasAttribute(name)) shown.removeAttribute(name);
  for (const { name, value } of made.attributes)
    if (!special.includes(name) && shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  if (shown.style.cssText !== made.style.cssText) shown.style.cssText = made.style.cssText;

  const next = [...made.childNodes], keys = new Set(next.map(keyOf)), rows = new Map();
  for (const child of [...shown.children]) {
    if (!keys.has(keyOf(child))) child.remove();
    else if (keyOf(child)) rows.set(keyOf(child), child);
  }
  next.forEach((child, at) => {
    const place = shown.childNodes[at] ?? null, same = keyOf(child) ? rows.get(keyOf(child)) : place;
    if (!same || same.nodeName !== child.nodeName || keyOf(same) !== keyOf(child)) {
      shown.insertBefore(child, place);
      return;
    }
    if (same !== place) shown.insertBefore(same, place);
    if (child instanceof Element) patch(same, child);
    else if (same.data !== child.data) same.data = child.data;
  });
  while (shown.childNodes.length > next.length) shown.lastChild.remove();
}
const keyOf = (node) => node.dataset?.key;

// While the pointer or the focus is in a list, its rows keep their places, so that no click hits a row
// that has just moved there. New rows take the places of those that are gone.
function settled(id, rows, key) {
  const list = document.getElementById(id);
  if (!list?.matches(":hover, :focus-within")) return rows;
  const left = new Map(rows.map((row) => [key(row), row]));
  const places = [...list.querySelectorAll("[data-key]")].map(({ dataset }) => {
    const row = left.get(dataset.key);
    left.delete(dataset.key);
    return row;
  });
  const added = [...left.values()];
  return [...places.map((row) => row ?? added.shift()).filter(Boolean), ...added];
}

// --- Numbers ----------------------------------------------------------------------------------

const count = (number) => number.toLocaleString("en");
const counted = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;
const rate = (number) => `${number > 0 && number < 9.95 ? number.toFixed(1) : count(Math.round(number))}/s`;

function bits(bytes) {
  const units = ["b/s", "kb/s", "Mb/s", "Gb/s", "Tb/s"];
  let value = bytes * 8, unit = 0;
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= 1000;
  return `${value.toFixed(unit > 0 && value < 99.5 ? 1 : 0)} ${units[unit]}`;
}

function delay(us) {
  if (!us) return "–";
  return `${(us / 1000).toFixed(us < 10000 ? 2 : 0)} ms`;
}

function span(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

// --- Links ------------------------------------------------------------------------------------

// The address of a view, such as "#/pod?name=shop%2Fweb".
function address(view, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value);
  return `#/${view}${given.length ? `?${new URLSearchParams(given)}` : ""}`;
}
const link = (text, view, query) => h("a", { href: address(view, query) }, text);
const podLink = (name) => link(name, "pod", { name });
const nodeLink = (name) => link(name, "node", { name });

// An end of a flow. Those outside the cluster have no view.
function endLink({ kind, name }, by) {
  if (kind === "outside") return name;
  if (kind === "node") return nodeLink(name);
  return by === "namespace" ? link(name, "traffic", { q: `about:${name}` }) : podLink(name);
}

// --- Parts of views ---------------------------------------------------------------------------

// Each state has a mark of its own shape. The text beside it says the same.
const mark = (state) => h(`span.mark.${state}`, { "aria-hidden": "true" });

const title = (text, note, kind) =>
  h("div.title", kind && h("p.quiet", kind), h("h1", text), note && h("p.quiet", note));

const panel = (name, note, ...content) =>
  h("section", h("header", h("h2", name), note && h("span.quiet", note)), content);

// columns: [title, cell of a row, class]. Cells of the class "bar" are numbers from 0 to 1, or null.
function table({ id, label, rows, key, columns, empty }) {
  if (!rows.length) return h("p.quiet", empty);
  const isBar = (kind) => kind?.startsWith("bar");
  const heads = columns.map(([text, , kind]) => h(isBar(kind) ? "td" : "th", { class: kind }, text));
  const cells = (row) => columns.map(([, cell, kind]) => isBar(kind) && cell(row) !== null ? h("td", { class: kind, share: cell(row) })
    : h("td", { class: kind }, cell(row)));
  return h("div.scrolls", h("table", { id, "aria-label": label }, h("thead", h("tr", heads)),
    h("tbody", settled(id, rows, key).map((row) => h("tr", { "data-key": key(row) }, cells(row))))));
}

const highest = (rows, value) => rows.reduce((top, row) => Math.max(top, value(row)), 1);

// The time that a curve covers. Nodes that have just started have less than an hour.
const curveSpan = ({ length }) => length > 60 ? "1 h" : length > 1 ? `${length - 1} min` : "now";

// A curve with a value for each minute, and a last one for now.
function curve(values) {
  const top = highest(values, (value) => value) * 1.05, last = Math.max(1, values.length - 1);
  const points = values.map((value, x) => `${x},${(30 - 30 * value / top).toFixed(1)}`).join("L");
  return h("svg", { viewBox: `0 0 ${last} 30`, preserveAspectRatio: "none", "aria-hidden": "true" },
    h("path.area", { d: `M${points}V30H0Z` }), h("path", { d: `M${points}` }));
}
