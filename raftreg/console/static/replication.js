// The registry's cards for replication rules, and for what backups and copies cost: see board.js.

import { bytes, count, counted, duration } from "./format.js";

// As in the alert ReplicationLags.
const LAGS_S = 6 * 3600;

export function ruleCard(name, sums, applying) {
  const { rule, images, missing, oldest_missing_s: oldest } = sums;
  const lags = oldest > LAGS_S;
  let [badge, tone] = images ? ["replicated", "good"] : ["no images", "idle"];
  if (lags) [badge, tone] = ["lags", "warn"];
  else if (applying) [badge, tone] = ["applying", "lead"];
  else if (missing) [badge, tone] = ["pending", "lead"];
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
    bars: [bar("Replicated", images - missing, "good"), bar("Missing", missing, "warn")],
    note: missing > 0 && `List them: raftreg rule missing ${name}`,
    problems: lags ? [["warn", late]] : [],
  };
}

/** The sums of the zones' last reports; no card while there is nothing to compare. */
export function costCards(zones) {
  const reports = zones.filter((zone) => zone.report && !zone.retired).map((zone) => zone.report);
  const sum = (field) => reports.reduce((total, report) => total + (report[field] ?? 0), 0);
  const from = `Reported by ${counted(reports.length, "zone")}.`;
  const [uploaded, stored] = [sum("dedup_uploaded_bytes"), sum("dedup_stored_bytes")];
  const [copied, sent] = [sum("copied_image_bytes"), sum("copied_link_bytes")];
  return [
    costCard("On disk", "Uploaded", uploaded, "Stored", stored, `In stores that deduplicate. ${from}`),
    costCard("On the link", "Copied", copied, "Sent", sent, `All copies so far. ${from}`),
  ].filter(Boolean);
}

function costCard(name, wholeLabel, whole, costLabel, cost, note) {
  const bar = (label, size, tone) => ({ label, share: size / Math.max(whole, cost), value: bytes(size), tone });
  const bars = [bar(wholeLabel, whole, "idle"), bar(costLabel, cost, "lead")];
  return whole > 0 && { name, badge: `${((100 * cost) / whole).toFixed(1)} %`, tone: "lead", facts: [], bars, note };
}
