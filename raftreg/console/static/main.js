// The page's entry point: signs in, polls the overview, and reports when that fails.

import { forgetToken, hasToken, keepToken, Poller, takeTokenFromAddress } from "./api.js";
import { showBoard, showChanges, showUnknown } from "./board.js";
import { byId, render, withCode } from "./dom.js";
import { duration, moment } from "./format.js";
import { startImages } from "./images.js";
import { LIST_PAUSE_MS, reporting } from "./paging.js";
import { startParked } from "./parked.js";
import * as source from "./source.js";

const OVERVIEW_PAUSE_MS = 500;
// The poll interval when a zone is about to lose contact. The registry caches its overview for 200 ms.
const OVERVIEW_PAUSE_MIN_MS = 250;
// Longer than the pause and an overview that waits for a silent peer.
const STALE_MS = 3000;

const opened = Date.now();
let board = null;
let answered = null;
let failure = null;
let parked = null;

takeTokenFromAddress();
const pollers = [new Poller(OVERVIEW_PAUSE_MS, refresh)];
const watch = setInterval(showPulse, OVERVIEW_PAUSE_MS);

async function refresh() {
  const asked = Date.now();
  try {
    board = await source.overview();
    showBoard(board);
    if (board.changes) showChanges(board.changes);
    if (answered === null) startLists();
    followParked(board.parked);
    const soonMs = Math.max(board.lateInS * 1000, OVERVIEW_PAUSE_MIN_MS);
    if (soonMs < OVERVIEW_PAUSE_MS) setTimeout(() => pollers[0].now(), soonMs);
    // The data of a late response may be as old as the request.
    answered = Date.now() - asked > STALE_MS ? asked : Date.now();
    failure = null;
  } catch (error) {
    if (error.status === 401) return askForToken(error);
    failure = error;
  }
  showPulse();
}

function startLists() {
  byId("board").hidden = false;
  byId("sign-out").hidden = !hasToken();
  pollers.push(startImages());
  if (!source.changes) return;
  const follow = async () => showChanges(await source.changes());
  pollers.push(new Poller(LIST_PAUSE_MS, () => reporting("feed-failure", follow)));
}

function followParked(count) {
  if (count === undefined) return;
  if (parked === null) pollers.push((parked = { poller: startParked(), count }).poller);
  if (count !== parked.count) parked.poller.now();
  parked.count = count;
}

/** Show whether the page is live. It is not after a failure, while a request hangs, or after the machine has slept. */
function showPulse() {
  const age = Date.now() - (answered ?? opened);
  const isStale = failure !== null || age > STALE_MS;
  if (!isStale && answered === null) return;
  const why = failure?.message ?? `${location.host} does not respond`;
  const shown = answered === null ? "" : ` What you see is from ${moment(answered)}.`;
  document.body.classList.toggle("stale", isStale);
  if (isStale) document.title = "(!) Not live";
  if (isStale && board) showUnknown(board);
  const [tone, text] = isStale ? ["bad", `Not live for ${duration(age / 1000)}`] : pulseOf(board);
  byId("pulse").className = `badge ${tone}`;
  render(byId("pulse"), text);
  render(byId("gone"), isStale && `Not live: ${why}.${shown} The page keeps trying.`);
}

/** Return the tone and text of the header's badge while the server responds. */
function pulseOf({ outdated }) {
  if (!outdated) return ["good", `Live · ${moment(answered)}`];
  return ["warn", outdated.ageS === null ? "Not current" : `Not current for ${duration(outdated.ageS)}`];
}

function askForToken(refusal) {
  for (const poller of pollers) poller.stop();
  clearInterval(watch);
  render(byId("sign-in-refusal"), hasToken() && `The token was refused: ${refusal.message}`);
  forgetToken();
  byId("dialog").close();
  for (const id of ["board", "gone", "pulse", "caller", "sign-out"]) byId(id).hidden = true;
  render(byId("sign-in-help"), withCode(source.signInHelp));
  byId("sign-in").hidden = false;
  byId("token").focus();
}

// Each user starts with a fresh page, which keeps no data of the previous user.
byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  keepToken(byId("token").value);
  location.reload();
});
byId("sign-out").addEventListener("click", () => {
  forgetToken();
  location.reload();
});
addEventListener("hashchange", () => takeTokenFromAddress() && location.reload());
