// Reports the browser's time zone, and offers it in the menus. The server formats all times.

import { all, one } from "./dom.js";

const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** Reload only after a change of the cookie, because the server may not know the zone. */
function reportZone() {
  const cookie = `pyesdb-browser-zone=${zone}`;
  const isReported = () => document.cookie.split("; ").includes(cookie);
  if (isReported()) return;
  const root = new URL("../..", import.meta.url).pathname.replace(/(?!^)\/$/, "");
  document.cookie = `${cookie}; Path=${root}; Max-Age=31536000; SameSite=Lax`;
  const shown = document.documentElement.dataset.defaultZone ?? zone;
  if (shown !== zone && one(".app") && isReported()) location.reload();
}

function offerLocalZone() {
  for (const button of all("button[data-local-zone]")) {
    button.setAttribute("value", zone);
    button.textContent = `Local time (${zone})`;
    button.hidden = zone === "UTC";
  }
}

document.addEventListener("swapped", offerLocalZone);
offerLocalZone();
reportZone();
