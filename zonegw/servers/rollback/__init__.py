"""`zonegw server rollback`: gives an existing server the disks of an earlier recovery point, and keeps all else.

These modules change nothing:

plan          chooses the recovery point, and pairs its volumes with the server's
obstacles     the reasons for which Nova or Cinder could not finish or undo a rollback
quotas        those of the obstacles that are quotas
effects       what the rollback changes, for the operator: the disks, the image, and warnings
evidence      whether Nova has really replaced the root disk
progress      the next step of a rollback, from its progress and Nova's action log

These modules carry out a plan:

run           takes the steps
journal       records the progress where tenants can't edit it
old_marks     takes over a rollback that release 0.6.0 has left unfinished
states        holds the chosen point and the saved state, and checks them
trial         tries an overwrite on a temporary volume, while the server still runs
saving        backs up the server before and after the rollback
server        locks the server, and runs Nova's actions on it
volumes       overwrites, adds and removes volumes
attachments   attaches and detaches volumes
cancellation  ends a rollback that has changed no disk
display       the interface through which the operator sees the steps

`leftovers` lists and removes saved states and abandoned holds.
"""
