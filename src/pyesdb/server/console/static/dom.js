// Helpers that the other modules share: finding elements, fetching pages, patching the document.

/**
 * Return the closest element around the target of an event that matches a selector.
 * @param {Event} event
 * @param {string} selector
 * @returns {HTMLElement | null}
 */
export function around(event, selector) {
  return event.target instanceof Element ? event.target.closest(selector) : null;
}

/**
 * @param {string} selector
 * @param {ParentNode} within
 * @returns {HTMLElement | null}
 */
export function one(selector, within = document) {
  return within.querySelector(selector);
}

/**
 * @param {string} selector
 * @param {ParentNode} within
 * @returns {HTMLElement[]}
 */
export function all(selector, within = document) {
  return /** @type {HTMLElement[]} */ ([...within.querySelectorAll(selector)]);
}

/**
 * Return the address of an HTML or SVG link.
 * @param {Element} link
 */
export function addressOf(link) {
  return new URL(link.getAttribute("href") ?? "", location.href);
}

/**
 * True for a click that does not ask for a new tab or window, and that no other module handled.
 * @param {MouseEvent} event
 */
export function isPlain(event) {
  return !(event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey);
}

/**
 * Return the fields that a form would send.
 * @param {HTMLFormElement} form
 * @param {HTMLElement | null} submitter
 */
export function fieldsOf(form, submitter = null) {
  return new URLSearchParams([...new FormData(form, submitter)].map(([name, value]) => [name, String(value)]));
}

/**
 * Return the address to which a form is sent. A field can hide the property `action`.
 * @param {HTMLFormElement} form
 */
export function actionOf(form) {
  return new URL(form.getAttribute("action") ?? "", location.href);
}

/**
 * Fetch and parse a page. Throws if the answer is not a page of the console.
 * @param {string | URL} address
 * @param {RequestInit} options
 */
export async function fetchPage(address, options = {}) {
  const response = await fetch(address, options);
  const isHtml = response.headers.get("content-type")?.startsWith("text/html");
  const page = new DOMParser().parseFromString(isHtml ? await response.text() : "", "text/html");
  if (!page.getElementById("main")) throw new Error(`The server answered with status ${response.status}.`);
  return { page, response };
}

/**
 * Change a node until it equals another one. Nodes that remain keep their focus and scroll position.
 * @param {ChildNode} shown
 * @param {ChildNode} wanted
 */
export function patch(shown, wanted) {
  if (shown.isEqualNode(wanted)) return;
  if (!(shown instanceof Element && wanted instanceof Element) || shown.tagName !== wanted.tagName) {
    shown.replaceWith(wanted);
    return;
  }
  for (const name of shown.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  patchChildren(shown, wanted);
}

/** @param {ChildNode} node */
const idOf = (node) => (node instanceof Element && node.getAttribute("id")) || "";

/**
 * Match children by their ids, and children without an id by their order.
 * @param {Element} shown
 * @param {Element} wanted
 */
function patchChildren(shown, wanted) {
  const unused = [...shown.childNodes];
  const pairs = [...wanted.childNodes].map((child) => {
    const index = unused.findIndex((old) => old.nodeName === child.nodeName && idOf(old) === idOf(child));
    return { child, old: index < 0 ? null : unused.splice(index, 1)[0] };
  });
  for (const old of unused) old.remove();
  pairs.forEach(({ child, old }, index) => {
    const occupant = shown.childNodes[index] ?? null;
    if (!old || old !== occupant) shown.insertBefore(old ?? child, occupant);
    if (old) patch(old, child);
  });
}
