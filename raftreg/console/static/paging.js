// A list that is read page by page, and the modal dialog of the page.

import { Poller } from "./api.js";
import { byId, h, onActions, render } from "./dom.js";

export const LIST_PAUSE_MS = 2000;

/** Run `work`. If its request fails, show the reason in the element `id`; otherwise clear that element. */
export async function reporting(id, work) {
  try {
    await work();
    render(byId(id));
  } catch (failure) {
    if (failure.status === undefined) throw failure;
    render(byId(id), `This list is not current: ${failure.message}.`);
  }
}

/**
 * A paged list that refreshes itself, with buttons for the previous and the next page.
 * `read(marker)` returns {next, note, isFinal, ...}, which `show` draws. It is read again and again, unless it
 * `isFinal`. The page has the elements NAME-failure and NAME-foot.
 */
export class Pages {
  #markers = [null];
  #page = null;

  constructor(name, read, show) {
    const foot = byId(`${name}-foot`);
    this.poller = new Poller(LIST_PAUSE_MS, () =>
      reporting(`${name}-failure`, async () => {
        const markers = this.#markers;
        if (this.#page?.isFinal) return;
        const page = await read(markers.at(-1));
        if (markers !== this.#markers) return;
        this.#page = page;
        show(page);
        const [isFirst, isLast] = [markers.length === 1, page.next === null];
        render(
          foot,
          h("p", { class: "quiet", role: "status" }, page.note),
          !(isFirst && isLast) && [button("Previous", name, isFirst), button("Next", name, isLast)],
        );
      }),
    );
    onActions(foot, {
      Previous: () => this.#markers.length > 1 && this.#turn(this.#markers.slice(0, -1)),
      Next: () => this.#page && this.#turn([...this.#markers, this.#page.next]),
    });
  }

  restart() {
    this.#turn([null]);
  }

  #turn(markers) {
    this.#markers = markers;
    this.#page = null;
    this.poller.now();
  }
}

// Not `disabled`, which would take the focus away from it at the last page.
const button = (action, name, isOff) =>
  h("button", { "data-action": action, "aria-label": `${action} page of ${name}`, "aria-disabled": `${isOff}` }, action);

/** Open the dialog. Its first button closes it and has the focus; `others` are further buttons. */
export function openDialog(title, content, closing, ...others) {
  const dialog = byId("dialog");
  const close = h("button", { autofocus: "" }, closing);
  close.addEventListener("click", () => dialog.close());
  dialog.replaceChildren(
    h("h2", { id: "dialog-title" }, title),
    h("div", {}, content),
    h("div", { class: "buttons" }, close, others),
  );
  dialog.showModal();
  return dialog;
}
