// What all pages share. A page asks for a behavior with an attribute:
//
//   data-live       on an element with an id: its contents follow the server. The value can be the
//                   address to load, by default that of the page. Give rows an id too. A refresh
//                   waits if it would move the row that has the pointer or the keyboard's focus.
//   data-interval   inside such an element: the seconds between refreshes, if they are expensive.
//   data-confirm    on a form: the question to ask before it is sent.
//   data-draft      on a form with autocomplete="off": what was typed survives Back, a reload and
//                   errors. If the form is gone, the page of the error shows the text.
//   data-repeated   on an empty row of such a form: it is copied if a draft has more rows.
//   data-submit     on a menu: a choice sends its form.
//   data-inputs     on a menu: a choice fills the element with this id from a <template> of its
//                   form. There is one for each option.
//   data-retry      on any element: the page is loaded again when the server can deliver it.
//   data-back       on a button: it leads to the previous page.

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 15000;
const DOUBLE_TAP_MS = 500;
const DOUBLE_TAP_PIXELS = 40;
const BORDER_PIXELS = 1; // a row grows by a part of the border when it gets a neighbor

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

// A finger leaves `:hover` on the row that it has touched last.
let isTouching = false;

/** Return the rows in an element that have the pointer or the keyboard's focus. */
export function heldRows(holder) {
  const isHeld = (row) =>
    (!isTouching && row.matches(":hover")) || row.querySelector(":focus-visible");
  return [...holder.querySelectorAll("tbody tr")].filter(isHeld);
}

/** Text above a row can move it as well as other rows can, so a copy is refreshed and measured. */
function movesHeldRow(part, fresh) {
  const ids = heldRows(part).map((row) => row.id);
  if (!ids.length) return false;
  const edges = (holder) =>
    ids.flatMap((id) => {
      const row = [...holder.querySelectorAll("tr")].find((one) => one.id === id);
      const box = row?.getBoundingClientRect() ?? { top: Infinity, bottom: Infinity };
      return [box.top, box.bottom].map((edge) => edge - holder.getBoundingClientRect().top);
    });
  const [before, trial] = [edges(part), part.cloneNode(true)];
  morphChildren(trial, fresh.cloneNode(true));
  part.after(trial);
  const after = edges(trial);
  trial.remove();
  return after.some((edge, place) => Math.abs(edge - before[place]) > BORDER_PIXELS);
}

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
    const mustWait = Boolean(fresh) && movesHeldRow(part, fresh);
    if (fresh && !mustWait && !isAsking()) morphChildren(part, fresh);
    part.classList.toggle("held", mustWait);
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

/** The system counts the clicks of a mouse. The count of taps would begin again with each page. */
function isSecondClick({ pointerType, detail, clientX: x, clientY: y }) {
  if (pointerType !== "touch" && pointerType !== "pen") return detail > 1;
  const [last, at] = [JSON.parse(sessionStorage.getItem("tap")), Date.now()];
  sessionStorage.setItem("tap", JSON.stringify({ at, x, y }));
  if (!last || Math.abs(at - last.at) > DOUBLE_TAP_MS) return false;
  return Math.hypot(x - last.x, y - last.y) < DOUBLE_TAP_PIXELS;
}

// A second click can hit a dialog, or another row of the next page, which the user has not seen.
function ignoreSecondClick(event) {
  if (!isSecondClick(event) || !event.target.closest("button, a:not([rel])")) return;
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
  const hidden = [...form.querySelectorAll("[type=hidden]")].map((one) => [one.name, one.value]);
  const sent = { draft: draftName(form), address: location.href, scrollY, hidden };
  sessionStorage.setItem("sent", JSON.stringify(sent));
}

// For a form that the server has refused: the hidden fields with which it was sent. The answer can
// have a newer revision, which is valid only on the page that shows the conflict.
const refusedFields = new WeakMap();

/** Only a form that was carried out leads to a page with a message. */
function finishSending({ persisted }) {
  const sent = JSON.parse(sessionStorage.getItem("sent"));
  sessionStorage.removeItem("sent");
  sending.clear();
  if (!sent || persisted) return;
  if (document.body.dataset.method === "POST") {
    // A browser cannot load the answer to a form again. Back and a reload now lead to the page of
    // the form, and its draft has the typed text of this answer.
    history.replaceState(null, "", sent.address);
    for (const form of draftForms()) {
      if (draftName(form) !== sent.draft) continue;
      form.setAttribute("data-edited", "");
      refusedFields.set(form, sent.hidden);
    }
  } else if (document.getElementById("messages")) {
    sessionStorage.removeItem(sent.draft);
    if (sent.address === location.href) scrollTo(0, sent.scrollY);
  }
}

const draftForms = () => document.querySelectorAll("form[data-draft]");

/** The beginning of the names of this page's drafts. Other parameters only change its view. */
function draftsOfPage() {
  const query = new URLSearchParams(location.search);
  return `draft ${JSON.stringify([location.pathname, query.get("key"), query.get("name")])}`;
}

function draftName(form) {
  const action = new URL(form.getAttribute("action"), location.href);
  return `${draftsOfPage()} ${action.pathname} ${action.searchParams.get("prefix")}`;
}

// After Back, a browser would put the typed text into a form that has the newest revision in its
// hidden fields, and the text would overwrite changes that the user has not seen. A draft
// therefore has all fields of its form.
function keepDrafts() {
  for (const form of document.querySelectorAll("form[data-draft][data-edited]")) {
    const typed = [...form.querySelectorAll("textarea, input:not([type])")]
      .filter((field) => field.value)
      .map((field) => [field.ariaLabel ?? field.labels[0].firstChild.data.trim(), field.value]);
    const fields = new FormData(form);
    for (const [name, value] of refusedFields.get(form) ?? []) fields.set(name, value);
    sessionStorage.setItem(draftName(form), JSON.stringify({ fields: [...fields], typed }));
  }
}

/** A page from the back/forward cache reads its drafts before the present page is hidden. */
function noteEdit({ target }) {
  target.form?.setAttribute("data-edited", "");
  keepDrafts();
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
    sessionStorage.removeItem(draftName(form));
    location.reload();
  };
  notice.append("This form has your earlier input, which may not be saved. ", discard);
  return notice;
}

function restoreDrafts({ persisted }) {
  // The answer to a form has the typed text, unless it returns from the back/forward cache.
  if (document.body.dataset.method !== "GET" && !persisted) return;
  // Back, a reload, or another form of this page, such as Explain.
  const isReturn = persisted || performance.getEntriesByType("navigation")[0]?.type !== "navigate";
  const path = (address) => address.split(/[?#]/)[0];
  const isSameVisit = isReturn || path(document.referrer) === path(location.href);
  for (const form of draftForms()) {
    const draft = JSON.parse(sessionStorage.getItem(draftName(form)));
    sessionStorage.removeItem(draftName(form));
    if (draft && isSameVisit) fill(form, new URLSearchParams(draft.fields));
  }
}

/** The page of an error has no form, and the form may never return. The user can copy the text. */
function showDrafts() {
  const list = document.getElementById("typed");
  if (!list?.hidden) return;
  for (const name of Object.keys(sessionStorage).filter((one) => one.startsWith(draftsOfPage()))) {
    for (const [label, value] of JSON.parse(sessionStorage.getItem(name)).typed) {
      const [term, holder, text] = ["dt", "dd", "pre"].map((tag) => document.createElement(tag));
      term.textContent = label;
      text.textContent = value;
      holder.append(text);
      list.append(term, holder);
      list.hidden = false;
    }
  }
}

/** The first input keeps its text, because users often type it before they choose. */
function showInputs({ target }) {
  if (!target.matches("[data-inputs]")) return;
  const holder = document.getElementById(target.dataset.inputs);
  const { value } = holder.querySelector("input");
  const template = target.form.querySelectorAll("template")[target.selectedIndex];
  holder.replaceChildren(template.content.cloneNode(true));
  holder.querySelector("input").value = value;
}

/** Until the other page has loaded, the menu shows the choice that this page uses. */
function submitChoice({ target }) {
  if (!target.matches("[data-submit]")) return;
  target.form.requestSubmit();
  target.form.reset();
}

addEventListener("pointerover", ({ pointerType }) => {
  isTouching = pointerType === "touch";
});
addEventListener("pagehide", keepDrafts);
addEventListener("pageshow", finishSending);
addEventListener("pageshow", restoreDrafts);
addEventListener("pageshow", showDrafts);
addEventListener("click", ignoreSecondClick, { capture: true });
document.addEventListener("submit", confirmFirst);
document.addEventListener("submit", sendOnce);
document.addEventListener("change", submitChoice);
document.addEventListener("change", showInputs);
document.addEventListener("input", noteEdit);
document.addEventListener("click", ({ target }) => target.closest("[data-back]") && history.back());

if (document.getElementById("health")) {
  repeat(refreshHealth);
  const canRetry = document.querySelector("[data-retry]") && document.body.dataset.method === "GET";
  repeat(canRetry ? retry : refreshParts);
}
