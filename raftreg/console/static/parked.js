// Parked writes of a zone, with retry and discard.

import { ask } from "./api.js";
import { byId, foreign, h, onActions, render } from "./dom.js";
import { counted, moment } from "./format.js";
import { openDialog, Pages } from "./paging.js";

const PATH = "zonegw/v1/parked";
const PAGE_ROWS = 10;
const OPERATIONS = { create_image: "Create", update_image: "Update", delete_image: "Delete" };

export function startParked() {
  let shown = [];
  const pages = new Pages(
    "parked",
    async (after) => {
      const page = await ask(PATH, { query: [["after", after], ["limit", PAGE_ROWS]] });
      return { ...page, note: page.parked.length ? "" : "None. A write that the registry refuses waits here." };
    },
    (page) => {
      shown = page.parked;
      render(byId("parked-rows"), shown.map(row));
    },
  );
  const deciding = (decision) => (position) => {
    const write = shown.find((one) => one.position === Number(position));
    confirm(write, decision(write), () => pages.restart());
  };
  onActions(byId("parked-rows"), { retry: deciding(retry), discard: deciding(discard) });
  byId("parked").hidden = false;
  return pages.poller;
}

function described({ op, name, uuid, changed }) {
  const what = changed.length > 0 && [" (", foreign(changed.join(", ")), ")"];
  return [OPERATIONS[op] ?? op, " ", h("b", {}, foreign(name || uuid)), what];
}

function row(write) {
  const { position, reason, behind, user, parked_us: parked } = write;
  const button = (label, action) =>
    h("button", { "data-action": action, "data-value": position, "aria-label": `${label} write ${position}` }, label);
  const why = behind === null ? reason.message : `It follows write ${behind}, and is retried or discarded with it.`;
  const origin = [`Write ${position}`, user && [" by ", foreign(user)], ` · ${moment(parked / 1000)} · `];
  return h(
    "li",
    { "data-key": position },
    h(
      "div",
      {},
      h("p", {}, described(write), " ", behind === null && h("span", { class: "badge warn" }, reason.code)),
      h("p", { class: "quiet" }, origin, foreign(why)),
    ),
    behind === null && h("div", { class: "buttons" }, button("Retry", "retry"), button("Discard", "discard")),
  );
}

function retry({ op, reason }) {
  const needsUuid = op === "create_image" && reason.code === "uuid_taken";
  return {
    action: "retry",
    label: needsUuid ? "Retry with a new UUID" : "Retry",
    style: "primary",
    body: { new_uuid: needsUuid },
    effect: needsUuid
      ? "Another image has this UUID. This image gets a new UUID: tell its owner."
      : "It is sent again with the writes that follow it. Its values replace what other clients have set since.",
    done: ({ retried, uuid }) => `Put ${counted(retried, "write")} of image ${uuid} back into the queue.`,
  };
}

function discard({ op }) {
  const lost = op === "create_image" ? "the image and its data" : "image data that only they have added";
  return {
    action: "discard",
    label: "Discard",
    style: "danger",
    body: { yes: true },
    effect: `It is deleted with the writes that follow it, and with ${lost}. This can't be undone.`,
    done: ({ discarded, uuid }) => `Discarded ${counted(discarded, "write")} of image ${uuid}.`,
  };
}

function confirm(write, { action, label, style, body, effect, done }, refresh) {
  const button = h("button", { class: style }, label);
  const refusal = h("p", { class: "failure", role: "alert" });
  const content = [h("p", {}, described(write)), h("p", { class: "quiet" }, write.uuid), h("p", {}, effect), refusal];
  const dialog = openDialog(`${label}: write ${write.position}`, content, "Cancel", button);
  button.addEventListener("click", async () => {
    if (button.ariaDisabled === "true") return;
    button.ariaDisabled = "true";
    let outcome;
    try {
      outcome = done(await ask(`${PATH}/${write.position}/${action}`, { body }));
      if (button.isConnected) dialog.close();
      byId("parked-title").focus();
    } catch (failure) {
      const isUnknown = failure.status === 0 || [500, 502, 504].includes(failure.status);
      outcome = `${failure.message}.${isUnknown ? " The outcome is unknown: check the list before you retry." : ""}`;
      render(refusal, outcome);
      button.ariaDisabled = "false";
    }
    render(byId("parked-notice"), outcome);
    refresh();
  });
}
