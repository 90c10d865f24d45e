// The upper part of the page, from what `overview()` of the source returns:
//
//   title, caller   the heading, and a line beside it
//   problems        [tone, sentence, topic of advice.js] each; without any, `fine` is shown. Tones: good, lead, idle,
//                   warn, bad; only the last two are alarms
//   outdated        {ageS}, if the server responds with its last known state; the age may be null
//   servers         the content of the first panel, if the source has one
//   tiles           {label, value, note, tone, trend, isOutdated}; `trend` is the next point of a small chart
//   groups          {title, cards, empty, note}; a card is {name, aside, badge, tone, facts: [label, value] each,
//                   note, bars: {label, share: 0 to 1, value, tone} each, key: if the name is not unique}
//   changes         {key, time, subject, verb, detail} each, unless the source has `changes()`
//   lateInS         seconds after which a zone will have no contact, unless its heartbeat gets through
//   parked          the number of parked writes, if the caller may decide on them

import { adviceButton } from "./advice.js";
import { byId, foreign, h, render } from "./dom.js";
import { moment } from "./format.js";

// About a minute.
const TREND_POINTS = 120;
const PROBLEMS_MAX = 12;
const trends = new Map();

export function showBoard({ title, caller, fine, problems, outdated, servers, tiles, groups }) {
  const alarm = ([tone]) => ["warn", "bad"].indexOf(tone) + 1;
  const sorted = [...problems].sort((one, other) => alarm(other) - alarm(one));
  const [[tone, verdict, topic] = ["good", fine], ...others] = sorted;
  const alarms = problems.filter(alarm).length;
  document.title = `${alarms ? `(${alarms}) ` : ""}${title}`;
  render(byId("title"), title);
  render(byId("caller"), foreign(caller));
  byId("health").className = tone;
  render(byId("verdict"), foreign(verdict));
  render(byId("verdict-advice"), adviceButton(topic));
  render(
    byId("problems"),
    others.slice(0, PROBLEMS_MAX).map(([, text, about]) => h("li", {}, foreign(text), adviceButton(about))),
    others.length > PROBLEMS_MAX && h("li", {}, `and ${others.length - PROBLEMS_MAX} more`),
  );
  byId("servers").hidden = !servers;
  render(byId("servers"), servers);
  render(byId("tiles"), tiles.map(tile));
  render(byId("groups"), groups.map(group));
  document.body.classList.toggle("outdated", Boolean(outdated));
  byId("lists-outdated").hidden = !outdated;
}

/** Withdraw what the last board said about the present, because its server has stopped responding. */
export function showUnknown({ problems, tiles }) {
  render(byId("tiles"), tiles.map((last) => tile({ ...last, isOutdated: true })));
  if (problems.length) return;
  byId("health").className = "idle";
  render(byId("verdict"), "The present state is unknown");
}

function tile({ label, value, note, tone, trend, isOutdated }) {
  if (isOutdated && value !== "unknown") {
    return tile({ label, value: "unknown", note: `last known: ${value}`, tone: "idle" });
  }
  return h(
    "div",
    { class: `tile ${tone ?? "plain"}`, "data-key": label },
    h("dt", {}, label),
    h("dd", { class: "value" }, value),
    h("dd", { class: "quiet" }, note, trend !== undefined && chart(label, trend)),
  );
}

function chart(label, value) {
  const values = [...(trends.get(label) ?? Array(TREND_POINTS).fill(0)).slice(1), value];
  trends.set(label, values);
  const top = Math.max(1, ...values);
  const points = values.map((one, place) => `${place},${(19 - (18 * one) / top).toFixed(1)}`).join(" ");
  const box = { viewBox: `0 0 ${TREND_POINTS - 1} 20`, preserveAspectRatio: "none", "aria-hidden": "true" };
  return h("svg", box, h("polygon", { points: `0,20 ${points} ${TREND_POINTS - 1},20` }), h("polyline", { points }));
}

function group({ title, cards, empty, note }) {
  return h(
    "section",
    { "aria-label": title, "data-key": title },
    h("h2", {}, title),
    note && h("p", { class: "quiet" }, note),
    cards.length ? h("ul", { class: "cards" }, cards.map(card)) : h("p", { class: "quiet" }, empty),
  );
}

function card({ name, key = name, aside, badge, tone, facts, bars, note }) {
  return h(
    "li",
    { class: `card ${tone}`, "data-key": key },
    h(
      "div",
      { class: "card-head" },
      h("h3", {}, foreign(name)),
      h("span", { class: "quiet" }, aside),
      h("span", { class: `badge ${tone}` }, badge),
    ),
    facts.length > 0 && h("dl", {}, facts.map(([label, value]) => h("div", {}, h("dt", {}, label), h("dd", {}, value)))),
    bars && h("dl", { class: "bars" }, bars.map(bar)),
    note && h("p", { class: "quiet" }, foreign(note)),
  );
}

export function bar({ label, share, value, tone }) {
  const end = share > 0 ? Math.max(1, 100 * share).toFixed(1) : 0; // a small part stays visible
  const box = { class: tone, viewBox: "0 0 100 1", preserveAspectRatio: "none", "aria-hidden": "true" };
  const filled = h("polygon", { points: `0,0 ${end},0 ${end},1 0,1` });
  return h("div", {}, h("dt", {}, label), h("dd", {}, h("svg", box, filled), h("span", {}, value)));
}

export function showChanges(changes) {
  const row = ({ key, time, subject, verb, detail }) =>
    h(
      "li",
      { "data-key": key },
      h("time", { class: "quiet" }, moment(time)),
      h("p", {}, h("b", {}, foreign(subject)), h("span", {}, verb)),
      h("p", { class: "quiet" }, foreign(detail)),
    );
  render(byId("feed-rows"), changes.length ? changes.map(row) : h("li", { class: "empty" }, "No changes."));
}
