// The registry's first panel: which servers can be restored if their zone is lost now, and from which backup.

import { adviceButton } from "./advice.js";
import { bar } from "./board.js";
import { foreign, h, withCode } from "./dom.js";
import { bytes, count, counted, duration, LAGS_S, moment } from "./format.js";

// As in the alerts ServerCopiesOld and BackupRunStopped: a nightly backup is 24 hours old before the next is made.
const OLD_S = 36 * 3600;
// The tone of each state, and what the headline says of servers in it.
const STATES = {
  zone_away: ["bad", "at risk: a zone is unreachable"],
  unreadable: ["bad", "at risk: the copy can't be read"],
  drill_failed: ["bad", "at risk: the last drill failed"],
  zone_retired: ["bad", "of a retired zone"],
  no_backup: ["warn", "at risk: there is no backup"],
  backup_failed: ["warn", "at risk: the last run made no usable backup"],
  stale: ["warn", "at risk: the newest backup is too old"],
  no_rule: ["warn", "at risk: no rule covers the newest backup"],
  owner_unknown: ["warn", "at risk: the owner can't log in where the copy is"],
  volumes: ["warn", "at risk: the data are in volumes that no backup holds"],
  vtpm: ["warn", "at risk: no backup holds the vTPM state"],
  behind: ["lead", "behind: the newest backup has no copy yet"],
  safe: ["good"],
  excluded: ["idle"],
  deleted: ["idle"],
};
const stateOf = (state) => STATES[state] ?? ["warn", `at risk: ${state}`]; // of a later release
const words = (state) => (state === "zone_away" ? "zone unreachable" : state.replaceAll("_", " "));

/** Return the panel of servers as {content, problems, fine} for board.js; `fine` only if there are servers. */
export function serversPart(activity, isCurrent) {
  if (!activity) return { problems: [], content: head("Unknown.") };
  const { time, sums, zones_more: more, worst } = activity.servers;
  const problems = problemsOf(sums, worst, time);
  const exempt = exemptOf(sums).reduce((sum, [, servers]) => sum + servers, 0);
  if (!sums.servers && !exempt && !sums.applying) {
    const none = "No server has a backup yet. A server appears here with its first backup, or `zonegw server backup`.";
    return { problems, content: head(withCode(none), !isCurrent && notCurrent()) };
  }
  const caveat = isCurrent ? sums.applying && h("p", { class: "badge lead" }, "applying") : notCurrent();
  const tone = ["bad", "warn", "lead"].find((one) => problems.some(([own]) => own === one)) ?? "good";
  const asOf = isCurrent ? `As of ${moment(time / 1000)}.` : "This is the last known state.";
  const rest = sums.servers + exempt > worst.length && "The least protected are first. `raftreg server list` has all.";
  const which = exempt ? " to back up" : "";
  const all = sums.servers === 1 ? `The only server${which} is` : `All ${count(sums.servers)} servers${which} are`;
  return {
    problems,
    fine: sums.servers ? `${all} safe, and all peers and zones are healthy` : null,
    content: [
      head(`Which servers are recoverable after a zone loss, and their recovery points. ${asOf}`, caveat),
      h(
        "div",
        { class: !isCurrent && "past" },
        h("div", { class: "answer" }, total(sums, sums.servers ? tone : "idle"), zones(sums.zones, more), ages(sums)),
        table(worst, time),
        sums.deleted_backups && deletedBackups(sums),
        rest && h("div", { class: "panel-foot" }, h("p", { class: "quiet" }, withCode(rest))),
      ),
    ],
  };
}

const notCurrent = () => h("p", { class: "badge warn" }, "not current");
const head = (text, ...more) =>
  h("div", { class: "panel-head" }, h("h2", {}, "Servers"), h("p", { class: "quiet" }, text), more);

const isOverdue = ({ state, copy, newest }, time) =>
  state === "behind" && !copy && (!newest || time - newest.created_at > LAGS_S * 1e6);

function problemsOf({ states, oldest_s: oldest, zones, applying }, worst, time) {
  const problems = present(states)
    .filter(([state]) => state !== "safe")
    .map(([state, servers]) => [stateOf(state)[0], `${counted(servers, "server")} ${stateOf(state)[1]}`, state]);
  if (worst.some((server) => isOverdue(server, time))) {
    problems.push(["warn", `A server has waited for a copy for over ${duration(LAGS_S)}, and has none`, "behind"]);
  }
  for (const [zone, { last_run_s: run }] of Object.entries(zones)) {
    if (run > OLD_S) problems.push(["warn", `Zone ${zone} has reported no backup run for ${duration(run)}`, "stopped"]);
  }
  if (oldest > OLD_S) problems.push(["warn", `The oldest copy of a server is ${duration(oldest)} old`, "stale"]);
  if (applying) problems.push(["lead", "A change has not reached all servers yet: their states may still change"]);
  return problems;
}

/** [state, servers] of the states that have any, the worst first. */
function present(states) {
  const place = ([state]) => Object.keys(STATES).indexOf(state);
  return Object.entries(states).filter(([, servers]) => servers).sort((one, other) => place(one) - place(other));
}

const exemptOf = ({ exempt }) => present(exempt);
const atRiskOf = ({ servers, states }) => servers - states.safe - states.behind;

function total(sums, tone) {
  const { servers, states } = sums;
  const badge = ([state, part]) =>
    h("span", { class: `badge ${stateOf(state)[0]}` }, `${words(state)}: ${count(part)}`);
  return h(
    "div",
    {},
    h("h3", {}, "Safe"),
    h("p", { class: `value ${tone}` }, `${count(states.safe)} of ${count(servers)}`),
    atRiskOf(sums) > 0 && h("p", {}, h("b", {}, `${count(atRiskOf(sums))} at risk`)),
    h("p", {}, present(states).filter(([state]) => state !== "safe").map(badge)),
    exemptOf(sums).length > 0 && h("p", { class: "quiet exempt" }, "Not counted: ", exemptOf(sums).map(badge)),
  );
}

function deletedBackups({ deleted_backups: { images, size, copies_size: copiesSize }, expiry_command: command }) {
  const space = `${counted(images, "backup image")} of ${bytes(size)}, and ${bytes(copiesSize)} of copies in other zones`;
  const text = `Deleted servers have left ${space}. To expire their nightly backups, run \`${command}\` in each zone.`;
  return h("div", { class: "panel-foot deleted-backups" }, h("p", { class: "quiet" }, withCode(text)));
}

function zones(sums, more) {
  const row = ([zone, { servers, states, oldest_s: oldest, last_run_s: run }]) => {
    const atRisk = atRiskOf({ servers, states });
    const figures = [
      `${count(states.safe)} safe`,
      states.behind > 0 && `${count(states.behind)} behind`,
      atRisk > 0 && `${count(atRisk)} at risk`,
      oldest !== null && `oldest ${duration(oldest)}`,
      run !== null && `last run ${duration(run)} ago`,
    ];
    return h(
      "li",
      { "data-key": zone },
      h("b", {}, foreign(zone || "(unknown)")),
      h("span", { class: "quiet" }, figures.filter(Boolean).join(" · ")),
      stack(present(states).reverse(), servers),
    );
  };
  return h(
    "div",
    { class: "zones" },
    h("h3", {}, "By zone"),
    h("ul", {}, Object.entries(sums).map(row)),
    more > 0 && h("p", { class: "quiet" }, `and ${counted(more, "zone")} more, none of them worse`),
  );
}

function stack(parts, whole) {
  let end = 0;
  const polygons = parts.map(([state, part]) => {
    const start = end;
    end += Math.max(1, (100 * part) / whole); // a small part stays visible
    return h("polygon", { class: stateOf(state)[0], points: `${start},0 ${end},0 ${end},1 ${start},1` });
  });
  return h("svg", { viewBox: `0 0 ${end} 1`, preserveAspectRatio: "none", "aria-hidden": "true" }, polygons);
}

function ages({ ages: ranges, without_copy: none }) {
  const rows = ranges.map(({ max_s: to, servers }, place) => {
    const from = ranges[place - 1]?.max_s ?? 0;
    const [unitS, unit] = from < 86400 ? [3600, "h"] : [86400, "days"];
    const label = to === null ? `over ${from / unitS} ${unit}` : `${from / unitS}–${to / unitS} ${unit}`;
    return [label, servers, from < OLD_S ? "lead" : "warn"];
  });
  rows.push(["none usable", none, "bad"]);
  const most = Math.max(1, ...rows.map(([, servers]) => servers));
  const bars = rows.map(([label, servers, tone]) => bar({ label, share: servers / most, value: count(servers), tone }));
  return h("div", {}, h("h3", {}, "By recovery point age (RPO)"), h("dl", { class: "bars" }, bars));
}

function table(servers, time) {
  const columns = { server: "Server", zone: "Zone", copy: "Copy in another zone", state: "State" };
  const heads = Object.entries(columns).map(([name, text]) => h("th", { scope: "col", class: name }, text));
  const body = h("tbody", {}, servers.map((server) => row(server, time)));
  return h("table", { "aria-label": "The least protected servers" }, h("thead", {}, h("tr", {}, heads)), body);
}

function row(one, time) {
  const { server, name, project, zone, state, reason, newest, copy, age_s: age, notes, drill, scrubs } = one;
  const [tone] = stateOf(state);
  const isExempt = tone === "idle";
  const isOld = !isExempt && age > OLD_S;
  const shown = tone !== "bad" && (isOld || isOverdue(one, time)) ? "warn" : tone;
  return h(
    "tr",
    { "data-key": `${server} ${project}` },
    h(
      "td",
      {},
      h("p", {}, h("b", {}, foreign(name || (newest ?? copy)?.name?.trim() || "(no name)"))),
      h("p", { class: "quiet" }, foreign(server)),
    ),
    h("td", { "data-label": "Zone" }, foreign(zone ?? "unknown")),
    h("td", { "data-label": "Copy" }, copy ? [`${duration(age)} old, in `, foreign(copy.zones.join(", "))] : "none"),
    h(
      "td",
      {},
      h("span", { class: `badge ${shown}` }, words(state), isOld && state !== "stale" && ", old"),
      adviceButton(state === "safe" && isOld ? "stale" : state),
      [reason, ...notes].map((text) => h("p", { class: "quiet" }, foreign(text))),
      (drill || (!isExempt && (newest || copy))) &&
        h("p", { class: "quiet drill" }, drill ? drilled(drill, time) : "No drill yet"),
      scrubs.map((scrub) => h("p", { class: "quiet scrub" }, scrubbed(scrub, time))),
    ),
  );
}

function scrubbed({ zone, store, verified_at: then }, time) {
  const when = then === null ? "never verified" : `verified ${duration(Math.max(0, time - then) / 1e6)} ago`;
  return ["Store ", foreign(store), " in ", foreign(zone), `: ${when}`];
}

function drilled({ passed, failure, time: then, zone }, time) {
  const when = `${duration(Math.max(0, time - then) / 1e6)} ago in `;
  return [`Drill ${passed ? "passed" : "failed"} ${when}`, foreign(zone), !passed && [": ", foreign(failure)]];
}
