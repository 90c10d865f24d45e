// Builds DOM elements from data. Strings only ever become text nodes, never markup.

export const byId = (id) => document.getElementById(id);

/** Create an element. Attributes and children that are null, undefined or false are left out. */
export function h(tag, attributes, ...children) {
  const element = ["svg", "polyline", "polygon"].includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (isThere(value)) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter(isThere));
  return element;
}

const isThere = (value) => value !== null && value !== undefined && value !== false;

/** Render untrusted text, so that it can't reorder the text around it or hide a part of itself. */
export const foreign = (text) => h("bdi", {}, String(text).replace(/[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu, "\ufffd"));

/** Render one of the page's own sentences, in which backticks mark commands. */
export const withCode = (text) => text.split("`").map((part, place) => (place % 2 ? h("code", {}, part) : part));

/**
 * Replace the children of `parent`, but change only what differs, so that focus and selection survive.
 * An element with `data-key` is never reused for another key: a focused button can't become that of another row.
 */
export function render(parent, ...children) {
  patchChildren(parent, [...h("div", {}, children).childNodes]);
}

const keyOf = (node) => node.dataset?.key;

function patchChildren(parent, wanted) {
  const unused = new Set(parent.childNodes);
  const kept = wanted.map((fresh) => {
    const old = [...unused].find((node) => node.nodeName === fresh.nodeName && keyOf(node) === keyOf(fresh));
    if (!old) return fresh;
    unused.delete(old);
    patch(old, fresh);
    return old;
  });
  for (const node of unused) node.remove();
  kept.forEach((node, place) => {
    if (parent.childNodes[place] !== node) parent.insertBefore(node, parent.childNodes[place] ?? null);
  });
}

function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType === Node.TEXT_NODE) {
    old.data = fresh.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
  patchChildren(old, [...fresh.childNodes]);
}

/** Call `actions[name](value)` when a button with `data-action` and `data-value` inside `parent` is pressed. */
export function onActions(parent, actions) {
  parent.addEventListener("click", (event) => {
    const button = event.target.closest("[data-action]");
    if (button && button.ariaDisabled !== "true") actions[button.dataset.action](button.dataset.value);
  });
}
