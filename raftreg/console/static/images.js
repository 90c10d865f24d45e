// The list of images, its search, and the details of one.

import { byId, foreign, h, onActions, render } from "./dom.js";
import { bytes, count, counted, fullMoment, moment } from "./format.js";
import { openDialog, Pages } from "./paging.js";
import * as source from "./source.js";

const PAGE_ROWS = 10;
// The servers find only whole names. For a part of a name, one page of results reads at most so many images, once.
const SCAN_ROWS = 250;
const SCAN_REQUESTS_MAX = 4;
const ID = /^([1-9]\d{0,14}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})$/i;
const TONES = { active: "good", killed: "bad", lost: "bad", parked: "warn", deactivated: "warn" };

export function startImages() {
  let search = parse("");
  let shown = [];
  const pages = new Pages(
    "images",
    async (marker) => {
      const meant = { ...search, query: await Promise.all(search.query.map(withProjectId)) };
      return meant.text ? find(meant, marker) : list(meant, marker);
    },
    (page) => {
      shown = page.images;
      render(byId("images-rows"), shown.map(row));
    },
  );
  const begin = () => {
    search = parse(byId("query").value);
    pages.restart();
  };
  byId("search").addEventListener("submit", (event) => {
    event.preventDefault();
    begin();
  });
  byId("query").addEventListener("input", (event) => event.target.value || begin());
  document.addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.closest("input, dialog")) return;
    event.preventDefault();
    byId("query").focus();
  });
  onActions(byId("images-rows"), { show: (uuid) => showDetails(shown.find((image) => image.uuid === uuid)) });
  return pages.poller;
}

/** Terms like owner:demo become `query`, the parameters for the server. The rest is `text`. */
function parse(typed) {
  const query = [];
  const text = typed.replace(/(?<=^|\s)(\w+):(\S+)/g, (term, name, value) => {
    if (!Object.hasOwn(source.filters, name)) return term;
    query.push([source.filters[name], value]);
    return "";
  });
  return { query, text: text.trim() };
}

/** An owner's UUID with dashes or capitals becomes Keystone's form, unless an image has that owner as typed. */
async function withProjectId([name, typed]) {
  const meant = typed.replaceAll("-", "").toLowerCase();
  if (name !== "owner" || meant === typed || !/^[0-9a-f]{32}$/.test(meant)) return [name, typed];
  const { images, next } = await source.images([[name, typed]], null, 1);
  return [name, images.length || next !== null ? typed : meant];
}

async function list({ query }, marker) {
  const page = await source.images(query, marker, PAGE_ROWS);
  const none = page.next === null ? "No images." : "None on this page; the next one goes further back.";
  return { ...page, note: page.images.length ? "Newest first." : none };
}

/** Images with this ID or whole name, however old, and then the newest whose names contain the text. */
async function find({ query, text }, marker) {
  const found = new Map();
  if (marker === null) {
    const withId = ID.test(text) ? await source.imagesById(text) : [];
    const named = await source.images([...query, ["name", text]], null, PAGE_ROWS);
    for (const image of [...withId, ...named.images]) found.set(image.uuid, image);
  }
  let [next, read, matches] = [marker, 0, 0];
  for (let request = 0; request < SCAN_REQUESTS_MAX && matches < PAGE_ROWS; request++) {
    const page = await source.images(query, next, SCAN_ROWS);
    next = page.next;
    for (const image of page.images) {
      read++;
      if (!image.name?.toLowerCase().includes(text.toLowerCase())) continue;
      found.set(image.uuid, image);
      if (++matches === PAGE_ROWS && image !== page.images.at(-1)) {
        next = image.marker;
        break;
      }
    }
    if (next === null) break;
  }
  const rest = next === null ? "" : ` after reading ${counted(read, "image")}; the next page goes further back`;
  const note = `${count(found.size)} found at ${moment(Date.now())}${rest}.`;
  return { images: [...found.values()], next, note, isFinal: true };
}

const nameOf = (image) => foreign(image.name?.trim() || "(no name)");
const placesOf = (image) => image.places.map((place) => h("span", { class: "chip" }, foreign(place)));

function row(image) {
  const name = h("button", { class: "link", "data-action": "show", "data-value": image.uuid }, nameOf(image));
  return h(
    "tr",
    { "data-key": image.uuid },
    h("td", { class: "number wide quiet" }, image.number),
    h("th", { scope: "row" }, name),
    h("td", {}, h("span", { class: `badge ${TONES[image.status] ?? "idle"}` }, image.status)),
    h("td", { class: "wide" }, foreign(image.owner ?? "")),
    h("td", { class: "size wide" }, bytes(image.size)),
    h("td", { class: "places" }, placesOf(image)),
  );
}

function showDetails(image) {
  const facts = {
    UUID: image.uuid,
    Number: image.number,
    Status: image.status,
    Owner: image.owner,
    Visibility: image.visibility,
    Format: [image.disk_format, image.container_format].filter(Boolean).join(", "),
    Size: image.size === null ? null : `${bytes(image.size)} (${counted(image.size, "byte")})`,
    "Data in": image.places.join(", ") || "no store",
    "Home zone": image.home_zone,
    Tags: image.tags.join(", "),
    Created: fullMoment(image.created),
    Updated: fullMoment(image.updated),
    [image.os_hash_algo ?? "Hash"]: image.os_hash_value,
  };
  const known = Object.entries(facts).filter(([, value]) => value);
  const terms = known.map(([label, value]) => [h("dt", {}, foreign(label)), h("dd", {}, foreign(value))]);
  openDialog(nameOf(image), h("dl", { class: "details" }, terms), "Close");
}
