"""`zonegw server`: backs up a zone's Nova servers, restores them in any zone, and rolls them back."""

from zonegw.cli.connection import Commands, add_noun
from zonegw.cli.server import backup, copies, leftovers, points, restore, rollback

_EXAMPLES = """\
  zonegw server backup --os-cloud fra
  zonegw server backup --os-cloud fra web
  zonegw server backup --os-cloud fra --project shop --tag nightly --keep 14
  zonegw server backup --os-cloud fra --keep-daily 7 --keep-weekly 4 --dry-run
  zonegw server backup --os-cloud fra --type before-upgrade web
  zonegw server restore --os-cloud ams --from fra --dry-run
  zonegw server restore --os-cloud ams --from fra --map fra.toml
  zonegw server restore --os-cloud ams --from fra --create-networks --floating-ips
  zonegw server restore --os-cloud ams --from fra --networks-only
  zonegw server restore --os-cloud ams --from fra --at 2026-01-31T12:00Z web
  zonegw server restore --os-cloud ams --from fra --drill
  zonegw server points --os-cloud fra web
  zonegw server restore-beside --os-cloud fra web --at 2026-01-31T12:00Z
  zonegw server restore-volume --os-cloud fra uploads --at 2026-01-31T12:00Z
  zonegw server rollback --os-cloud fra web --at 2026-01-31T12:00Z --dry-run
  zonegw server rollback --os-cloud fra web --point 5b1f0c7e-3d52-4c1a-9e08-7a6c2f4d8b31
  zonegw server saved-states --os-cloud fra --expire 30d
  zonegw server holds --os-cloud fra
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "server", summary, _EXAMPLES)
    backup.add_command(verbs)
    restore.add_command(verbs)
    points.add_command(verbs)
    copies.add_commands(verbs)
    rollback.add_command(verbs)
    leftovers.add_commands(verbs)
