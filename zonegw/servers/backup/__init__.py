"""`zonegw server backup`: gives each chosen server a current recovery point, and rotates its older ones.

run               one run over all servers
options           which servers a run chooses, and its other options
omissions         what a run has left out without being asked to
findings          reports each server's result to the registry
deleted_servers   notes deleted servers in their backups, and expires those

server_backup     the backup of one server: observes it, and takes the next step
next_step         chooses that step from named states
hosts             compute hosts that are down, stuck or bare metal
server_settings   reads the description and details that a backup records
free_text         keeps secrets, or all free text, out of those records
new_point         the names and properties of a new recovery point's images
rotation          finds the command's own backups, and those to delete

attached_volumes  which volumes of a server are saved
backends          volumes that are busy, and Cinder backends that are down
volume_backup     saves a server's volumes within Cinder's quota
snapshots         takes their snapshots together
upload            turns one snapshot into an image
temporaries       tracks and removes temporary snapshots, volumes and images

unfinished_rollbacks  recognises the servers that a run must skip, because they are being rolled back

volume_retention    keeps the backups of a volume that has moved or is detached
detached_volumes    finds the volumes that a run's servers have had, and that no server has now
unattached_volumes  saves a volume without a server
volume_tracking     notes deleted volumes in their backups, and reports detached ones that are excluded
"""
