// Offers the browser's time zone in the menus. The server formats all times.

import { all } from "./dom.js";

function offerLocalZone() {
  const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  for (const button of all("button[data-local-zone]")) {
    button.setAttribute("value", zone);
    button.textContent = `Local time (${zone})`;
    button.hidden = zone === "UTC";
  }
}

document.addEventListener("swapped", offerLocalZone);
offerLocalZone();
