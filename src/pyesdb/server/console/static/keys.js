// Keyboard shortcuts: / filters, j and k move between rows, Escape closes the opened event.

import { all, around, isPlain, one } from "./dom.js";

/** @param {HTMLElement} row */
const linkOf = (row) => (row.matches("a") ? row : one("a", row));

/**
 * Focus the next or the previous row. If an event is open, open that row instead.
 * @param {number} step
 */
function move(step) {
  const rows = all("[data-row], tbody tr:not(.detail)").filter(linkOf);
  const focused = rows.findIndex((row) => row.contains(document.activeElement));
  const index = focused < 0 ? rows.findIndex((row) => row.hasAttribute("aria-current")) : focused;
  const row = rows[index < 0 ? 0 : index + step];
  const link = row && linkOf(row);
  link?.focus();
  if (one(".event")) link?.click();
}

document.addEventListener("keydown", (event) => {
  const field = around(event, "input, textarea, select");
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) field?.closest("form")?.requestSubmit();
  if (event.ctrlKey || event.metaKey || event.altKey || one("dialog[open], :popover-open")) return;
  if (field) {
    if (event.key === "Escape") field.blur();
  } else if (event.key === "/") {
    event.preventDefault();
    one("main .field input")?.focus();
  } else if (event.key === "j" || event.key === "k") {
    move(event.key === "j" ? 1 : -1);
  } else if (event.key === "Escape") {
    one(".event [data-close]")?.click();
  }
});

// A click anywhere in a row follows its first link.
document.addEventListener("click", (event) => {
  const row = around(event, "tr[data-row]");
  if (row && isPlain(event) && !around(event, "a, button, input") && getSelection()?.isCollapsed) {
    linkOf(row)?.click();
  }
});
