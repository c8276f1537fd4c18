// Buttons that copy the text of an element (`data-copy`) or an address (`data-copy-link`).

import { around } from "./dom.js";

const CONFIRM_MS = 1500;

/** @param {HTMLElement} button */
async function textOf(button) {
  const { copy, copyLink, copyFrom } = button.dataset;
  if (copyLink) return new URL(copyLink, location.href).href;
  if (!copyFrom) return document.getElementById(copy ?? "")?.textContent ?? "";
  const response = await fetch(copyFrom);
  if (!response.ok || response.redirected) throw new Error(`The server answered with status ${response.status}.`);
  return response.text();
}

document.addEventListener("click", async (event) => {
  const button = around(event, "[data-copy], [data-copy-link]");
  if (!button) return;
  try {
    await navigator.clipboard.writeText(await textOf(button));
    button.classList.add("copied");
    setTimeout(() => button.classList.remove("copied"), CONFIRM_MS);
  } catch {
    // Browsers offer the clipboard only on loopback and with TLS, so let the user copy the text.
    const source = document.getElementById(button.dataset.copy ?? "");
    if (source) getSelection()?.selectAllChildren(source);
    else prompt("Copy this link:", await textOf(button));
  }
});
