// The page "Changes". pages/changes.py explains why it polls.

import { heldRows, load, repeat } from "./console.js";

const INTERVAL_MS = 1000;
const MAX_ROWS = 1000;

const byId = (id) => document.getElementById(id);
const rows = document.querySelector("#list tbody");
const address = new URL(byId("changes").dataset.address, location.href);

// After Back, the list begins again where it has begun before.
const isBack = performance.getEntriesByType("navigation")[0]?.type === "back_forward";
const start = (isBack && history.state) || { ...byId("changes").dataset };
history.replaceState(start, "");

// The table has received all changes up to this revision of this namespace, or a row about a gap.
// For several partitions, it is a list with commas.
let { revision, namespace } = start;
let count = 0;
// The changes that were read since the table was last up to date.
let backlog = 0;
let isPaused = false;

function showState(state, tone, detail) {
  if (byId("state").textContent !== state) byId("state").textContent = state;
  byId("state").className = `badge ${tone}`;
  byId("detail").textContent = detail;
  byId("skip").hidden = state !== "Catching up";
}

function continuation() {
  return `The list continues ${revision.includes(",") ? "from here" : `after revision ${revision}`}.`;
}

function showProgress(behind) {
  const number = (value) => value.toLocaleString("en");
  if (behind > 0) {
    showState("Catching up", "warn", `Revisions to read: ${number(behind)}`);
    return;
  }
  const counted = count === 1 ? "1 change" : `${number(count)} changes`;
  const kept = count > MAX_ROWS ? `; the page keeps ${number(MAX_ROWS)} rows` : "";
  showState("Live", "good", count ? counted + kept : "");
}

/** New rows would move all others. */
function mustWait() {
  const isHeld = !isPaused && heldRows(rows).length > 0;
  if (isHeld) showState("Paused", "warn", "until you leave the row");
  return isPaused || isHeld;
}

async function follow() {
  if (mustWait()) return;
  address.searchParams.set("since", revision);
  address.searchParams.set("namespace_id", namespace);
  address.searchParams.set("backlog", backlog);
  const { page } = await load(address);
  if (mustWait()) return; // the same changes are loaded again after the pause
  const fresh = page?.getElementById("following");
  if (!fresh) {
    const reason = page?.querySelector("h1")?.textContent ?? "The console does not answer";
    showState("Interrupted", "bad", `${reason}. ${continuation()}`);
    return;
  }
  revision = fresh.dataset.revision;
  if (fresh.dataset.namespace !== "0") namespace = fresh.dataset.namespace;
  count += Number(fresh.dataset.count);
  backlog = fresh.dataset.behind === "0" ? 0 : backlog + Number(fresh.dataset.count);
  rows.prepend(...fresh.children);
  for (const row of [...rows.children].slice(MAX_ROWS)) row.remove();
  byId("list").hidden = !rows.children.length;
  byId("waiting").hidden = !byId("list").hidden;
  showProgress(Number(fresh.dataset.behind));
}

byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  byId("pause").textContent = isPaused ? "Resume" : "Pause";
  if (isPaused) showState("Paused", "warn", continuation());
  else showProgress(0);
});

repeat(follow, INTERVAL_MS);
