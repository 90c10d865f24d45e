// Parked writes of a zone beside the registry's values, with retry and discard.

import { ask } from "./api.js";
import { byId, foreign, h, onActions, render, withCode } from "./dom.js";
import { counted, moment } from "./format.js";
import { openDialog, Pages } from "./paging.js";

const PATH = "zonegw/v1/parked";
const PAGE_ROWS = 10;
const OPERATIONS = { create_image: "Create", update_image: "Update", delete_image: "Delete" };
const OUTCOME_PAUSE_MS = 300;

// Counts the decisions, so that only the latest one reports in the notice.
let decisions = 0;

export function startParked() {
  const pages = new Pages(
    "parked",
    async (after) => {
      const page = await ask(PATH, { query: [["after", after], ["limit", PAGE_ROWS]] });
      return { ...page, note: page.parked.length ? "" : "None. A write that the registry refuses waits here." };
    },
    (page) => render(byId("parked-rows"), page.parked.map(row)),
  );
  const deciding = (decision) => (position) => review(position, decision, () => pages.restart());
  onActions(byId("parked-rows"), { retry: deciding(retry), discard: deciding(discard) });
  byId("parked").hidden = false;
  return pages.poller;
}

const subject = ({ name, uuid, owner }) => [h("b", {}, foreign(name || uuid)), owner && [" of project ", foreign(owner)]];

/** Render each value of a write beside the registry's. */
function comparison(changes) {
  const side = (label, ...value) => h("dd", {}, h("span", { class: "quiet" }, `${label}: `), value);
  const values = ({ attribute, ours, theirs, is_conflict: isConflict, author }) => [
    h("dt", {}, foreign(attribute)),
    side("This zone", foreign(ours)),
    side("Registry", isConflict ? h("b", {}, foreign(theirs)) : foreign(theirs)),
    author !== null && side("Its author", foreign(author)),
  ];
  return h("dl", { class: "comparison" }, changes.map(values));
}

function row(write) {
  const { position, op, reason, behind, author, changes, parked_us: parked } = write;
  const button = (label, action) =>
    h("button", { "data-action": action, "data-value": position, "aria-label": `${label} write ${position}` }, label);
  const why = behind === null ? reason.message : `It follows write ${behind}: decide on that first.`;
  const badge = behind === null && h("span", { class: "badge warn" }, reason.code);
  return h(
    "li",
    { "data-key": position },
    h(
      "div",
      {},
      h("p", {}, OPERATIONS[op] ?? op, " ", subject(write), " ", badge),
      h("p", { class: "quiet" }, `Write ${position} by `, foreign(author)),
      comparison(changes),
      h("p", { class: "quiet" }, `Parked ${moment(parked / 1000)} · `, foreign(why)),
    ),
    behind === null && h("div", { class: "buttons" }, button("Retry", "retry"), button("Discard", "discard")),
  );
}

function retry({ needs_new_uuid: needsUuid, owner, retry: decision }) {
  const ownerInWords = owner ? ["its owner, project ", foreign(owner)] : "its owner";
  return {
    ...decision,
    action: "retry",
    label: needsUuid ? "Retry with a new UUID" : "Retry",
    body: { new_uuid: needsUuid },
    effect: needsUuid
      ? ["Another image has this UUID. This image gets a new UUID: tell ", ownerInWords, "."]
      : "The write is sent again, with the writes that follow it.",
    done: ({ retried, uuid }) => [
      `Retried ${counted(retried, "write")} of image ${uuid}.`,
      needsUuid && [" Give this new UUID to ", ownerInWords, "."],
    ],
  };
}

function discard({ discard: decision }) {
  return {
    ...decision,
    action: "discard",
    label: "Discard",
    body: { yes: true },
    effect: "The write is dropped, with the writes that depend on it.",
    done: ({ discarded, sent, held, uuid }) => [
      `Discarded ${counted(discarded, "write")} of image ${uuid}.`,
      held > 0 && ` Left ${counted(held, "later write")} parked.`,
      sent > 0 && ` Sent ${counted(sent, "later write")}.`,
    ],
  };
}

/** Ask the gateway what the decision would lose, and then ask the user. */
async function review(position, decide, refresh) {
  const notice = byId("parked-notice");
  const mine = ++decisions;
  notice.className = "";
  render(notice, "Comparing with the registry…");
  try {
    const chain = await ask(`${PATH}/${position}`);
    if (mine !== decisions) return;
    render(notice);
    confirm(chain, decide(chain), refresh);
  } catch (failure) {
    if (failure.status === undefined) throw failure;
    render(notice, `${failure.message}.`);
    refresh();
  }
}

function confirm(chain, { action, label, body, effect, losses, notes, digest, done }, refresh) {
  const button = h("button", { class: losses.length ? "danger" : "primary" }, label);
  const refusal = h("p", { class: "failure", role: "alert" });
  const content = [
    h("p", {}, subject(chain)),
    h("p", { class: "quiet" }, chain.uuid),
    h("p", {}, effect),
    h("p", {}, losses.length ? "This can't be undone:" : "Nothing is lost."),
    losses.length > 0 && h("ul", { class: "steps" }, losses.map((loss) => h("li", {}, foreign(loss)))),
    [...notes, chain.warning].map((note) => note && h("p", {}, withCode(note))),
    refusal,
  ];
  const dialog = openDialog(`${label}: write ${chain.position}`, content, "Cancel", button);
  button.addEventListener("click", async () => {
    if (button.ariaDisabled === "true") return;
    button.ariaDisabled = "true";
    try {
      const result = await ask(`${PATH}/${chain.position}/${action}`, { body: { ...body, digest } });
      if (button.isConnected) dialog.close();
      byId("parked-title").focus();
      refresh();
      await report(done(result), result);
    } catch (failure) {
      const isUnknown = failure.status === 0 || [500, 502, 504].includes(failure.status);
      const outcome = `${failure.message}.${isUnknown ? " The outcome is unknown: check the list before you retry." : ""}`;
      render(refusal, outcome);
      render(byId("parked-notice"), outcome);
      button.ariaDisabled = "false";
    }
    refresh();
  });
}

/** Show `summary` in the notice, and follow the writes at `first` to `last` until the registry has decided on them. */
async function report(summary, { first, last }) {
  const notice = byId("parked-notice");
  const mine = ++decisions;
  render(notice, summary);
  while (first <= last) {
    const { state, message } = await ask(`${PATH}/${first}/outcome`, { query: [["last", last]] }).catch((failure) => ({
      message: `The registry's decision is unknown: ${failure.message}.`,
      state: [401, 403].includes(failure.status) ? "refused" : "unreachable",
    }));
    if (mine !== decisions) return;
    notice.className = ["applied", "pending"].includes(state) ? "" : "refused";
    render(notice, summary, " ", foreign(message));
    if (!["pending", "unreachable"].includes(state)) return;
    await new Promise((resolve) => setTimeout(resolve, OUTCOME_PAUSE_MS));
  }
}
