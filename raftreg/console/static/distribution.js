// The registry's cards for base images: see board.js.

import { count, counted, moment } from "./format.js";

// Labels for the reasons why a zone lacks an image. Other reasons are shown by their names.
const REASONS = { unreachable: "source unreachable" };

/** Return a card with the totals, then the images that need attention; none without base images. */
export function baseImageCards(sums, isCurrent) {
  return sums?.images ? [sumsCard(sums, isCurrent), ...sums.worst.map(imageCard)] : [];
}

function sumsCard(sums, isCurrent) {
  const { complete, left_out: leftOut, equal_names: equal, zones_owing: owing, unreachable } = sums;
  const images = sums.images + leftOut;
  let [badge, tone] = ["complete", "good"];
  if (complete < images) [badge, tone] = ["incomplete", sums.is_failing ? "warn" : "lead"];
  else if (!isCurrent) [badge, tone] = ["unknown", "idle"];
  return {
    name: "All base images",
    badge,
    tone,
    facts: [
      ["Zones that lack any", count(sums.zones_lacking)],
      ["Counted", moment(sums.time / 1000)],
    ],
    bars: [bar("Complete", complete, images, tone)],
    note: [
      unreachable?.count && `Unreachable, and counted as they last reported: ${listed(unreachable)}.`,
      leftOut && `The oldest ${count(leftOut)} are not checked.`,
      "List the images: raftreg image distribution",
    ].filter(Boolean).join(" "),
    problems: [
      owing > 0 && [tone, `Base images are missing in ${counted(owing, "zone")}`, "base_images"],
      equal > 0 && ["warn", `${count(equal)} base images have duplicate names`, "equal_names"],
    ].filter(Boolean),
  };
}

function imageCard({ uuid, name, zones, held, lacking, predecessor, equal_name: isEqual }) {
  const groups = [...Object.entries(lacking), ["predecessor in", predecessor]].filter(([, some]) => some.count);
  return {
    key: uuid,
    name: name || "(no name)",
    badge: isEqual ? "duplicate name" : "incomplete",
    tone: isEqual ? "warn" : "lead",
    facts: groups.map(([reason, some]) => [REASONS[reason] ?? reason.replace("_", " "), listed(some)]),
    bars: [bar("Zones", held.count, zones, "lead")],
    note: uuid,
    problems: [],
  };
}

const bar = (label, part, all, tone) => ({ label, share: part / all, value: `${count(part)} of ${count(all)}`, tone });

function listed({ count: all, names }) {
  return names.join(", ") + (all > names.length ? ` and ${count(all - names.length)} more` : "");
}
