// Shows the form of another page in a dialog, and sends it. Without scripts, the link opens that page.

import { actionOf, addressOf, all, around, fieldsOf, isPlain, one } from "./dom.js";
import { fetchWithProgress } from "./progress.js";
import { scrollToTop, show } from "./swap.js";

const dialog = document.body.appendChild(document.createElement("dialog"));
dialog.setAttribute("aria-labelledby", "sheet-title");
dialog.addEventListener("close", () => {
  if (dialog.open) return;
  if (one("[data-result]", dialog)) location.reload(); // the page is older than the action
  dialog.replaceChildren();
});

/** @param {HTMLElement} sheet */
function open(sheet) {
  for (const menu of all("[popover]:popover-open")) menu.hidePopover();
  dialog.replaceChildren(sheet);
  if (!dialog.open) dialog.showModal();
  one("[autofocus]", sheet)?.focus();
}

document.addEventListener("click", async (event) => {
  if (around(event, "dialog [data-close]")) {
    event.preventDefault();
    dialog.close();
    return;
  }
  const link = around(event, "a[data-dialog]");
  if (!link || !isPlain(event) || one("main .sheet")) return;
  event.preventDefault();
  if (link.ariaBusy) return;
  link.ariaBusy = "true";
  const fetched = await fetchWithProgress(link, addressOf(link)).catch(() => null);
  link.ariaBusy = null;
  const sheet = fetched && one(".app .sheet", fetched.page);
  if (sheet) open(sheet);
  else location.assign(addressOf(link));
});

// A click beside a dialog closes it, unless it has input or a secret that would be lost.
dialog.addEventListener("mousedown", (event) => {
  if (event.target === dialog && !one("form[method], #secret", dialog)) dialog.close();
});

dialog.addEventListener("submit", async (event) => {
  const form = event.target;
  if (!(form instanceof HTMLFormElement) || !form.getAttribute("method")) return;
  event.preventDefault();
  if (form.ariaBusy) return;
  form.ariaBusy = "true";
  try {
    const body = form.getAttribute("enctype") ? new FormData(form) : fieldsOf(form, event.submitter);
    const { page, response } = await fetchWithProgress(one(".buttons", form), actionOf(form), { method: "POST", body });
    const notice = one("[data-logged-out]", form);
    if (notice && response.headers.has("Console-Keep-Form")) {
      notice.hidden = false; // the login form cannot carry a file, or a long text
      return;
    }
    // After a login, a redirect leads to the unsent form.
    const sheet = !(response.redirected && response.ok) && one(".sheet", page);
    if (sheet) {
      sheet.toggleAttribute("data-result", response.ok && !sheet.matches("form"));
      open(sheet);
      return;
    }
    dialog.close();
    show(page, response.url);
    scrollToTop();
  } catch {
    one("[data-unanswered]", form)?.removeAttribute("hidden");
  } finally {
    form.ariaBusy = null;
  }
});
