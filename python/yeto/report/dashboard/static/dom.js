// SPDX-License-Identifier: Apache-2.0
// Elements, formats and the page's address. Strings only ever become text nodes and attribute
// values, and the content security policy forbids anything that would parse them as markup.

const SVG_TAGS = new Set(["svg", "rect", "path", "title"]);
const PROPERTIES = ["onclick", "onchange", "ondblclick", "onpointerdown", "draw"];
const UNKNOWN = "–";

// h("div.card.wide", {title: "…"}, children…). Children that are null or false are left out.
function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  node.classList.add(...classes.filter(Boolean));
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "style") node.style.cssText = value;
    else if (PROPERTIES.includes(name)) node[name] = value;
    else if (value != null && value !== false) node.setAttribute(name, value);
  }
  for (const child of children.flat(Infinity)) {
    if (child != null && child !== false && child !== "") node.append(child);
  }
  return node;
}

// Makes `old` equal to `fresh` in place, so that an update keeps focus, selection and scrolling.
function patch(old, fresh) {
  if (old.nodeName !== fresh.nodeName || old.dataset?.key !== fresh.dataset?.key) {
    old.replaceWith(fresh);
  } else if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
  } else {
    for (const name of PROPERTIES) old[name] = fresh[name];
    if (old.nodeName === "CANVAS") return;
    for (const name of old.getAttributeNames()) {
      if (!fresh.hasAttribute(name)) old.removeAttribute(name);
    }
    for (const { name, value } of fresh.attributes) {
      if (old.getAttribute(name) === value) continue;
      if (name === "style") old.style.cssText = value;
      else old.setAttribute(name, value);
    }
    const before = [...old.childNodes];
    const after = [...fresh.childNodes];
    after.forEach((node, index) => (before[index] ? patch(before[index], node) : old.append(node)));
    before.slice(after.length).forEach((node) => node.remove());
  }
}

const known = (format) => (value, ...more) => (value == null ? UNKNOWN : format(value, ...more));
const fixed = known((value, digits) => value.toFixed(digits));
const whole = known((value) => Math.round(value).toLocaleString("en-US"));
const percent = known((value) => `${Math.floor(100 * value + 1e-6)}%`);
const dollars = known((value) =>
  value.toLocaleString("en-US", { style: "currency", currency: "USD" }),
);
const clock = (ts) => new Date(1000 * ts).toLocaleTimeString([], { hourCycle: "h23" });
const date = (ts) =>
  new Date(1000 * ts).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
const plural = (count, noun) => `${whole(count)} ${noun}${count === 1 ? "" : "s"}`;
const words = (name) => name[0].toUpperCase() + name.slice(1).toLowerCase().replaceAll("_", " ");

const compact = known((value, digits = 3) => {
  const size = Math.abs(value);
  if (size > 0 && (size < 1e-4 || size >= 1e15)) {
    return value.toExponential(digits - 1).replace(/\.?0+e/, "e");
  }
  const power = size < 1000 ? 0 : Math.floor(Math.log10(size) / 3);
  return +(value / 1000 ** power).toPrecision(digits) + ["", "k", "M", "B", "T"][power];
});

const bytes = known((value) => {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, value)) / 3));
  return `${+(value / 1000 ** power).toPrecision(3)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
});

const duration = known((value) => {
  const s = Math.max(0, Math.round(value));
  const pair = (size, unit, smaller, smallerUnit) => {
    const rest = Math.floor((s % size) / smaller);
    return `${Math.floor(s / size)} ${unit}${rest ? ` ${rest} ${smallerUnit}` : ""}`;
  };
  if (s < 60) return `${s} s`;
  if (s < 3600) return pair(60, "min", 1, "s");
  return s < 86400 ? pair(3600, "h", 60, "min") : pair(86400, "d", 3600, "h");
});

// All that the reader has chosen is in the address, so that reloading and going back work.
const choices = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));

function link(changes) {
  const entries = Object.entries({ ...choices(), ...changes }).filter(([, value]) => value != null);
  return `#${new URLSearchParams(entries)}`;
}

function select(label, name, options, current) {
  const onchange = (event) => (location.hash = link({ [name]: event.target.value || null }));
  return h(
    "select",
    { "aria-label": label, "data-key": `${name}=${current}`, onchange },
    options.map(([value, text]) => h("option", { value, selected: value === current }, text)),
  );
}

const card = (title, aside, ...content) =>
  h("section.card", { "data-key": title }, h("header", h("h2", title), aside), content);
const note = (text) => h("span.note", text);
const empty = (...text) => h("p.empty", text);
const facts = (pairs, kind = "") =>
  h(`dl.${kind}`, pairs.map(([name, value]) => h("div", h("dt", name), h("dd", value))));
const meter = (share, tone = "") =>
  h(`span.meter.${tone}`, h("i", { style: `width:${100 * Math.min(1, share ?? 0)}%` }));
// A figure that `yeto status -o json` has under this name.
const field = (name, text) => h("span", { "data-field": name }, text);

// A column is [title, cell of a row, class].
function table(columns, rows) {
  const head = columns.map(([title, , kind = ""]) => h(`th.${kind}`, title));
  const cells = (row) => columns.map(([title, cell, kind = ""]) => h(`td.${kind}`, { "data-title": title }, cell(row)));
  return h(
    "div.scroll",
    h("table", h("thead", h("tr", head)), h("tbody", rows.map((row) => h("tr", cells(row))))),
  );
}

const TONES = {
  good: ["RUNNING", "TRAINING", "SUCCEEDED", "FINISHED_EARLY"],
  busy: ["PENDING", "SUBMITTED", "PROVISIONING", "FINISHING", "DELIVERING", "TEARDOWN", "REQUESTING",
    "BOOTING", "SETUP", "JOINING"],
  warning: ["DEGRADED", "KEPT", "NOTICED", "SUSPECT", "RECOVERING", "WAITING", "UNKNOWN"],
  error: ["FAILED", "CONTROL_LOST", "TEARDOWN_INCOMPLETE", "SETUP_FAILED", "ABANDONED", "EXITED"],
};

const stateOf = (status) => status.phase ?? (status.finished_early ? "FINISHED_EARLY" : status.state);

function pill(state, name) {
  const tone = Object.keys(TONES).find((key) => TONES[key].includes(state)) ?? "";
  return h(`span.pill.${tone}`, { "data-field": name }, words(state));
}
