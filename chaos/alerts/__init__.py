"""`make chaos WORKLOAD=alerts`: real faults under Prometheus and Alertmanager, whose notifications are checked.

scenario     one run: each incident is injected, watched, repaired and checked
incidents    the faults, each with the alert that must be notified
clients      the light load, which records whether clients are served
monitoring   Prometheus and Alertmanager on the shipped files, and the webhook that receives notifications
timers       shortens the timers of those files
cluster      the cluster with monitoring listeners, a mock Keystone and small disks
report       the results for the terminal and as an HTML page
"""
