// "Go to": opens on Ctrl K, searches while the user types, and moves with the arrow keys.

import { actionOf, all, around, fetchPage, fieldsOf, one, patch } from "./dom.js";

let searching = new AbortController();
/** @type {Promise<unknown>} */
let searched = Promise.resolve();

/** @param {HTMLFormElement} form */
async function search(form) {
  searching.abort();
  searching = new AbortController();
  const address = actionOf(form);
  address.search = String(fieldsOf(form));
  const { page } = await fetchPage(address, { signal: searching.signal });
  const shown = one("#places");
  const wanted = one("#places", page);
  if (shown && wanted) patch(shown, wanted);
}

document.addEventListener("input", (event) => {
  const form = around(event, "form.go");
  if (form instanceof HTMLFormElement) searched = search(form).catch(() => {});
});

document.addEventListener("keydown", async (event) => {
  if (event.key === "k" && (event.ctrlKey || event.metaKey)) {
    event.preventDefault();
    if (!one("dialog[open]")) one("a.jump")?.click();
  } else if (around(event, "form.go") && (event.key === "ArrowDown" || event.key === "ArrowUp")) {
    event.preventDefault();
    const stops = all("form.go input[name=q], #places a");
    const index = stops.findIndex((stop) => stop === document.activeElement);
    stops[index + (event.key === "ArrowDown" ? 1 : -1)]?.focus();
  } else if (around(event, "form.go input") && event.key === "Enter") {
    event.preventDefault();
    await searched;
    one("#places a")?.click();
  }
});

document.addEventListener("swapped", () => one("form.go")?.closest("dialog")?.close());
