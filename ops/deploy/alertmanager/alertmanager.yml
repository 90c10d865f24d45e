# Alertmanager's configuration for the alerts of rules.yml: one cause gives one notification.
#
# Add your pager, mail or chat to the two receivers at the end. Until then, nothing is sent.
#
# If several clouds share an Alertmanager, give each Prometheus its cloud's name as the external label `cluster`.
route:
  receiver: raftreg-warning
  # One notification has all zones and processes with the same alert.
  group_by: [alertname, cluster]
  # A warning waits for a critical alert that may explain it.
  group_wait: 2m
  group_interval: 10m
  repeat_interval: 24h
  routes:
    - receiver: raftreg-critical
      matchers: ['severity="critical"']
      group_wait: 30s
      group_interval: 1m
      repeat_interval: 4h

# While a source fires, its targets are not sent. A warning never inhibits a critical alert, and a partition never
# inhibits the warning that a zone's queue or image numbers are running out.
inhibit_rules:
  # The registry accepts no writes.
  - source_matchers: ['alertname=~"RegistryNoQuorum|RegistryRolledBack|RegistryStorageFull"']
    target_matchers:
      - 'alertname=~"Registry(LeaderChanges|LinkDown|PeerDown|PeerLagging|RequestsFailing|RequestsSlow)"'
    equal: [cluster]
  - source_matchers: ['alertname=~"RegistryNoQuorum|RegistryRolledBack|RegistryStorageFull"']
    target_matchers: ['alertname=~"Zone(CatalogueStale|Degraded|LinkOverloaded|QueueLong)|GatewayRequests.*"']
    equal: [cluster]
  - source_matchers: ['alertname=~"RegistryNoQuorum|RegistryRolledBack|RegistryStorageFull"']
    target_matchers: ['alertname=~"RegistryPeerError|GatewayError"', 'part=~"consensus|links|drain|feed|ids|uplink"']
    equal: [cluster]
  - source_matchers: ['alertname="RegistryStorageFull"']
    target_matchers: ['alertname=~"Registry(ArchiveMissing|PeerError|StorageFillsUp|StorageLow)"']
    equal: [cluster]
  - source_matchers: ['alertname=~"RegistryNoQuorum|RegistryStorageFull"']
    target_matchers: ['alertname=~"RegistryBackupFailing|WorkerFailing"']
    equal: [cluster]

  # A peer has a fault.
  - source_matchers: ['alertname="RegistryPeerLagging"']
    target_matchers: ['alertname="RegistryBackupFailing"']
    equal: [cluster, instance]
  - source_matchers: ['alertname="RegistryPeerDown"']
    target_matchers: ['alertname="RegistryLinkDown"']
    equal: [cluster]
  - source_matchers: ['alertname=~"RegistryPeerDown|RegistryLinkDown"']
    target_matchers: ['alertname="RegistryPeerError"', 'part=~"consensus|links"']
    equal: [cluster]
  - source_matchers: ['alertname=~"Registry(ArchiveMissing|BackupFailing|DataDamaged|PeerLagging|StorageLow)"']
    target_matchers:
      - 'alertname="RegistryPeerError"'
      - 'part=~"archive files|backup|consensus|corruption|receiving a snapshot|slowness|space"'
    equal: [cluster, instance]

  # A zone is unreachable. Its other alerts keep their last state.
  - source_matchers: ['alertname="ZoneAway"']
    target_matchers: ['product="raftreg"', 'alertname!="ZoneAway"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="ZoneDown"']
    target_matchers: ['product="raftreg"', 'alertname!~"ZoneAway|ZoneDown"']
    equal: [cluster, zone]

  # A zone is partitioned, and keeps working or has run out of room.
  - source_matchers: ['alertname="ZoneDegraded"']
    target_matchers: ['alertname=~"BaseImagesLacking|Zone(CatalogueStale|FetchesFailing|LinkOverloaded|QueueLong)"']
    equal: [cluster, zone]
  - source_matchers: ['alertname=~"ZoneDegraded|ZoneImageNumbersLow"']
    target_matchers:
      - 'alertname="GatewayError"'
      - 'part=~"drain|feed|ids|public images|replication|restrictions|revocations|uplink"'
    equal: [cluster, zone]
  - source_matchers: ['alertname="ZoneRefusesWrites"']
    target_matchers: ['alertname=~"Zone(Degraded|ImageNumbersLow|LinkOverloaded|QueueLong)|GatewayRequests.*"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="ZoneRefusesWrites"']
    target_matchers: ['alertname="LimitNear"', 'limit="write_queue"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="LimitNear"', 'limit="write_queue"']
    target_matchers: ['alertname="ZoneQueueLong"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="ZoneLinkOverloaded"']
    target_matchers: ['alertname=~"ZoneCatalogueStale|ZoneQueueLong"']
    equal: [cluster, zone]

  # A group lacks gateways.
  - source_matchers: ['alertname="GroupNoLeader"']
    target_matchers: ['alertname=~"Group(CopiesMissing|RefusesUploads)|Zone(CatalogueStale|Degraded|QueueLong)"']
    equal: [cluster, zone]
  - source_matchers: ['alertname=~"GroupNoLeader|GroupRefusesUploads"']
    target_matchers: ['alertname=~"GatewayDown|GatewayRequests.*|Group(CopiesMissing|VoterMissing)"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="GatewayDown"']
    target_matchers: ['alertname="GroupVoterMissing"']
    equal: [cluster, zone]
  - source_matchers: ['alertname=~"GatewayDown|Group.*"']
    target_matchers: ['alertname="GatewayError"', 'part=~"copies|group"']
    equal: [cluster, zone]

  # A gateway refuses its clients for a known reason.
  - source_matchers:
      - 'alertname=~"DataStoreFailing|GatewayDiskHangs|GatewayStorageFull|KeystoneUnreachable"'
    target_matchers: ['alertname=~"GatewayRequests.*"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="KeystoneUnreachable"']
    target_matchers: ['alertname="GatewayError"', 'part=~"key manager|owners|unified limits"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="GatewayStorageFull"']
    target_matchers: ['alertname=~"DataStoreFailing|GatewayStorage(FillsUp|Low)"']
    equal: [cluster, zone]
  - source_matchers: ['alertname=~"GatewayDiskHangs|GatewayStorage(Full|Low)"']
    target_matchers: ['alertname="GatewayError"', 'part="group"']
    equal: [cluster, zone]
  - source_matchers: ['alertname=~"GatewayDiskHangs|GatewayStorageFull"']
    target_matchers: ['alertname=~"Zone(CatalogueStale|Degraded|QueueLong)"']
    equal: [cluster, zone]
  - source_matchers: ['alertname=~"DataStoreFailing|GatewayDiskHangs|GatewayStorageFull"']
    target_matchers:
      - 'alertname="GatewayError"'
      - 'part=~"copies|data|drain|feed|held data|public images|removal|replication|store .+"'
    equal: [cluster, zone]

  # Workers retry because of a known fault.
  - source_matchers: ['alertname=~"DataStoreFailing|GatewayDiskHangs|GatewayStorageFull|GroupNoLeader"']
    target_matchers: ['alertname="WorkerFailing"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="NotificationsStuck"']
    target_matchers: ['alertname="WorkerFailing"', 'worker="notifications"']
    equal: [cluster, zone]

  # The same finding in two alerts.
  - source_matchers: ['alertname="LimitReached"']
    target_matchers: ['alertname="LimitNear"']
    equal: [cluster, zone, limit]
  - source_matchers: ['alertname="LimitReached"', 'limit!~"outbox_bytes|retained_copies"']
    target_matchers: ['alertname=~"(Gateway|Registry)RequestsFailing"']
    equal: [cluster, zone]
  - source_matchers: ['alertname=~"(Gateway|Registry)StorageLow"']
    target_matchers: ['alertname=~"(Gateway|Registry)StorageFillsUp"']
    equal: [cluster, instance]
  - source_matchers: ['alertname=~"(Gateway|Registry)RequestsFailing"']
    target_matchers: ['alertname=~"(Gateway|Registry)RequestsSlow"']
    equal: [cluster, instance]
  - source_matchers: ['alertname="BackupRunStopped"']
    target_matchers: ['alertname="ServerCopiesOld"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="ServersAtRisk"']
    target_matchers: ['alertname="ServersWithoutCopy"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="NotificationsStuck"']
    target_matchers: ['alertname="GatewayError"', 'part="notifications"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="ImagesCertificateExpired"']
    target_matchers: ['alertname="CertificateEndsSoon"', 'certificate=~"images.*"']
    equal: [cluster, zone]
  - source_matchers: ['alertname="CertificateEndsSoon"']
    target_matchers: ['alertname=~"GatewayError|RegistryPeerError"', 'part="certificate"']
    equal: [cluster, instance]
  - source_matchers: ['alertname="ClockWrong"']
    target_matchers: ['alertname=~"GatewayError|RegistryPeerError"', 'part=~"clocks?"']
    equal: [cluster]

receivers:
  - name: raftreg-critical
  - name: raftreg-warning
