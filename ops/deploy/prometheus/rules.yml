# Alerts for the jobs `raftreg` and `zonegw` of prometheus.yml. Each has a section in runbooks.md of the guide.
# critical: clients are affected or data are in danger. warning: act within a day.
groups:
  - name: raftreg-registry
    rules:
      # It also fires when no peer answers.
      - alert: RegistryNoQuorum
        expr: count by (job) (up{job="raftreg"}) unless on (job) raftreg_has_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The registry has no leader and accepts no writes."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrynoquorum

      - alert: RegistryPeerDown
        expr: up{job="raftreg"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Peer {{ $labels.instance }} does not respond."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrypeerdown

      - alert: RegistryLinkDown
        expr: min by (job, peer) (raftreg_peer_connected and on (job, instance) raftreg_is_voter == 1) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A voter has no link to voter {{ $labels.peer }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrylinkdown

      - alert: RegistryPeerLagging
        expr: |
          (raftreg_staleness_seconds > 30 or raftreg_has_leader == 0 or raftreg_recovering == 1)
            and on (job) raftreg_is_leader == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Peer {{ $labels.instance }} does not keep up with the leader."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrypeerlagging

      # A restart of five voters, one after the other, needs at most five.
      - alert: RegistryLeaderChanges
        expr: max by (job) (changes(raftreg_term[1h])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The registry has had more than five elections in an hour."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registryleaderchanges

      - alert: RegistryDataDamaged
        expr: raftreg_damage_found == 1 or increase(raftreg_digest_mismatches_total[1h]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Peer {{ $labels.instance }} has found corrupt data, or data that differ between peers."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrydatadamaged

      - alert: RegistryStorageLow
        expr: |
          raftreg_db_used_bytes > 0.85 * raftreg_db_soft_limit_bytes
            or raftreg_disk_free_bytes < 4 * raftreg_disk_reserve_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Peer {{ $labels.instance }} is running out of space."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrystoragelow

      - alert: RegistryStorageFillsUp
        expr: raftreg_full_in_seconds < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Peer {{ $labels.instance }} will be full within two weeks."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrystoragefillsup

      # A program at full speed takes the last quarter of its idempotency keys in about ten minutes.
      - alert: LimitNear
        expr: max by (job, limit) (raftreg_limit_used_ratio) >= 0.75 or zonegw_limit_used_ratio >= 0.75
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Three quarters of the limit {{ $labels.limit }} are used."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#limitnear

      - alert: RegistryRequestsFailing
        expr: |
          sum by (job, instance) (rate(raftreg_http_requests_total{route=~".* /registry/.*", status=~"5.."}[5m]))
            / sum by (job, instance) (rate(raftreg_http_requests_total{route=~".* /registry/.*"}[5m])) > 0.05
            and on (job) raftreg_has_leader == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 5% of the requests to peer {{ $labels.instance }} fail."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registryrequestsfailing

      - alert: RegistryRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(raftreg_http_request_duration_seconds_bucket{route=~".* /registry/.*"}[5m]))) > 1
            and on (job) raftreg_has_leader == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of the requests to peer {{ $labels.instance }} take over a second."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registryrequestsslow

      # A peer that is down, or of an earlier release, may have backups.
      - alert: RegistryNoBackup
        expr: count by (job) (raftreg_backup_age_seconds > 8 * 86400) == count by (job) (up{job="raftreg"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No peer has recorded a backup of the registry in the last 8 days."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrynobackup

      - alert: RegistryBackupFailing
        expr: raftreg_backup_failing == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The scheduled backups of peer {{ $labels.instance }} fail."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrybackupfailing

      - alert: RegistryArchiveMissing
        # Not while a new peer fetches the files, which can take hours.
        expr: raftreg_archive_missing_files > 0 unless delta(raftreg_archive_missing_files[10m]) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Peer {{ $labels.instance }} lacks archive files, and is not receiving them."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registryarchivemissing

      - alert: RegistryPeerError
        expr: raftreg_errors > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The status of peer {{ $labels.instance }} has errors."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrypeererror

      # The runway leaves out the numbers that a restore skips, unlike a slope of raftreg_ids_remaining. It has the
      # rate of one day, so a single large allocation is over before `for`. At 0 it is too late for a warning.
      - alert: ImageNumbersRunningOut
        expr: min by (job) (raftreg_ids_runway_seconds{limit="int32"} > 0) < 90 * 86400
        for: 2d
        labels: {severity: warning}
        annotations:
          summary: "Image numbers will pass 2^31 - 1 within 90 days."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#imagenumbersrunningout

      # Gateways first try to fetch missing data from the caches of other zones.
      - alert: ImagesLost
        expr: max by (job) (raftreg_images_lost{reason="no_copy"} and on (job, instance) raftreg_is_leader == 1) > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "Some images have no data in any zone."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#imageslost

      # A night's backups may take hours over a slow link. Lower it to the loss that you can bear.
      - alert: ReplicationLags
        expr: |
          max by (job, rule) (raftreg_rule_oldest_missing_seconds and on (job, instance) raftreg_is_leader == 1)
            > 6 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Images of rule {{ $labels.rule }} have lacked a copy for more than six hours."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#replicationlags

      # A rollout may take hours over a slow link. Only zones that are configured to hold base images have a series.
      - alert: BaseImagesLacking
        expr: |
          max by (zone) (raftreg_base_images_lacking and on (job, instance) raftreg_is_leader == 1) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "Zone {{ $labels.zone }} has lacked base images for six hours."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#baseimageslacking

      # A job may upload a new build under the name before it renames the old build.
      - alert: BaseImageNamesEqual
        expr: |
          max by (job) (raftreg_base_images_equal_names and on (job, instance) raftreg_is_leader == 1) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Several public images have the same name, so clients can't boot them by name."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#baseimagenamesequal

  - name: raftreg-servers
    rules:
      # Each server is behind for a while after its backup. The next two alerts say when that lasts too long.
      - alert: ServersAtRisk
        expr: |
          max by (zone, state) (raftreg_servers{state!~"safe|behind"} and on (job, instance) raftreg_is_leader == 1) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Servers of zone {{ $labels.zone }} are at risk: {{ $labels.state }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#serversatrisk

      # A server's first copy may take hours.
      - alert: ServersWithoutCopy
        expr: |
          max by (zone) (raftreg_servers_without_copy and on (job, instance) raftreg_is_leader == 1) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "Zone {{ $labels.zone }} has had servers without a backup in another zone for six hours."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#serverswithoutcopy

      # For nightly backups, which are 24 hours old before the next is made and copied. Raise it if yours are rarer.
      - alert: ServerCopiesOld
        expr: |
          max by (zone) (raftreg_servers_oldest_copy_seconds and on (job, instance) raftreg_is_leader == 1) > 36 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The recovery point of a server in zone {{ $labels.zone }} is over 36 hours old."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#servercopiesold

      # For nightly runs, too. A zone that has never reported a run raises no alert.
      - alert: BackupRunStopped
        expr: |
          max by (zone) (raftreg_servers_last_run_age_seconds and on (job, instance) raftreg_is_leader == 1) > 36 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Zone {{ $labels.zone }} has not reported the end of a backup run for over 36 hours."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#backuprunstopped

  - name: raftreg-zones
    rules:
      # The registry's view: it needs no link between Prometheus and the zone.
      - alert: ZoneAway
        expr: |
          count by (zone) (raftreg_zone_away_since_timestamp_seconds and on (job, instance) raftreg_is_leader == 1)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The registry gets no heartbeat from zone {{ $labels.zone }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zoneaway

      # In a group, only the leader talks to the registry. A zone that refuses the registry stays catching-up.
      - alert: ZoneDegraded
        expr: |
          max by (zone) ((zonegw_state{state="degraded"} == 1
              or zonegw_state{state="catching-up"} == 1 and on (job, instance) zonegw_error{part=~"drain|feed"} == 1)
            unless on (job, instance) zonegw_group_leads == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Zone {{ $labels.zone }} can't exchange changes with the registry."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonedegraded

      - alert: ZoneCatalogueStale
        expr: |
          max by (zone) (zonegw_staleness_seconds > 300
            unless on (job, instance) zonegw_state{state=~"degraded|retired"} == 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The catalogue of zone {{ $labels.zone }} lags, although the registry is reachable."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonecataloguestale

      - alert: ZoneQueueLong
        expr: |
          count by (zone) (zonegw_queue_oldest_seconds > 3600 or zonegw_queue_depth > 0.8 * zonegw_queue_depth_limit)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The write queue of zone {{ $labels.zone }} is nearly full, or has a write that is over an hour old."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonequeuelong

      - alert: ZoneLinkOverloaded
        expr: max by (zone) (max_over_time(zonegw_error{part="link"}[2m])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The load of zone {{ $labels.zone }} exceeds its link to the registry."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonelinkoverloaded

      - alert: ZoneImageNumbersLow
        expr: max by (zone) (zonegw_ids_low) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Zone {{ $labels.zone }} has few image numbers left."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zoneimagenumberslow

      - alert: ZoneWritesParked
        expr: max by (zone) (zonegw_parked) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The registry has refused writes of zone {{ $labels.zone }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonewritesparked

      - alert: ZoneFetchesFailing
        expr: sum by (zone, from_zone) (increase(zonegw_fetch_failures_total[30m])) > 2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Zone {{ $labels.zone }} fails to fetch image data from zone {{ $labels.from_zone }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonefetchesfailing

  - name: raftreg-gateways
    rules:
      - alert: GatewayDown
        expr: up{job="zonegw"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Gateway or witness {{ $labels.instance }} of zone {{ $labels.zone }} does not respond."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewaydown

      - alert: GatewayDiskHangs
        expr: zonegw_error{part="disk"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of gateway {{ $labels.instance }} of zone {{ $labels.zone }} hangs."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewaydiskhangs

      - alert: DataStoreFailing
        expr: zonegw_error{part=~"store .+"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} of zone {{ $labels.zone }} can't use its {{ $labels.part }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#datastorefailing

      - alert: ImageDataDamaged
        expr: zonegw_data_damaged > 0 or delta(zonegw_data_damage_found[1d]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} of zone {{ $labels.zone }} has found corrupt image data."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#imagedatadamaged

      - alert: ScrubTooSlow
        expr: zonegw_data_scrub_needed_bytes_per_second > zonegw_data_scrub_bytes_per_second
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: >-
            The scrub of gateway {{ $labels.instance }} in zone {{ $labels.zone }} needs
            {{ $value | printf "%.0f" }} bytes/s to finish within its period.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#scrubtooslow

      - alert: NotificationsStuck
        expr: |
          max by (zone) (zonegw_notifications_oldest_seconds) > 300
            or max by (zone) (increase(zonegw_notifications_dropped_total[1h])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Notifications of zone {{ $labels.zone }} don't reach their broker."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#notificationsstuck

      - alert: GatewayStorageLow
        expr: |
          zonegw_store_used_bytes > 0.85 * zonegw_store_soft_limit_bytes
            or zonegw_disk_free_bytes < 4 * zonegw_disk_reserve_bytes
            or zonegw_data_used_bytes > 0.85 * zonegw_data_limit_bytes
            or zonegw_data_free_bytes < 0.15 * (zonegw_data_free_bytes + zonegw_data_used_bytes)
            or zonegw_data_free_bytes < on (job, instance) group_left 4 * zonegw_disk_reserve_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Gateway or witness {{ $labels.instance }} is running out of space."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewaystoragelow

      - alert: GatewayStorageFillsUp
        expr: zonegw_full_in_seconds < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} will be full within two weeks."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewaystoragefillsup

      - alert: GatewayRequestsFailing
        expr: |
          sum by (zone, instance) (rate(zonegw_requests_total{route=~".* /v[12]/.*", status=~"5.."}[5m]))
            / sum by (zone, instance) (rate(zonegw_requests_total{route=~".* /v[12]/.*"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 5% of the requests to gateway {{ $labels.instance }} fail."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewayrequestsfailing

      - alert: GatewayRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (zone, instance, le) (
            rate(zonegw_request_duration_seconds_bucket{route=~".* /v[12]/.*"}[5m]))) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of the requests to gateway {{ $labels.instance }} take over a second."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewayrequestsslow

      # ZoneDegraded stands for the errors that come with it.
      - alert: GatewayError
        expr: |
          zonegw_error{part!~"disk|dns|expiry|link|damage|limits|store .+|scrub throughput"} == 1
            unless (zonegw_error{part=~"uplink|drain|feed|ids"}
              and on (job, instance) zonegw_state{state="degraded"} == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The status of {{ $labels.instance }} has an error in {{ $labels.part }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewayerror

  - name: raftreg-groups
    rules:
      # A gateway must lead, not a witness. But the leader may be one that Prometheus can't reach.
      - alert: GroupNoLeader
        expr: |
          count by (zone) (zonegw_group_voters) unless on (zone) zonegw_group_leads == 1
            unless on (zone) (zonegw_group_has_leader == 1 and on (zone) up{job="zonegw"} == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The gateways of zone {{ $labels.zone }} have no leader and accept no writes."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#groupnoleader

      - alert: GroupVoterMissing
        expr: count by (zone) (zonegw_group_voters_connected < zonegw_group_voters or zonegw_group_recovering == 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The group of zone {{ $labels.zone }} lacks a voter."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#groupvotermissing

      # NaN is not 0 either: the copies can't be counted while a gateway is away.
      - alert: GroupCopiesMissing
        expr: count by (zone) (zonegw_copies_missing != 0 and on (job, instance) zonegw_group_leads == 1)
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "Image data of zone {{ $labels.zone }} are on too few gateways."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#groupcopiesmissing

  - name: raftreg-processes
    rules:
      # Tokens and short-lived certificates get less notice. Processes up to 0.5.0 lack the second metric.
      - alert: CertificateEndsSoon
        expr: |
          (raftreg_certificate_end_timestamp_seconds - time() < 60 * 86400
              unless raftreg_certificate_warning_timestamp_seconds > time())
            or (zonegw_certificate_end_timestamp_seconds - time() < 60 * 86400
              unless zonegw_certificate_warning_timestamp_seconds > time())
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A credential of the kind {{ $labels.certificate }} expires soon or has expired, at {{ $labels.instance }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#certificateendssoon

      # Voters compare their clocks exactly. The comparison with Prometheus includes a scrape, which may take 10 s.
      - alert: ClockWrong
        expr: |
          abs(raftreg_clock_ahead_seconds) > 2
            or abs(raftreg_clock_timestamp_seconds - timestamp(raftreg_clock_timestamp_seconds)) > 15
            or abs(zonegw_clock_timestamp_seconds - timestamp(zonegw_clock_timestamp_seconds)) > 15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#clockwrong

      - alert: DNSLookupsFailing
        expr: raftreg_dns_names_failing > 0 or zonegw_dns_names_failing > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "DNS lookups of {{ $labels.instance }} are slow or fail."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#dnslookupsfailing

      - alert: ConnectionsLimited
        expr: |
          rate(raftreg_connections_closed_total{reason=~"connections_.*"}[5m]) > 0
            or rate(zonegw_connections_closed_total{reason=~"connections_.*"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} closes connections because there are too many."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#connectionslimited
