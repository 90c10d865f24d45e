"""Cinder volumes in backups and restores.

saving      the backup of one server's volumes
snapshots   takes their snapshots together
temporary   the snapshots, volumes and images that exist only during a backup
attached    which volumes of a server a run saves
creating    creates the volumes of a restore or a drill
planning    which backup and type each restored volume gets
cinder      lists, quotas and error messages
records     a volume in the details of a backup
"""
