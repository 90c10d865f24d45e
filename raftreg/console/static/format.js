// Formats numbers and times for display. An unknown value becomes a dash.

const UNKNOWN = "–";

/** A zone that is online and lags by more than this gets a warning. It usually lags by less than a second. */
export const STALE_S = 10;
/** A zone has no contact if its heartbeat, or the response, is later than this. Its lease lasts much longer. */
export const LATE_S = 1;
/** Return the heartbeat delay to tolerate for a zone's link. On a long link, one lost packet costs seconds. */
export const lateAfterS = (figures) => Math.max(LATE_S, 4 * (figures?.link_round_trip_s ?? 0));
/** How long a copy may be missing, as in the alerts ReplicationLags and ServersWithoutCopy. */
export const LAGS_S = 6 * 3600;

export const count = (value) => value?.toLocaleString("en") ?? UNKNOWN;

export const counted = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

export function duration(seconds) {
  if (seconds === null || seconds === undefined) return UNKNOWN;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return seconds < 365 * 86400 ? `${Math.round(seconds / 86400)} days` : "> 1 year";
}

/** The facts of a card about the link, from a zone's status or report. */
export function linkFacts(figures) {
  const estimate = figures.drain_estimate_s ? duration(figures.drain_estimate_s) : "unknown";
  return [
    ["Round trip", roundTrip(figures.link_round_trip_s)],
    ["Drains in", figures.queue_depth ? estimate : UNKNOWN],
    ["Sent", bitRate(figures.link_sent_bytes_per_s)],
    ["Received", bitRate(figures.link_received_bytes_per_s)],
  ];
}

function roundTrip(seconds) {
  return seconds === null || seconds === undefined ? UNKNOWN : `${count(Math.round(seconds * 1000))} ms`;
}

function bitRate(bytesPerSecond) {
  if (bytesPerSecond === null || bytesPerSecond === undefined) return UNKNOWN;
  const kbit = (bytesPerSecond * 8) / 1000;
  if (kbit < 1) return "< 1 kbit/s";
  return kbit < 1000 ? `${Math.round(kbit)} kbit/s` : `${(kbit / 1000).toFixed(1)} Mbit/s`;
}

export function bytes(value) {
  if (value === null || value === undefined) return UNKNOWN;
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, value)) / 10));
  const scaled = value / 1024 ** power;
  return `${scaled.toFixed(power && scaled < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** Format a timestamp in the browser's time zone: as a time if it is today, otherwise as a date. */
export function moment(milliseconds) {
  const date = new Date(milliseconds);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toLocaleTimeString("en-GB") : date.toLocaleDateString("sv");
}

export const fullMoment = (milliseconds) => new Date(milliseconds).toLocaleString("sv");
