// What the page shows of the registry. It is served as source.js; gateway.js has the same exports.

import { ask } from "./api.js";
import { baseImageCards } from "./distribution.js";
import { bytes, count, counted, duration, LATE_S, lateAfterS, linkFacts, moment, STALE_S } from "./format.js";
import { costCards, ruleCard } from "./replication.js";
import { serversPart } from "./servers.js";

const API = "registry/v1";

export const signInHelp = "Open the address that `raftreg console` has printed, or enter the token at its end.";

/** Search terms NAME:VALUE, and their parameters. */
export const filters = { owner: "owner", tag: "tag", status: "status", zone: "data_zone", lost: "lost" };
const NO_BACKUP = { label: "Registry backup", value: "none", note: "in the last 8 days", tone: "warn" };
// If more zones have no contact, the summary has one line for all of them.
const ZONES_NAMED_MAX = 3;

let last = null;
let wasCurrent = false;

/** Fetch the data for the upper part of the page (board.js). */
export async function overview() {
  const { leader, peers, activity, recent_backup: hasBackup } = await ask(`${API}/overview`);
  const quorum = quorumOf(peers, leader);
  const leading = peers.find((peer) => peer.name === leader)?.status;
  // A peer that has lost its leader, or a leader without a quorum, still responds with its last known state.
  const staleness = activity ? activity.staleness_s : (leading?.staleness_s ?? null);
  const isCurrent = Boolean(leader) && !quorum.isLost && staleness !== null && !(staleness > STALE_S);
  wasCurrent = isCurrent;
  const peerCards = peers.map((peer) => peerCard(peer, leader));
  const zoneCards = activity?.zones.map((zone) => zoneCard(zone, isCurrent)) ?? [];
  const zones = countZones(activity, zoneCards);
  const { rules = {}, applying } = activity?.replication ?? {};
  const servers = serversPart(activity, isCurrent);
  const ruleCards = Object.entries(rules).map(([name, sums]) =>
    ruleCard(name, sums, { applying, isCurrent, zones: activity.zones }),
  );
  const replicationCards = [...ruleCards, ...costCards(activity?.zones ?? [])];
  const baseCards = baseImageCards(activity?.base_images, isCurrent);
  const parts = [servers, ...peerCards, zones, ...zoneCards, ...ruleCards, ...baseCards];
  const problems = parts.flatMap((part) => part.problems);
  const first = (tone, text) => problems.unshift([tone, text, "peers"]);
  if (!leader) first("bad", "The registry has no leader: it accepts no writes, and its data may be old");
  else if (quorum.isLost) first("bad", "The registry has no quorum: it accepts no writes, and its data may be old");
  else if (!isCurrent) first("warn", "This page may be old: the peer that supplies its data lags behind the leader");
  else if (zones.isUnheard) first("warn", "The state of the zones is unknown: the leader does not respond");
  if (!activity) first("warn", "Servers, zones and changes are unknown: the queried peer did not return them");
  const rate = activity && changesPerSecond(activity);
  const unknown = (label) => ({ label, value: "unknown", tone: "idle" });
  const troubleFirst = (one, other) => troubleOf(other) - troubleOf(one);
  return {
    title: "Image registry",
    caller: activity ? `epoch ${activity.epoch}` : "",
    fine: servers.fine ?? "All peers and zones are healthy",
    lateInS: Math.min(...zoneCards.map((card) => card.lateInS ?? Infinity)),
    problems,
    outdated: !(isCurrent && activity) && { ageS: isCurrent ? null : (staleness ?? null) },
    servers: servers.content,
    tiles: [
      leader
        ? { label: "Leader", value: leader, note: leading && `term ${leading.term}`, isOutdated: !isCurrent }
        : { label: "Leader", value: "none", tone: "bad" },
      quorumTile(quorum, isCurrent),
      zonesTile(zones, isCurrent && activity),
      activity
        ? { label: "Images", value: count(activity.images), note: revisionOf(activity), isOutdated: !isCurrent }
        : unknown("Images"),
      activity && isCurrent
        ? { label: "Changes per second", value: count(Math.round(rate)), trend: rate }
        : unknown("Changes per second"),
      ...(hasBackup === false ? [NO_BACKUP] : []),
    ],
    groups: [
      { title: "Peers", cards: peerCards },
      {
        title: "Zones",
        cards: [...zoneCards].sort(troubleFirst),
        empty: activity ? "No gateway has connected yet." : "Unknown.",
        note: zones.notShown > 0 && `Not shown: ${counted(zones.notShown, "zone")}. Zones with problems come first.`,
      },
      ...(baseCards.length ? [{ title: "Base images", cards: baseCards }] : []),
      ...(replicationCards.length ? [{ title: "Copies", cards: replicationCards }] : []),
    ],
    changes: activity?.changes.map(change),
  };
}

const revisionOf = ({ revision }) => `revision ${count(revision)}`;
const troubleOf = ({ tone }) => ["warn", "bad"].indexOf(tone);

/** Count the voters that work: those that the leader is linked to or, if no leader responds, those that respond. */
function quorumOf(peers, leader) {
  const voters = peers.filter((peer) => peer.kind === "voter");
  const working = voters.filter((peer) => peer.connected ?? peer.status).length;
  const needed = Math.floor(voters.length / 2) + 1;
  // A leader that only the console can't reach may have more voters than the console sees.
  const isLeaderHidden = leader && voters.every((peer) => peer.connected === null);
  return { voters: voters.length, working, needed, isLost: working < needed && !isLeaderHidden };
}

function quorumTile({ voters, working, needed, isLost }, isCurrent) {
  const [label, share] = ["Quorum", `${working} of ${voters}`];
  if (isLost) return { label, value: "lost", note: `${share} voters; ${needed} needed`, tone: "bad" };
  if (!isCurrent || working < needed) return { label, value: "unknown", note: `${share} voters seen`, tone: "warn" };
  return { label, value: share, note: `${counted(needed, "voter")} needed`, tone: working < voters ? "warn" : null };
}

/** Count all zones that are not retired, also those without a card, and report those that have no contact. */
function countZones(activity, cards) {
  const notShown = activity ? activity.zones_registered - cards.length : 0;
  const omitted = activity?.zones_omitted ?? { online: 0, catching_up: 0, without_contact: 0, queue_depth: 0 };
  const having = (...badges) => cards.filter((card) => badges.includes(card.badge));
  const silent = having("heartbeat late", "unreachable").map((card) => card.name);
  const withoutContact = silent.length + omitted.without_contact;
  const named = silent.slice(0, ZONES_NAMED_MAX).join(", ");
  const texts =
    withoutContact > Math.min(silent.length, ZONES_NAMED_MAX)
      ? [`${count(withoutContact)} zones have no contact with the registry${named && `, among them ${named}`}`]
      : silent.map((name) => `Zone ${name} has no contact with the registry`);
  return {
    online: having("online", "live").length + omitted.online,
    catchingUp: having("catching up").length + omitted.catching_up,
    withoutContact,
    queued: cards.reduce((sum, card) => sum + (card.queued ?? 0), omitted.queue_depth),
    isUnheard: having("unknown").length > 0,
    notShown,
    problems: texts.map((text) => ["bad", text, "zone_away"]),
  };
}

function zonesTile({ online, catchingUp, withoutContact, queued, isUnheard }, isCurrent) {
  const label = "Zones online";
  const silent = withoutContact > 0 && `${count(withoutContact)} without contact`;
  if (!isCurrent || isUnheard) {
    return { label, value: "unknown", note: silent && `last known: ${silent}`, tone: "idle" };
  }
  const all = online + catchingUp + withoutContact;
  // The queue of a zone without contact is unknown, and so is the sum.
  const note = silent || `${counted(queued, "write")} queued`;
  return { label, value: `${count(online)} of ${count(all)}`, note, tone: online < all ? "warn" : null };
}

function changesPerSecond({ epoch, revision }) {
  const before = last;
  last = { epoch, revision, at: performance.now() };
  return before?.epoch === epoch ? Math.max(0, (revision - before.revision) / ((last.at - before.at) / 1000)) : 0;
}

function peerCard({ name, kind, connected, lag, status, failure }, leader) {
  const role = kind === "voter" ? status?.role : kind;
  let [badge, tone, problem] = [role, role === "leader" ? "lead" : "good", null];
  const isSeen = connected || name === leader;
  if (failure && isSeen) [badge, tone, problem] = ["no response", "warn", `is linked to other peers, but ${failure}`];
  else if (failure) [badge, tone, problem] = ["unreachable", "bad", "is unreachable"];
  else if (connected === false) [badge, tone, problem] = ["partitioned", "bad", "has no link to the leader"];
  else if (role === "recovering") [tone, problem] = ["warn", "is recovering and has no vote yet"];
  else if (role === "candidate") tone = "warn";
  return {
    name,
    badge,
    tone,
    facts: status || connected ? [
      ["Lag", lag === null ? count(null) : counted(lag, "entry", "entries")],
      ["Staleness", duration(status?.staleness_s)],
      ["Applied", count(status?.applied)],
      ["Database", bytes(status?.db_bytes)],
    ] : [],
    note: connected ? null : failure,
    problems: [
      ...(problem ? [[tone, `Peer ${name} ${problem}`, "peers"]] : []),
      ...(status?.errors ?? []).map((error) => ["warn", `Peer ${name}: ${error}`, "peers"]),
    ],
  };
}

function zoneCard({ zone, live, since, retired, restricted_to: projects, silent_s: silent, report, problem }, isCurrent) {
  const card = { name: zone, facts: [], problems: [] };
  if (retired) return { ...card, badge: "retired", tone: "idle" };
  if (report) {
    card.facts = [
      ["Staleness", duration(report.staleness_s)],
      ["Queue", count(report.queue_depth)],
      ["Parked", count(report.parked)],
      ["ID runway", report.runway_s === null ? `${count(report.ids_on_hand)} IDs` : duration(report.runway_s)],
      ...linkFacts(report),
    ];
  }
  card.facts.push(projects ? ["Restricted to", counted(projects.length, "project")] : ["Projects", "all"]);
  const lateInS = (report?.every_s ?? LATE_S) + lateAfterS(report) - silent;
  if (!live || lateInS < 0) {
    const how = live ? `No heartbeat for ${duration(silent)}` : `Its lease expired at ${moment(since / 1000)}`;
    card.note = `${how}.${report ? " These are its last figures." : ""}`;
    return { ...card, badge: live ? "heartbeat late" : "unreachable", tone: "bad" };
  }
  card.lateInS = lateInS;
  if (problem) card.problems.push(["bad", `The copies in zone ${zone} don't count: ${problem}`, "unreadable"]);
  if (silent === null || !isCurrent) {
    return { ...card, badge: "unknown", tone: "idle", note: "Only a leader with a quorum knows its state." };
  }
  card.queued = report?.queue_depth;
  const tone = () => (card.problems.length ? "warn" : "good");
  if (!report) return { ...card, badge: "live", tone: tone(), note: "It has not reported its figures." };
  const warn = (text) => card.problems.push(["warn", `Zone ${zone} ${text}`, "zone"]);
  if (report.state !== "online") warn("is catching up");
  else if (report.staleness_s > STALE_S) warn(`lags behind the registry by more than ${STALE_S} s`);
  if (report.parked) warn(`has ${counted(report.parked, "parked write")}: decide in its own console`);
  if (report.voters_connected < report.voters) warn("lacks a gateway of its group");
  if (report.errors?.split(",").includes("link")) warn("has more load than its link carries");
  if (report.errors) warn(`reports errors (${report.errors.replaceAll(",", ", ")}): see its own console`);
  card.aside = report.voters && `${report.voters_connected} of ${report.voters} gateways`;
  // Its first heartbeat after an outage still says "degraded".
  const badge = report.state === "online" ? "online" : "catching up";
  return { ...card, badge, tone: tone() };
}

const VERBS = {
  create_image: "created",
  update_image: "updated",
  delete_image: "deleted",
  import_image: "imported",
  offer_copy: "registered again",
  set_prefetched: "prefetched copy changed",
  withdraw_import: "withdrawn",
  finish_import: "taken over",
};

function change({ revision, time, kind, op, by, zone, about, changed, number, live }) {
  const who = [by, zone && `in ${zone}`].filter(Boolean).join(" ");
  const row = { key: revision, time: time / 1000 };
  if (kind === "image") {
    const what = op === "update_image" ? changed.join(", ") : "";
    const detail = [who, what].filter(Boolean).join(" · ");
    return { ...row, subject: about || `image ${number}`, verb: VERBS[op] ?? "changed", detail };
  }
  const verb = op === "set_zone_lease" ? (live ? "is live" : "lost its lease") : op.replaceAll("_", " ");
  return { ...row, subject: about ?? kind, verb, detail: who };
}

// Images are read from any peer. It may lag only while the board says that the page is not current.
const consistency = () =>
  wasCurrent ? [["consistency", "bounded"], ["max_staleness", STALE_S]] : [["consistency", "stale"]];

/** A page of images, newest first. `query` are pairs of parameters. */
export async function images(query, marker, limit) {
  const paging = [["marker", marker], ["limit", limit]];
  const page = await ask(`${API}/images`, { query: [...query, ...paging, ...consistency()] });
  return { images: page.images.map(image), next: page.next };
}

/** The images with this number or UUID: none or one. */
export async function imagesById(id) {
  try {
    return [image((await ask(`${API}/images/${id}`, { query: consistency() })).image)];
  } catch (failure) {
    if ([400, 404, 410].includes(failure.status)) return [];
    throw failure;
  }
}

function image(row) {
  const stores = row.locations.map(({ zone, store }) => (store === "default" ? zone : `${zone}.${store}`));
  return {
    ...row,
    marker: row.number,
    status: row.lost_with ? "lost" : row.status,
    places: [...new Set(stores)].sort(),
    created: row.created_at / 1000,
    updated: row.updated_at / 1000,
  };
}
