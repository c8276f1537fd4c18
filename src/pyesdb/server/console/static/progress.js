// Shows a progress bar while a slow request is unanswered.

import { fetchPage } from "./dom.js";

const EVERY_MS = 500;

/**
 * Fetch a page. If that is slow, add a bar to `place`. The bar has a value if the server has one.
 * @param {Element | null} place
 * @param {string | URL} address
 * @param {RequestInit} options
 */
export async function fetchWithProgress(place, address, options = {}) {
  const job = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const bar = document.createElement("progress");
  bar.ariaLabel = "Progress";
  let isWaiting = true;

  async function poll() {
    if (!isWaiting) return;
    if (!bar.isConnected) place?.append(bar);
    const { done, total } = await fetch(new URL(`../../progress?job=${job}`, import.meta.url))
      .then((response) => response.json())
      .catch(() => ({}));
    if (total) bar.value = done / total;
    setTimeout(poll, EVERY_MS);
  }

  setTimeout(poll, EVERY_MS);
  try {
    return await fetchPage(address, { ...options, headers: { "console-job": job } });
  } finally {
    isWaiting = false;
    bar.remove();
  }
}
