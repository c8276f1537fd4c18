// Follows links and forms that stay on the same page, without losing focus or scroll position.

import { actionOf, addressOf, all, around, fetchPage, fieldsOf, isPlain, one, patch } from "./dom.js";

const OPENED_ROW = "[data-row][aria-current] a, a[data-row][aria-current]";

let loading = new AbortController();
let shownAddress = location.pathname + location.search;

/**
 * Show a fetched page in place of the current one.
 * @param {Document} page
 * @param {string} address
 */
export function show(page, address) {
  const shown = one(".app");
  const wanted = one(".app", page);
  if (!shown || !wanted) {
    location.assign(address);
    return;
  }
  if (address !== location.href) history.pushState(null, "", address);
  shownAddress = location.pathname + location.search;
  document.title = page.title;
  for (const menu of all("[popover]:popover-open")) menu.hidePopover();
  patch(shown, wanted);
  for (const form of shown.querySelectorAll("form")) form.reset();
  document.dispatchEvent(new Event("swapped"));
  loadLateParts();
}

/** Scroll to the top of the page. */
export function scrollToTop() {
  one("main")?.scrollTo(0, 0);
  scrollTo(0, 0);
}

/**
 * Go to an address, by a normal navigation if the page cannot be fetched.
 * @param {URL} address
 */
async function visit(address) {
  loading.abort();
  const { signal } = (loading = new AbortController());
  one("main")?.setAttribute("aria-busy", "true");
  try {
    const { page, response } = await fetchPage(address, { signal });
    show(page, response.url);
  } catch {
    if (!signal.aborted) location.assign(address);
  }
}

/** Replace each element with `data-load` by the element with the same id on that page. */
function loadLateParts() {
  for (const part of all("[data-load]")) {
    const address = part.dataset.load ?? "";
    fetchPage(address).then(
      ({ page }) => {
        const wanted = page.getElementById(part.id);
        if (wanted && part.isConnected && part.dataset.load === address) patch(part, wanted);
      },
      () => {}, // the part still has its link
    );
  }
}

document.addEventListener("click", async (event) => {
  const link = around(event, "a[href]:not([data-dialog], [download], [href^='#'], dialog a)");
  if (!link || !isPlain(event) || addressOf(link).pathname !== location.pathname) return;
  event.preventDefault();
  const opened = one(OPENED_ROW);
  const isPaging = link.closest(".pager") !== null;
  await visit(addressOf(link));
  if (isPaging) scrollToTop();
  if (!link.isConnected) (one(OPENED_ROW) ?? opened)?.focus();
  else if (link.closest(".event header, .chart")) one(OPENED_ROW)?.scrollIntoView({ block: "nearest" });
});

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (!(form instanceof HTMLFormElement) || form.closest("dialog")) return;
  const address = actionOf(form);
  if (address.pathname !== location.pathname || event.submitter?.hasAttribute("formaction")) return;
  address.search = String(fieldsOf(form, event.submitter));
  // A form with `data-address-max` needs its POST only if its values do not fit in an address.
  if (form.getAttribute("method") && address.href.length > Number(form.dataset.addressMax ?? 0)) return;
  event.preventDefault();
  visit(address);
});

addEventListener("popstate", () => {
  if (location.pathname + location.search !== shownAddress) visit(new URL(location.href));
});

loadLateParts();
const row = one(OPENED_ROW);
if (row && row.getBoundingClientRect().bottom > innerHeight) row.scrollIntoView({ block: "center" });
