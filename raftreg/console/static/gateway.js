// What the page shows of a zone. It is served as source.js; registry.js has the same exports.

import { ask } from "./api.js";
import { bytes, count, counted, duration, LATE_S, lateAfterS, linkFacts, STALE_S } from "./format.js";

const CHANGES_MAX = 10;
const ALL = { "X-Zonegw-Attributes": "all" };
const STATES = {
  online: ["good"],
  "catching-up": ["warn", "is catching up with the registry"],
  "heartbeat late": ["warn", `has waited for the registry's response for more than ${LATE_S} s`],
  degraded: ["bad", "is partitioned from the registry: it queues writes, and its metadata may be old"],
  retired: ["bad", "is retired: it serves no images"],
};

export const signInHelp =
  "Enter a token of the Images API, from `openstack token issue` or `zonegw token create`. It stays in this tab.";

/** Search terms NAME:VALUE, and their parameters. */
export const filters = { owner: "owner", tag: "tag", status: "status", zone: "store", hidden: "os_hidden" };

/** Fetch the data for the upper part of the page (board.js). Only an administrator gets the gateway's `status`. */
export async function overview() {
  const { zone, state: own, staleness_s: staleness, user, project, status } = await ask("zonegw/v1/overview");
  // The gateway itself waits longer before it gives the link up, since tenants notice that.
  const isConnected = ["online", "catching-up"].includes(own);
  const lateInS = isConnected ? lateAfterS(status) - (status?.heartbeat_unanswered_s ?? 0) : Infinity;
  const state = lateInS < 0 ? "heartbeat late" : own;
  const [tone, trouble] =
    state === "online" && staleness > STALE_S
      ? ["warn", `lags behind the registry by more than ${STALE_S} s`]
      : (STATES[state] ?? ["warn", `is ${state}`]);
  const board = {
    title: `Zone ${zone}`,
    caller: `${user} in project ${project}`,
    fine: `Zone ${zone} is online`,
    problems: trouble ? [[tone, `Zone ${zone} ${trouble}`]] : [],
    tiles: [
      { label: "State", value: state.replace("-", " "), tone },
      { label: "Staleness", value: duration(staleness), note: "age of the metadata" },
    ],
    groups: [],
    lateInS: lateInS < 0 ? Infinity : lateInS,
  };
  return status ? withStatus(board, status) : board;
}

function withStatus(board, status) {
  const { group, parked, queue_depth: depth, queue_oldest_s: oldest } = status;
  const own = group?.name ?? status.gateway;
  answers.set(own, { status, at: Date.now() });
  const cards = group
    ? Object.entries(group.peers).map(([name, peer]) => gatewayCard(name, peer, group))
    : [{ name: own, badge: "single", tone: "good", facts: diskOf(own), problems: [] }];
  const hasNoLeader = group && !group.leader;
  const problems = [
    ...(hasNoLeader ? [["bad", "The group has no leader: the zone serves no requests for images"]] : board.problems),
    ...cards.flatMap((card) => card.problems),
    ...(parked ? [["warn", `${counted(parked, "parked write")} to retry or discard`]] : []),
    ...(status.ids_low ? [["warn", "Image numbers are running out"]] : []),
    ...errorsOf(cards.map((card) => card.name)),
  ];
  const fromDatabase = [
    { label: "Queue", value: count(depth), note: oldest !== null && `oldest ${duration(oldest)}`, trend: depth },
    { label: "Parked", value: count(parked), tone: parked ? "warn" : null },
    {
      label: "ID runway",
      value: duration(status.runway_s),
      note: counted(status.ids_on_hand, "number"),
      tone: status.ids_low ? "warn" : null,
    },
    { label: "Images", value: count(status.catalogue_images), note: `feed at ${status.feed_position}` },
  ];
  return {
    ...board,
    problems,
    // The other gateways may have a leader, and newer data.
    outdated: hasNoLeader && { ageS: null },
    tiles: [...board.tiles, ...fromDatabase.map((tile) => ({ ...tile, isOutdated: hasNoLeader }))],
    groups: [
      { title: "Gateways", cards },
      { title: "Link", cards: [linkCard(status)] },
      ...(status.restricted_to ? [{ title: "Restriction", cards: [restrictionCard(status.restricted_to)] }] : []),
    ],
    parked,
  };
}

function restrictionCard(projects) {
  const note = projects.join(", ");
  return { name: counted(projects.length, "project"), badge: "restricted", tone: "good", note, facts: [], problems: [] };
}

function linkCard(status) {
  const card = { name: "WAN", facts: linkFacts(status) };
  if (!["online", "catching-up"].includes(status.state)) return { ...card, badge: "down", tone: "bad" };
  return status.errors.link ? { ...card, badge: "overloaded", tone: "warn" } : { ...card, badge: "up", tone: "good" };
}

// Behind a load balancer, any gateway of a group may respond. Each gateway's last status stays valid for a while.
const answers = new Map();
const STATUS_VALID_MS = 5000;

function statusOf(name) {
  const answer = answers.get(name);
  return answer && Date.now() - answer.at < STATUS_VALID_MS ? answer.status : undefined;
}

/** Each kind of error once, with the gateways that have it. */
function errorsOf(names) {
  const kinds = new Set(names.flatMap((name) => Object.keys(statusOf(name)?.errors ?? {})));
  return [...kinds].map((kind) => {
    const having = names.filter((name) => statusOf(name)?.errors[kind]);
    const where = names.length > 1 ? ` at ${having.join(", ")}` : "";
    return ["warn", `${kind}${where}: ${statusOf(having[0])?.errors[kind]}`];
  });
}

function diskOf(name) {
  const status = statusOf(name);
  return [
    ["Disk free", bytes(status?.disk_free_bytes)],
    ["Data", bytes(status?.data_used_bytes)],
    ["Cache", bytes(status?.cache_used_bytes)],
  ];
}

function gatewayCard(name, { votes, api, connected, behind, recovering }, group) {
  let [badge, tone, problem] = [votes ? "follower" : "learner", "good", null];
  if (name === group.leader) [badge, tone] = ["leader", "lead"];
  else if (connected === false) [badge, tone, problem] = ["unreachable", "bad", "is unreachable"];
  else if (recovering) [badge, tone, problem] = ["recovering", "warn", "is recovering and has no vote yet"];
  else if (!group.leader || connected === null) [badge, tone] = ["unknown", "idle"];
  const [aside, facts] = api ? [null, diskOf(name)] : ["witness", []];
  const lag = connected && behind !== null ? counted(behind, "entry", "entries") : count(null);
  const problems = problem ? [[tone, `Gateway ${name} ${problem}`]] : [];
  return { name, badge, tone, aside, facts: [["Lag", lag], ...facts], problems };
}

/** A gateway keeps no history, so its feed is the images that changed last. */
export async function changes() {
  const page = await images([["sort", "updated_at:desc"]], null, CHANGES_MAX);
  return page.images.map(({ uuid, name, status, owner, created, updated }) => ({
    key: uuid,
    time: updated,
    subject: name || uuid,
    verb: created === updated ? "created" : "updated",
    detail: `${owner} · ${status}`,
  }));
}

/** A page of images, newest first. `query` are pairs of parameters. */
export async function images(query, marker, limit) {
  const page = await ask("v2/images", {
    query: [...query, ["visibility", "all"], ["marker", marker], ["limit", limit]],
    headers: ALL,
  });
  const next = page.next ? new URL(page.next, location.href).searchParams.get("marker") : null;
  return { images: page.images.map(image), next };
}

/** The images with this number or UUID: none or one. */
export async function imagesById(id) {
  if (/^\d+$/.test(id)) return (await images([["os_glance_v1_id", id]], null, 1)).images;
  try {
    return [image(await ask(`v2/images/${id}`, { headers: ALL }))];
  } catch (failure) {
    if (failure.status === 404) return [];
    throw failure;
  }
}

function image(row) {
  return {
    ...row,
    uuid: row.id,
    marker: row.id,
    number: row.os_glance_v1_id,
    home_zone: row.os_glance_home_zone,
    status: row.os_glance_parked ? "parked" : row.status,
    places: row.stores?.split(",") ?? [],
    created: Date.parse(row.created_at),
    updated: Date.parse(row.updated_at),
  };
}
