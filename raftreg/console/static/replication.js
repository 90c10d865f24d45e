// The registry's cards for replication rules, and for what backups and copies cost: see board.js.

import { bytes, count, counted, duration, LAGS_S } from "./format.js";

export function ruleCard(name, sums, { applying, isCurrent, zones }) {
  const { rule, images, missing, oldest_missing_s: oldest, without_data: empty } = sums;
  const lags = oldest > LAGS_S;
  const hasEnded = rule.from_zones?.every((from) => isRetired(zones, from));
  const doubt = doubtOf(sums, hasEnded, zones);
  let [badge, tone] = images ? ["replicated", "good"] : ["no images", "idle"];
  if (lags) [badge, tone] = ["lagging", "warn"];
  else if (doubt) [badge, tone] = [doubt.badge, "warn"];
  else if (!isCurrent) [badge, tone] = ["unknown", "idle"];
  else if (applying) [badge, tone] = ["applying", "lead"];
  else if (missing) [badge, tone] = ["pending", "lead"];
  const isSure = isCurrent && !doubt && !applying;
  const replicated = Math.max(0, images - missing - empty);
  const bar = (label, part, tone) => ({ label, share: part / images, value: count(part), tone });
  const late = `Rule ${name} has ${counted(missing, "image")} without a copy, the oldest for ${duration(oldest)}`;
  return {
    name,
    aside: rule.copies ? `in ${rule.copies} zones` : `to ${rule.to_zones.join(", ")}`,
    badge,
    tone,
    facts: [
      ["Size", bytes(sums.bytes)],
      ["To copy", bytes(sums.missing_bytes)],
      ["Oldest missing", duration(oldest)],
    ],
    bars: [bar("Replicated", replicated, isSure ? "good" : "idle"), bar("Missing", missing, "warn")],
    note: [
      doubt?.note,
      empty > 0 && `${counted(empty, "snapshot")} of volume-backed servers: no data are copied.`,
      missing > 0 && `List the missing: raftreg rule missing ${name}`,
    ].filter(Boolean).join(" ") || null,
    problems: [
      ...(lags ? [["warn", late, "behind"]] : []),
      ...(hasEnded ? [["warn", `Rule ${name} covers no new images: its zones are retired`, "rule_ended"]] : []),
    ],
  };
}

const isRetired = (zones, name) => zones.some(({ zone, retired }) => zone === name && retired);

/** Return why a rule's totals may look better than they are, if they do. */
function doubtOf({ rule: { from_zones: from, to_zones: to }, without_data: empty }, hasEnded, zones) {
  if (hasEnded) return { badge: "source retired", note: "The zones that it copies from are retired." };
  // A retired zone's copies go to its new home.
  const usesAny = !from || !to || to.some((name) => isRetired(zones, name));
  const used = zones.filter(({ zone, retired }) => !retired && (usesAny || from.includes(zone) || to.includes(zone)));
  const [failing, away] = [used.find((zone) => zone.problem), used.find((zone) => !zone.live)];
  if (away) {
    return { badge: "zone unreachable", note: `Zone ${away.zone} is unreachable: its images and copies are unknown.` };
  }
  if (failing) return { badge: "unreadable", note: `The copies in zone ${failing.zone} may be unreadable.` };
  return empty > 0 ? { badge: "without data" } : null;
}

/** Return the cards that compare image sizes with bytes stored and sent, summed over the zones' last reports. */
export function costCards(zones) {
  const reports = zones.filter((zone) => zone.report && !zone.retired).map((zone) => zone.report);
  const sum = (field) => reports.reduce((total, report) => total + (report[field] ?? 0), 0);
  const from = `Reported by ${counted(reports.length, "zone")}.`;
  const [uploaded, stored] = [sum("dedup_uploaded_bytes"), sum("dedup_stored_bytes")];
  const [copied, sent] = [sum("copied_image_bytes"), sum("copied_link_bytes")];
  return [
    costCard("On disk", "Uploaded", uploaded, "Stored", stored, `In stores that deduplicate. ${from}`),
    costCard("WAN traffic", "Copied", copied, "Sent", sent, `All copies so far. ${from}`),
  ].filter(Boolean);
}

function costCard(name, wholeLabel, whole, costLabel, cost, note) {
  const bar = (label, size, tone) => ({ label, share: size / Math.max(whole, cost), value: bytes(size), tone });
  const bars = [bar(wholeLabel, whole, "idle"), bar(costLabel, cost, "lead")];
  return whole > 0 && { name, badge: `${((100 * cost) / whole).toFixed(1)} %`, tone: "lead", facts: [], bars, note };
}
