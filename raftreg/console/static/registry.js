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

let last = null;

/** Fetch the data for the upper part of the page (board.js). */
export async function overview() {
  const { leader, peers, activity, recent_backup: hasBackup } = await ask(`${API}/overview`);
  const peerCards = peers.map((peer) => peerCard(peer, leader));
  const zoneCards = activity?.zones.map(zoneCard) ?? [];
  const { rules = {}, applying } = activity?.replication ?? {};
  // A peer that has lost its leader, or a leader without a quorum, still responds with its last known state.
  const staleness = activity?.staleness_s;
  const isCurrent = leader && staleness !== null && !(staleness > STALE_S);
  const servers = serversPart(activity, isCurrent);
  const ruleCards = Object.entries(rules).map(([name, sums]) =>
    ruleCard(name, sums, { applying, isCurrent, zones: activity.zones }),
  );
  const replicationCards = [...ruleCards, ...costCards(activity?.zones ?? [])];
  const baseCards = baseImageCards(activity?.base_images, isCurrent);
  const problems = [servers, ...peerCards, ...zoneCards, ...ruleCards, ...baseCards].flatMap((part) => part.problems);
  const first = (tone, text) => problems.unshift([tone, text, "peers"]);
  if (!leader) first("bad", "The registry has no leader: it accepts no writes, and its data may be old");
  else if (!isCurrent) first("warn", "This page may be old: the peer that supplies its data lags behind the leader");
  if (!activity) first("warn", "Servers, zones and changes are unknown: the queried peer did not return them");
  const voters = peers.filter((peer) => peer.kind === "voter");
  const working = voters.filter((peer) => peer.connected ?? peer.status);
  const zones = zoneCards.filter((card) => card.badge !== "retired");
  const online = zones.filter((card) => ["online", "live"].includes(card.badge));
  const isHeard = activity && !zones.some((card) => card.badge === "unknown");
  const more = activity ? activity.zones_registered - zoneCards.length : 0;
  const queued = activity?.zones.reduce((sum, zone) => sum + (zone.report?.queue_depth ?? 0), 0);
  const rate = activity && changesPerSecond(activity);
  const term = peers.find((peer) => peer.name === leader)?.status?.term;
  return {
    title: "Image registry",
    caller: activity ? `epoch ${activity.epoch}` : "",
    fine: servers.fine ?? "All peers and zones are healthy",
    lateInS: Math.min(...zoneCards.map((card) => card.lateInS ?? Infinity)),
    problems,
    servers: servers.content,
    tiles: [
      { label: "Leader", value: leader ?? "none", note: term && `term ${term}`, tone: leader ? null : "bad" },
      {
        label: "Voters",
        value: `${working.length} of ${voters.length}`,
        note: `a quorum is ${Math.floor(voters.length / 2) + 1}`,
        tone: working.length < voters.length ? "warn" : null,
      },
      {
        label: "Zones online",
        value: isHeard ? `${online.length} of ${zones.length}` : count(null),
        note: more > 0 ? `${count(more)} more are not shown` : isHeard && `${counted(queued, "write")} queued`,
        tone: isHeard && online.length < zones.length ? "warn" : null,
      },
      { label: "Images", value: count(activity?.images), note: activity && `revision ${count(activity.revision)}` },
      { label: "Changes per second", value: count(activity && Math.round(rate)), trend: rate ?? 0 },
      ...(hasBackup === false ? [NO_BACKUP] : []),
    ],
    groups: [
      { title: "Peers", cards: peerCards },
      { title: "Zones", cards: zoneCards, empty: activity ? "No gateway has connected yet." : "Unknown." },
      ...(baseCards.length ? [{ title: "Base images", cards: baseCards }] : []),
      ...(replicationCards.length ? [{ title: "Copies", cards: replicationCards }] : []),
    ],
    changes: activity?.changes.map(change) ?? [],
  };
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

function zoneCard({ zone, live, since, retired, restricted_to: projects, silent_s: silent, report, problem }) {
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
  if (projects) card.facts.push(["Restricted to", counted(projects.length, "project")]);
  const lateInS = (report?.every_s ?? LATE_S) + lateAfterS(report) - silent;
  if (!live || lateInS < 0) {
    const how = live ? `No heartbeat for ${duration(silent)}` : `Its lease expired at ${moment(since / 1000)}`;
    card.note = `${how}.${report ? " These are its last figures." : ""}`;
    card.problems = [["bad", `Zone ${zone} has no contact with the registry`, "zone_away"]];
    return { ...card, badge: live ? "heartbeat late" : "unreachable", tone: "bad" };
  }
  card.lateInS = lateInS;
  if (problem) card.problems.push(["bad", `The copies in zone ${zone} don't count: ${problem}`, "unreadable"]);
  if (silent === null) return { ...card, badge: "unknown", tone: "idle", note: "Only a leader gets heartbeats." };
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

// Images are read from any peer, also while there is no leader; the board says so then.
const STALE = ["consistency", "stale"];

/** A page of images, newest first. `query` are pairs of parameters. */
export async function images(query, marker, limit) {
  const page = await ask(`${API}/images`, { query: [...query, ["marker", marker], ["limit", limit], STALE] });
  return { images: page.images.map(image), next: page.next };
}

/** The images with this number or UUID: none or one. */
export async function imagesById(id) {
  try {
    return [image((await ask(`${API}/images/${id}`, { query: [STALE] })).image)];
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
