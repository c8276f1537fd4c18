// Keeps the elements with `data-live` current, by long polls for the page itself.

import { all, fetchPage, one, patch } from "./dom.js";

const PAUSE_MS = 500;
const RETRY_MS = 2000;
/** After an action, polls do not wait, because its effects may follow without a new event. */
const EAGER_MS = 5000;
const ANSWER_MAX_MS = 15000;
/** Rows stay in place once the user has scrolled this far. */
const SCROLLED_PX = 120;

let running = new AbortController();
let isPressed = false;

/** True if new rows would move what the user is reading. */
function isReading() {
  const scrolled = Math.max(one("main")?.scrollTop ?? 0, scrollY);
  return scrolled > SCROLLED_PX || one(".event, [data-live=rows] :focus-visible") !== null;
}

/**
 * Return the ids of the rows that only the fetched page has.
 * @param {Document} page
 */
function newRows(page) {
  const ids = all("[data-live=rows] [data-row][id]", page).map((row) => row.id);
  const known = ids.findIndex((id) => document.getElementById(id));
  return { ids: known < 0 ? ids : ids.slice(0, known), isAll: known < 0 };
}

/** @param {Document} page */
function update(page) {
  const { ids, isAll } = newRows(page);
  const isBusy = isPressed || getSelection()?.isCollapsed === false;
  const keepsRows = isBusy || (isReading() && one("[data-live=rows] [data-row]") !== null);
  for (const part of all("[data-live]")) {
    const wanted = page.getElementById(part.id);
    if (wanted && !(part.dataset.live === "rows" ? keepsRows : isBusy)) patch(part, wanted);
  }
  if (!keepsRows) for (const id of ids) document.getElementById(id)?.classList.add("fresh");
  const button = one("#new-rows");
  if (!button) return;
  button.hidden = !keepsRows || !ids.length;
  button.textContent = `${ids.length}${isAll ? "+" : ""} new`;
}

/**
 * Wait for a time, or until the signal is aborted.
 * @param {number} ms
 * @param {AbortSignal} signal
 */
function sleep(ms, signal) {
  const over = AbortSignal.any([signal, AbortSignal.timeout(ms)]);
  return new Promise((resolve) => over.addEventListener("abort", resolve));
}

/** Poll until the page changes or the tab is hidden. A hidden tab must not hold a connection. */
async function run() {
  running.abort();
  const { signal } = (running = new AbortController());
  const { liveUrl, seen: first } = one("main")?.dataset ?? {};
  let seen = first ?? "";
  let pause = PAUSE_MS;
  let previousTookMs = 0;
  const eagerUntil = one("#message") ? performance.now() + EAGER_MS : 0;
  while (liveUrl && !document.hidden && !signal.aborted) {
    await sleep(pause, signal);
    const startedAt = performance.now();
    try {
      const { page, response } = await fetchPage(liveUrl, {
        headers: { "Console-Seen": startedAt < eagerUntil ? "none" : seen },
        signal: AbortSignal.any([signal, AbortSignal.timeout(ANSWER_MAX_MS)]),
      });
      const isGone = response.redirected || [403, 404].includes(response.status);
      // A reload would lose the input of a dialog, or the answer to the form that removed the store.
      if (isGone && !one("dialog[open]")) location.reload();
      if (isGone || !response.ok) throw new Error(`The server answered with status ${response.status}.`);
      seen = one("main", page)?.dataset.seen ?? "";
      // A page that is slow to build twice in a row is requested less often. One slow answer may be chance.
      const tookMs = Number(response.headers.get("Console-Took-Ms"));
      const intervalMs = 10 * Math.min(tookMs, previousTookMs);
      previousTookMs = tookMs;
      pause = Math.max(PAUSE_MS, intervalMs - (performance.now() - startedAt));
      update(page);
      document.body.classList.remove("offline");
    } catch {
      if (!signal.aborted) document.body.classList.add("offline");
      seen = "none"; // the server then answers without waiting
      pause = RETRY_MS;
    }
  }
}

document.addEventListener("pointerdown", () => (isPressed = true));
for (const name of ["pointerup", "pointercancel", "contextmenu"]) {
  document.addEventListener(name, () => (isPressed = false));
}
document.addEventListener("visibilitychange", run);
document.addEventListener("swapped", () => {
  document.body.classList.remove("offline"); // the server has just sent this page
  run();
});
run();
