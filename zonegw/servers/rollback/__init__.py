"""`zonegw server rollback`: gives an existing server the disks of an earlier recovery point, and keeps all else.

plan       chooses the recovery point, pairs its volumes with the server's, and changes nothing
obstacles  the reasons for which Nova or Cinder could not finish or undo a rollback
progress   what an unfinished rollback has recorded in the server's tags, and its next step
run        takes the steps
server     locks the server, and runs Nova's actions on it
volumes    overwrites, detaches and attaches volumes
"""
