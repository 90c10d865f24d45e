// Advice for each problem on the registry's page. It is built in, since the browser may have no internet access.

import { byId, h, onActions, withCode } from "./dom.js";
import { openDialog } from "./paging.js";

const GUIDE = "/usr/share/doc/raftreg/guide";
const GONE = "If a server no longer exists, remove it from the report with `raftreg server forget ID`.";
const EXCLUDE = "If a server needs no backup, give it the tag `zonegw-no-backup` in Nova. The next run excludes it.";

// Title, place in the guide, and steps.
const ADVICE = {
  behind: [
    "A backup waits for its copy",
    "runbooks.md#replicationlags",
    "This is normal for some minutes after each backup. Until then, a restore uses the server's previous copy, " +
      "if it has one.",
    "If it lasts, `raftreg rule missing NAME` shows the zone that each backup waits for. `zonegw status` in that " +
      "zone shows the last failure.",
    "The error `kept` there means that a project has reached `kept_max_bytes` in `[deletion]`. Raise it, or free " +
      "space with `zonegw data deleted list` and `zonegw data deleted purge UUID`.",
    GONE,
  ],
  stale: [
    "A server's copy is old",
    "runbooks.md#servercopiesold",
    "`raftreg server list` shows the oldest copies first.",
    "If such a server is stale or safe, no newer backup was made: check the job that makes its backups.",
    "If it is behind, the newer backups don't arrive: run `zonegw status` in the zone that should receive them.",
    GONE,
  ],
  no_rule: [
    "No rule covers a server's newest backup",
    "runbooks.md#serversatrisk",
    "`raftreg server list --state no_rule` lists these servers, and `raftreg rule list` the rules.",
    "See what a rule would cover before you set it: " +
      "`raftreg rule set NAME --property image_type=backup --to ZONE --dry-run`",
    "A backup that an administrator makes belongs to the administrator's project. A rule for projects must name it.",
    GONE,
  ],
  volumes: [
    "A server's data are in volumes",
    "runbooks.md#serversatrisk",
    "No backup holds one of its volumes. Run `zonegw server backup` without `--no-volumes`.",
    "Back up encrypted volumes with Cinder.",
    "`raftreg server list --state volumes` lists these servers.",
    EXCLUDE,
  ],
  vtpm: [
    "No backup holds a server's vTPM state",
    "runbooks.md#serversatrisk",
    "`raftreg server list --state vtpm` lists these servers.",
    "After a restore, a disk that is sealed to the TPM stays locked. Keep its recovery key outside the zone.",
  ],
  no_backup: [
    "A server has no backup",
    "runbooks.md#serversatrisk",
    "`raftreg server list --state no_backup` lists these servers, each with the reason.",
    "If the run has not reached the server yet, wait. Otherwise fix the cause, and repeat the run in its zone.",
    EXCLUDE,
  ],
  backup_failed: [
    "The last run made no usable backup of a server",
    "runbooks.md#serversatrisk",
    "`raftreg server list --state backup_failed` lists these servers, each with the reason.",
    "Fix the cause, and repeat the run in its zone. Until then, a restore uses an older copy, if there is one.",
    GONE,
  ],
  stopped: [
    "A zone's nightly backup run has stopped",
    "runbooks.md#backuprunstopped",
    "Check the timer or CronJob that runs `zonegw server backup` in that zone, and its log.",
    "If the zone is partitioned, its gateway reports the runs once it reaches the registry again.",
    "If you stopped the runs on purpose, run `raftreg server forget --zone ZONE --runs`.",
  ],
  owner_unknown: [
    "The owner can't log in where the copy is",
    "regions.md#find-the-projects-that-a-zone-lacks",
    "The copy is there, but that zone's Keystone lacks the server's project, or has disabled it.",
    "`zonegw status` in that zone names the projects in the error `owners`. Map each, or create it with the same ID.",
  ],
  drill_failed: [
    "A server failed its last recovery drill",
    "runbooks.md#serversatrisk",
    "`raftreg server list --state drill_failed` lists these servers, each with the reason.",
    "Fix the cause, and repeat the server's drill. Only a drill that passes ends this state.",
  ],
  unreadable: [
    "A zone's copies may be unreadable",
    "runbooks.md#serversatrisk",
    "`raftreg server list --state unreadable` names the zone for each server.",
    "Run `zonegw status` in that zone, and repair what it reports. Until then, don't rely on these copies.",
    "After a restore of the registry, this state lasts until the zone has compared its copies with the registry.",
  ],
  zone_away: [
    "A zone has no contact with the registry",
    "runbooks.md#zoneaway",
    "The registry doesn't know the zone's later backups, nor whether its copies still exist.",
    "Run `zonegw status` in that zone. If its gateway runs, repair the link to the registry.",
    "If the zone is lost, `raftreg server list --zone ZONE` shows each server's recovery point. " +
      "Then begin with `raftreg zone retire ZONE --new-home OTHER --dry-run`.",
  ],
  zone_retired: [
    "A server's zone is retired",
    "runbooks.md#serversatrisk",
    "Run `zonegw server restore --from ZONE` where its copy is. `raftreg server show ID` names the recovery point.",
    "To boot from a deleted backup by hand, first run `zonegw data undelete UUID` in that zone.",
    "Then remove the old server from the report with `raftreg server forget ID`.",
  ],
  rule_ended: [
    "A rule copies only from retired zones",
    "server-backups.md#keep-a-copy-in-another-zone",
    "Servers that are restored in another zone are not covered by it. Set it again with that zone in `--from`: " +
      "`raftreg rule list` shows its current options.",
  ],
  peers: [
    "A registry peer has a problem",
    "runbooks.md#the-registry",
    "`raftreg status` shows each peer with its errors. Start those that are down, and repair the links between them.",
    "Zones keep serving their tenants meanwhile, and queue their writes.",
  ],
  base_images: [
    "Zones lack base images",
    "runbooks.md#baseimageslacking",
    "This is normal during a rollout. Until a zone has an image, it can't boot that build during a partition.",
    "`raftreg image distribution` lists the zones and their reasons. `zonegw status` in a zone has details.",
  ],
  equal_names: [
    "Base images have duplicate names",
    "runbooks.md#baseimagenamesequal",
    "Clients refuse a name that several images have. `raftreg image distribution` lists their UUIDs.",
    "Rename, hide or delete all but one, and publish each image from one region only.",
  ],
  zone: [
    "A zone reports a problem",
    "runbooks.md#zones",
    "`zonegw status` in that zone shows each error, and so does the zone's own console.",
    "`zonegw parked list` there shows the writes that the registry has refused.",
  ],
};

/** Return the link to a topic's advice, or nothing if there is none. */
export const adviceButton = (topic) =>
  topic in ADVICE &&
  h(
    "button",
    { class: "advice", "data-key": topic, "data-action": "advise", "data-value": topic, title: ADVICE[topic][0] },
    "What to do",
  );

function advise(topic) {
  const [title, place, ...steps] = ADVICE[topic];
  const list = h("ul", { class: "steps" }, steps.map((step) => h("li", {}, withCode(step))));
  openDialog(title, [list, h("p", { class: "quiet" }, withCode(`For details, see \`${GUIDE}/${place}\`.`))], "Close");
}

for (const id of ["health", "servers"]) onActions(byId(id), { advise });
