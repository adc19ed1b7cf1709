// What all pages share. A page asks for a behavior with an attribute:
//
//   data-live       on an element with an id: its contents follow the server. The value can be the
//                   address to load, by default that of the page. Give rows an id too.
//   data-interval   inside such an element: the seconds between refreshes, if they are expensive.
//   data-confirm    on a form: the question to ask before it is sent.
//   data-draft      on a form with autocomplete="off": what was typed survives Back and errors. A
//                   value names the draft, if the form is the same at several addresses.
//   data-repeated   on an empty row of such a form: it is copied if a draft has more rows.
//   data-submit     on a menu: a choice sends its form.
//   data-retry      on any element: the page is loaded again when the server can deliver it.
//   data-back       on a button: it leads to the previous page.

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 15000;

/** Load a page. Status 0 means that the console does not answer. A download has no page. */
export async function load(address) {
  try {
    const response = await fetch(address, {
      headers: { "Kvorum-Refresh": "1" },
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    if (response.headers.has("Content-Disposition")) {
      await response.body.cancel();
      return { status: response.status, page: null };
    }
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    return { status: response.status, page };
  } catch {
    return { status: 0, page: null };
  }
}

/** Make `old` equal to `fresh`. Nodes are kept, and with them the focus and selected text. */
export function morph(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  // A form that is being edited keeps its hidden fields too, such as the revision to check.
  if (old.matches("form[data-edited]")) return;
  if (old.matches("details")) fresh.toggleAttribute("open", old.open);
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  morphChildren(old, fresh);
}

function morphChildren(old, fresh) {
  const kind = (node) => `${node.nodeName}#${node.getAttribute?.("id") ?? ""}`;
  const unused = new Map();
  for (const node of old.childNodes) {
    if (!unused.has(kind(node))) unused.set(kind(node), []);
    unused.get(kind(node)).push(node);
  }
  const wanted = [...fresh.childNodes].map((node) => {
    const kept = unused.get(kind(node))?.shift();
    if (kept) morph(kept, node);
    return kept ?? node;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  const focused = document.activeElement;
  wanted.forEach((node, place) => {
    if (old.childNodes[place] !== node) old.insertBefore(node, old.childNodes[place] ?? null);
  });
  if (document.activeElement !== focused) focused.focus({ preventScroll: true }); // it was moved
}

/** Run `work` again and again while the page is visible. */
export async function repeat(work, interval = INTERVAL_MS) {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, interval));
    if (!document.hidden) await work().catch(reportError);
  }
}

// A form must stay as it was when its question was asked.
const isAsking = () => document.querySelector("dialog[open]");

const refreshedAt = new WeakMap();

function isTooEarly(part) {
  const seconds = part.querySelector("[data-interval]")?.dataset.interval ?? 0;
  return performance.now() < (refreshedAt.get(part) ?? 0) + seconds * 1000;
}

// Why the live parts could not be refreshed, for the banner.
let refreshFailure = "";

async function refreshParts() {
  const pages = new Map();
  let failure = "";
  for (const part of document.querySelectorAll("[data-live]")) {
    // The answer to a form has no address from which it could be loaded again.
    const address = part.dataset.live || (document.body.dataset.method === "GET" && location.href);
    if (!address || isAsking() || isTooEarly(part)) continue;
    if (!pages.has(address)) pages.set(address, await load(address));
    const { status, page } = pages.get(address);
    const fresh = page?.getElementById(part.id);
    if (fresh) refreshedAt.set(part, performance.now());
    if (fresh && !isAsking()) morphChildren(part, fresh);
    if (!fresh && status >= 400) failure = page.querySelector("h1")?.textContent ?? "Error";
    part.classList.toggle("stale", !fresh);
  }
  refreshFailure = failure;
}

function banner(title, detail) {
  const [holder, notice, strong] = ["div", "p", "strong"].map((tag) => document.createElement(tag));
  notice.className = "notice bad";
  strong.textContent = `${title}.`;
  notice.append(strong, ` ${detail}`);
  holder.append(notice);
  return holder;
}

async function refreshHealth() {
  const { status, page } = await load(document.body.dataset.health);
  let fresh = page?.getElementById("health");
  if (status === 401) {
    fresh = banner("The console was restarted", "Open the new address that it has printed.");
  } else if (!fresh) {
    fresh = banner("The console does not answer", "Start it again with kvorum console.");
  } else if (!fresh.hasChildNodes() && refreshFailure) {
    fresh = banner("This page is out of date", `${refreshFailure}.`);
  }
  morphChildren(document.getElementById("health"), fresh);
}

async function retry() {
  const waiting = document.querySelector("[data-retry]");
  if (!waiting || [0, 401, 503].includes((await load(location.href)).status)) return;
  delete waiting.dataset.retry; // if the address is a download, this page stays open
  location.reload();
}

function confirmFirst(event) {
  const { target: form, submitter } = event;
  const dialog = document.getElementById("confirmation");
  if (!form.dataset.confirm || dialog.returnValue === "yes") return;
  event.preventDefault();
  dialog.querySelector("#question").textContent = form.dataset.confirm;
  dialog.querySelector("[value=yes]").textContent = submitter?.textContent ?? "Continue";
  dialog.onclose = () => {
    if (dialog.returnValue === "yes") form.requestSubmit(submitter);
    dialog.returnValue = "";
  };
  dialog.showModal();
}

// The second click of a double click can hit a dialog, or another row of the next page.
function ignoreSecondClick(event) {
  if (event.detail < 2 || !event.target.closest("button, a:not([rel])")) return;
  event.preventDefault();
  event.stopImmediatePropagation();
}

// The forms whose answer has not arrived. The user can stop the request, so the wait is limited.
const sending = new Set();

function sendOnce(event) {
  const form = event.target;
  if (event.defaultPrevented || form.getAttribute("method") !== "post") return;
  if (sending.has(form)) return event.preventDefault();
  sending.add(form);
  setTimeout(() => sending.delete(form), TIMEOUT_MS);
  const sent = { draft: draftName(form), address: location.href, scrollY };
  sessionStorage.setItem("sent", JSON.stringify(sent));
}

/** Only a form that was carried out leads to a page with a message. */
function finishSending() {
  const sent = JSON.parse(sessionStorage.getItem("sent"));
  sessionStorage.removeItem("sent");
  sending.clear();
  if (!sent || !document.getElementById("messages")) return;
  sessionStorage.removeItem(sent.draft);
  if (sent.address === location.href) scrollTo(0, sent.scrollY);
}

// After Back, a browser would put the typed text into a form that has the newest revision in its
// hidden fields, and the text would overwrite changes that the user has not seen. A draft
// therefore has all fields of its form.
function draftName(form) {
  return `draft ${form.dataset.draft || location.href} ${form.getAttribute("action")}`;
}

function keepDrafts() {
  for (const form of document.querySelectorAll("form[data-draft][data-edited]")) {
    sessionStorage.setItem(draftName(form), JSON.stringify([...new FormData(form)]));
  }
}

/** Fields with the same name get their values in order. The form can have other rows by now. */
function fill(form, draft) {
  for (const name of new Set([...new FormData(form).keys(), ...draft.keys()])) {
    const values = draft.getAll(name);
    const fields = () => [...form.elements].filter((field) => field.name === name);
    const row = fields().at(-1)?.closest("[data-repeated]");
    while (row && fields().length < values.length) row.after(row.cloneNode(true));
    fields().forEach((field, place) => {
      if (field.type === "checkbox") field.checked = values.includes(field.value);
      else field.value = values[place] ?? "";
    });
  }
  form.setAttribute("data-edited", "");
  if (!form.querySelector(".draft")) form.prepend(draftNotice(form));
}

/** Without it, the typed text would look like the stored one, even after a reload. */
function draftNotice(form) {
  const [notice, discard] = ["p", "button"].map((tag) => document.createElement(tag));
  notice.className = "draft notice info";
  Object.assign(discard, { type: "button", className: "small", textContent: "Discard" });
  discard.onclick = () => {
    form.removeAttribute("data-edited");
    location.reload();
  };
  notice.append("This form has your earlier input, which may not be saved. ", discard);
  return notice;
}

function restoreDrafts() {
  if (document.body.dataset.method !== "GET") return; // The answer to a form has the typed text.
  // Back, a reload after an outage, or another form of this page, such as Explain. After an error,
  // this page has the address to which its form was sent.
  const isReturn = performance.getEntriesByType("navigation")[0]?.type !== "navigate";
  const comesFrom = (address) => document.referrer.split("?")[0] === address.split(/[?#]/)[0];
  for (const form of document.querySelectorAll("form[data-draft]")) {
    const isSameVisit = isReturn || comesFrom(location.href) || comesFrom(form.action);
    const draft = JSON.parse(sessionStorage.getItem(draftName(form)));
    sessionStorage.removeItem(draftName(form));
    if (draft && isSameVisit) fill(form, new URLSearchParams(draft));
  }
}

/** Until the other page has loaded, the menu shows the choice that this page uses. */
function submitChoice({ target }) {
  if (!target.matches("[data-submit]")) return;
  target.form.requestSubmit();
  target.form.reset();
}

addEventListener("pagehide", keepDrafts);
addEventListener("pageshow", finishSending);
addEventListener("pageshow", restoreDrafts);
addEventListener("click", ignoreSecondClick, { capture: true });
document.addEventListener("submit", confirmFirst);
document.addEventListener("submit", sendOnce);
document.addEventListener("change", submitChoice);
document.addEventListener("input", ({ target }) => target.form?.setAttribute("data-edited", ""));
document.addEventListener("click", ({ target }) => target.closest("[data-back]") && history.back());

if (document.getElementById("health")) {
  repeat(refreshHealth);
  const canRetry = document.querySelector("[data-retry]") && document.body.dataset.method === "GET";
  repeat(canRetry ? retry : refreshParts);
}
