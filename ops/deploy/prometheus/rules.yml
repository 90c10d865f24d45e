# Alerts for the jobs `raftreg` and `zonegw` of prometheus.yml, for Prometheus 2.42 or later. Each has a section in
# runbooks.md of the guide.
#
# critical: clients are refused, or data are or soon will be at risk. warning: act within a day.
#
# A cause fires before its symptoms (`for`) and ends after them (`keep_firing_for`), so that alertmanager.yml can
# inhibit them. The rules are one group, because the alerts need the recorded series of the same evaluation.
groups:
  - name: raftreg
    rules:
      # The peers and observers whose copy of the registry's state is current.
      - record: instance:raftreg_is_current
        expr: raftreg_has_leader == 1 and raftreg_staleness_seconds <= 30

      # Present while the state of the zones is known.
      - record: job:raftreg_zones_counted
        expr: count by (job) (raftreg_zones and on (job, instance) instance:raftreg_is_current)

      # The zones that send no heartbeats. Without a current peer, the last known ones.
      - record: zone:raftreg_zone_away
        expr: |
          count by (zone) (
            raftreg_zone_away_since_timestamp_seconds and on (job, instance) instance:raftreg_is_current
              or (zone:raftreg_zone_away and on () (up{job="raftreg"} unless on (job) job:raftreg_zones_counted)))

      # The zones of which Prometheus can't scrape the gateway, or the group's leader.
      - record: zone:zonegw_unobserved
        expr: |
          count by (zone) (up{job="zonegw"})
            unless on (zone) (zonegw_state unless on (job, instance) zonegw_group_leads == 0)

      # The gateways of each group that have free space and working data stores. By default, an upload needs two.
      - record: zone:zonegw_storing_gateways
        expr: |
          count by (zone) (zonegw_storage_full == 0 and on (job, instance) zonegw_group_leads
            unless on (job, instance) zonegw_error{part=~"store .+"})

      # The failing workers, under the label with which the status's errors name them.
      - record: part:raftreg_worker_failing
        expr: label_replace(raftreg_worker_failing == 1 or zonegw_worker_failing == 1, "part", "$1", "worker", "(.+)")

      # The alerts whose source is unreachable, or doesn't know. Their last line keeps them in their state, so missing
      # data resolve nothing, and a failover restarts no timer. Removing the source from prometheus.yml ends them.
      - record: alertname:raftreg_unobserved
        expr: |
          max without (alertstate, severity, product) (
            # A process is down.
            ALERTS{product="raftreg", alertstate="firing"} and on (instance) up{job=~"raftreg|zonegw"} == 0
            or ALERTS{product="raftreg", alertstate="firing", alertname="RegistryNoBackup"} and on (job) up == 0
            # No gateway speaks for a zone.
            or ALERTS{product="raftreg", alertname=~"ZoneDegraded|GroupCopiesMissing"}
              and on (zone) zone:zonegw_unobserved
            or ALERTS{product="raftreg", alertstate="firing", instance="",
                alertname!~"Server.*|BackupRunStopped|BaseImage.*|GroupNoLeader"}
              and on (zone) zone:zonegw_unobserved
            or ALERTS{product="raftreg", alertstate="firing", alertname="GroupNoLeader"}
              and on (zone) up{job="zonegw"} unless on (zone) zonegw_state
            # No peer is current, or none has counted yet.
            or (
              ALERTS{product="raftreg", job="raftreg", instance=""} unless on () instance:raftreg_is_current
              or ALERTS{product="raftreg", alertstate="firing", alertname=~"RegistryPeerLagging|RegistryRequests.*"}
                unless on () raftreg_is_leader == 1
              or ALERTS{product="raftreg", alertname="ImagesLost"}
                unless on () (raftreg_images_lost and on (job, instance) instance:raftreg_is_current)
              or ALERTS{product="raftreg", alertname=~"Server.*|BackupRunStopped"}
                unless on () (raftreg_servers_by_copy_age and on (job, instance) instance:raftreg_is_current)
              or ALERTS{product="raftreg", alertname=~"BaseImage.*"}
                unless on () (raftreg_base_images and on (job, instance) instance:raftreg_is_current)
            ) and on () up{job="raftreg"}
          )

      # -- The registry --

      # It also fires when no peer responds.
      - alert: RegistryNoQuorum
        expr: count by (job) (up{job="raftreg"}) unless on (job) raftreg_has_leader == 1
        for: 1m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "The registry has no leader and accepts no writes."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrynoquorum

      - alert: RegistryPeerDown
        expr: up{job="raftreg"} == 0
        for: 5m
        keep_firing_for: 2m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Peer {{ $labels.instance }} does not respond."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrypeerdown

      - alert: RegistryLinkDown
        expr: |
          min by (job, peer) (raftreg_peer_connected and on (job, instance) raftreg_is_voter == 1) == 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryLinkDown"}
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "A voter has no link to voter {{ $labels.peer }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrylinkdown

      - alert: RegistryPeerLagging
        expr: |
          (raftreg_staleness_seconds > 30 or raftreg_has_leader == 0 or raftreg_recovering == 1)
            and on (job) raftreg_is_leader == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryPeerLagging"}
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Peer {{ $labels.instance }} does not keep up with the leader."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrypeerlagging

      # A restart of five voters, one after the other, needs at most five.
      - alert: RegistryLeaderChanges
        expr: max by (job) (changes(raftreg_term[1h])) > 5
        for: 5m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The registry has had more than five elections in an hour."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registryleaderchanges

      - alert: RegistryDataDamaged
        expr: |
          raftreg_damage_found == 1 or increase(raftreg_digest_mismatches_total[1h]) > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryDataDamaged"}
        for: 1m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "Peer {{ $labels.instance }} has found corrupt data, or data that differ between peers."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrydatadamaged

      - alert: RegistryRolledBack
        expr: |
          max by (job) (raftreg_error{part="rollback"}) == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryRolledBack"}
        for: 1m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "The registry was rolled back, and issues no IDs until `raftreg recover` has begun a new epoch."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registryrolledback

      - alert: RegistryStorageFull
        expr: |
          max by (job) (raftreg_storage_full) == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryStorageFull"}
        for: 1m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "The registry refuses new IDs and writes, because its peers' disks or databases are full."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrystoragefull

      - alert: RegistryStorageLow
        expr: |
          raftreg_db_used_bytes >= 0.75 * raftreg_db_soft_limit_bytes
            or raftreg_disk_free_bytes < 4 * raftreg_disk_reserve_bytes
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryStorageLow"}
        for: 5m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Peer {{ $labels.instance }} is running out of space."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrystoragelow

      - alert: RegistryStorageFillsUp
        expr: |
          raftreg_full_in_seconds < 14 * 86400
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryStorageFillsUp"}
        for: 1h
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Peer {{ $labels.instance }} will be full within two weeks."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrystoragefillsup

      # The limits at which clients are refused or data go unprotected. The others refuse only an operator's commands.
      - alert: LimitReached
        expr: |
          max by (job, limit) (
              raftreg_limit_used_ratio{limit=~"feed_consumers|idempotency_keys|image_numbers"}) >= 1
            or max by (zone, limit) (zonegw_limit_used_ratio{
              limit=~"learnt_projects|outbox_bytes|remote_uploads|retained_copies|staged_images"}) >= 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="LimitReached"}
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "The limit {{ $labels.limit }} of {{ or $labels.zone `the registry` }} is used up."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#limitreached

      # A program at full speed takes the last quarter of its idempotency keys in about ten minutes. Storage has its own
      # alerts.
      - alert: LimitNear
        expr: |
          max by (job, limit) (raftreg_limit_used_ratio{limit!="database_bytes"}) >= 0.75
            or zonegw_limit_used_ratio{limit!~"database_bytes|data_store_bytes"} >= 0.75
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="LimitNear"}
        for: 1m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Three quarters of the limit {{ $labels.limit }} are used."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#limitnear

      # The second ratio is for peers without the first metric.
      - alert: RegistryRequestsFailing
        expr: |
          (sum by (job, instance) (rate(raftreg_http_api_responses_total{class="5xx"}[2m]))
              / sum by (job, instance) (rate(raftreg_http_api_responses_total[2m]))
            or sum by (job, instance) (rate(raftreg_http_requests_total{route=~".* /registry/.*", status=~"5.."}[2m]))
              / sum by (job, instance) (rate(raftreg_http_requests_total{route=~".* /registry/.*"}[2m]))) > 0.05
            and on (job) raftreg_has_leader == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryRequestsFailing"}
        for: 3m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "More than 5% of the requests to peer {{ $labels.instance }} fail."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registryrequestsfailing

      - alert: RegistryRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(raftreg_http_api_duration_seconds_bucket[5m]))) > 1
            and on (job) raftreg_has_leader == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryRequestsSlow"}
        for: 15m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "More than 1% of the requests to peer {{ $labels.instance }} take over a second."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registryrequestsslow

      # A peer that is down may have backups.
      - alert: RegistryNoBackup
        expr: |
          count by (job) (raftreg_backup_age_seconds > 8 * 86400) == count by (job) (up{job="raftreg"})
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryNoBackup"}
        for: 15m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "No peer has recorded a backup of the registry in the last 8 days."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrynobackup

      - alert: RegistryBackupFailing
        expr: |
          raftreg_backup_failing == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryBackupFailing"}
        for: 30m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The scheduled backups of peer {{ $labels.instance }} fail."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrybackupfailing

      # Not while a new peer fetches the files, which can take hours.
      - alert: RegistryArchiveMissing
        expr: |
          raftreg_archive_missing_files > 0 unless delta(raftreg_archive_missing_files[10m]) < 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryArchiveMissing"}
        for: 15m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Peer {{ $labels.instance }} lacks archive files, and is not receiving them."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registryarchivemissing

      # The parts that are left out have their own alerts. The second line is for peers without the first metric.
      - alert: RegistryPeerError
        expr: |
          raftreg_error{part!~"dns|expiry|limits|rollback"} == 1
            unless on (job, instance, part) part:raftreg_worker_failing
            or (raftreg_errors > 0 unless on (job, instance) raftreg_error)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="RegistryPeerError"}
        for: 30m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The status of peer {{ $labels.instance }} has an error in {{ or $labels.part `a component` }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#registrypeererror

      # The runway leaves out the numbers that a restore skips, unlike a slope of raftreg_ids_remaining. It has the
      # rate of one day, so a single large allocation is over before `for`. At 0 it is too late for a warning.
      - alert: ImageNumbersRunningOut
        expr: |
          min by (job) (raftreg_ids_runway_seconds{limit="int32"} > 0) < 90 * 86400
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ImageNumbersRunningOut"}
        for: 2d
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Image numbers will pass 2^31 - 1 within 90 days."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#imagenumbersrunningout

      # Gateways first try to fetch missing data from the caches of other zones.
      - alert: ImagesLost
        expr: |
          max by (job) (raftreg_images_lost{reason="no_copy"} and on (job, instance) instance:raftreg_is_current) > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ImagesLost"}
        for: 30m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "Some images have no data in any zone."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#imageslost

      # A night's backups may take hours over a slow link. Lower it to the loss that you can bear.
      - alert: ReplicationLags
        expr: |
          max by (job, rule) (raftreg_rule_oldest_missing_seconds and on (job, instance) instance:raftreg_is_current)
            > 6 * 3600
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ReplicationLags"}
        for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "Images of rule {{ $labels.rule }} have lacked a copy for more than six hours."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#replicationlags

      # A rollout may take hours over a slow link. Only zones that are configured to hold base images have a series.
      - alert: BaseImagesLacking
        expr: |
          max by (zone) (raftreg_base_images_lacking and on (job, instance) instance:raftreg_is_current) > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="BaseImagesLacking"}
        for: 6h
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Zone {{ $labels.zone }} has lacked base images for six hours."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#baseimageslacking

      # A job may upload a new build under the name before it renames the old build.
      - alert: BaseImageNamesEqual
        expr: |
          max by (job) (raftreg_base_images_equal_names and on (job, instance) instance:raftreg_is_current) > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="BaseImageNamesEqual"}
        for: 30m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Several public images have the same name, so clients can't boot them by name."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#baseimagenamesequal

      # -- Servers --

      # Each server is behind for a while after its backup. The next two alerts say when that lasts too long.
      # A stale server raises ServerCopiesOld, whose threshold a site with rarer backups can change.
      - alert: ServersAtRisk
        expr: |
          max by (zone, state) (
            raftreg_servers{state!~"safe|behind|stale"} and on (job, instance) instance:raftreg_is_current) > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ServersAtRisk"}
        for: 30m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "Servers of zone {{ $labels.zone }} are at risk: {{ $labels.state }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#serversatrisk

      # A server's first copy may take hours.
      - alert: ServersWithoutCopy
        expr: |
          max by (zone) (raftreg_servers_without_copy and on (job, instance) instance:raftreg_is_current) > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ServersWithoutCopy"}
        for: 6h
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "Zone {{ $labels.zone }} has had servers without a backup in another zone for six hours."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#serverswithoutcopy

      # For nightly backups, which are 24 hours old before the next is made and copied. Raise it if yours are rarer.
      - alert: ServerCopiesOld
        expr: |
          max by (zone) (raftreg_servers_oldest_copy_seconds and on (job, instance) instance:raftreg_is_current)
            > 36 * 3600
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ServerCopiesOld"}
        for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "The recovery point of a server in zone {{ $labels.zone }} is over 36 hours old."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#servercopiesold

      # For nightly runs, too. It comes before ServerCopiesOld, whose cause it is. A zone that has never reported a run
      # raises no alert.
      - alert: BackupRunStopped
        expr: |
          max by (zone) (raftreg_servers_last_run_age_seconds and on (job, instance) instance:raftreg_is_current)
            > 30 * 3600
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="BackupRunStopped"}
        for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "Zone {{ $labels.zone }} has not reported the end of a backup run for over 30 hours."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#backuprunstopped

      # -- Zones --

      # The registry's view: it needs no link between Prometheus and the zone. If a gateway responds, the zone is only
      # partitioned, and raises ZoneDegraded.
      - alert: ZoneAway
        expr: zone:raftreg_zone_away unless on (zone) zonegw_state
        for: 3m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: >-
            Zone {{ $labels.zone }} is unreachable: it is partitioned, or its gateways are down. Run `zonegw status`
            in the zone. If that responds, the zone still serves its tenants.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zoneaway

      # For a Prometheus in the zone, or while the registry has no quorum. Otherwise ZoneAway fires with it.
      - alert: ZoneDown
        expr: |
          count by (zone) (up{job="zonegw"} unless on () job:raftreg_zones_counted
              or up{job="zonegw"} and on (zone) zone:raftreg_zone_away)
            unless on (zone) zonegw_state
        for: 3m
        keep_firing_for: 3m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: >-
            No gateway of zone {{ $labels.zone }} responds. Unless this Prometheus is in the zone, the cause may also
            be a partition: run `zonegw status` there.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonedown

      # In a group, only the leader talks to the registry. A zone that refuses the registry stays catching-up.
      - alert: ZoneDegraded
        expr: |
          max by (zone) ((zonegw_state{state="degraded"} == 1
              or zonegw_state{state="catching-up"} == 1 and on (job, instance) zonegw_error{part=~"drain|feed"} == 1)
            unless on (job, instance) zonegw_group_leads == 0)
            or (zone:raftreg_zone_away and on (zone) zonegw_state)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ZoneDegraded"}
        for: 5m
        keep_firing_for: 2m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Zone {{ $labels.zone }} can't exchange changes with the registry. It keeps serving its tenants."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonedegraded

      # Busy projects are refused in the last tenth of the queue (limits.scarce_part). Only the Images API v1 needs an
      # image number at once.
      - alert: ZoneRefusesWrites
        expr: |
          count by (zone) (zonegw_queue_depth + 1 >= 0.9 * zonegw_queue_depth_limit
            or zonegw_ids_on_hand == 0
              and on (zone) rate(zonegw_requests_total{route="POST /v1/images", status="503"}[2m]) > 0)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ZoneRefusesWrites"}
        for: 1m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: >-
            Zone {{ $labels.zone }} refuses writes: its write queue is full, or its image numbers are used up. Restore
            its link to the registry.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonerefuseswrites

      - alert: ZoneCatalogueStale
        expr: |
          max by (zone) (zonegw_staleness_seconds > 300
            unless on (job, instance) zonegw_state{state=~"degraded|retired"} == 1)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ZoneCatalogueStale"}
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The catalogue of zone {{ $labels.zone }} lags, although the registry is reachable."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonecataloguestale

      # Not while the zone catches up after a partition.
      - alert: ZoneQueueLong
        expr: |
          count by (zone) (
            (zonegw_queue_oldest_seconds > 3600 unless zonegw_drain_estimate_seconds < 3600)
              or zonegw_queue_depth > 0.8 * zonegw_queue_depth_limit)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ZoneQueueLong"}
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The write queue of zone {{ $labels.zone }} is nearly full, or has a write that is over an hour old."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonequeuelong

      - alert: ZoneLinkOverloaded
        expr: |
          max by (zone) (max_over_time(zonegw_error{part="link"}[2m])) == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ZoneLinkOverloaded"}
        for: 15m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The load of zone {{ $labels.zone }} exceeds its link to the registry."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonelinkoverloaded

      - alert: ZoneImageNumbersLow
        expr: |
          max by (zone) (zonegw_ids_low) == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ZoneImageNumbersLow"}
        for: 5m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Zone {{ $labels.zone }} has few image numbers left."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zoneimagenumberslow

      - alert: ZoneWritesParked
        expr: |
          max by (zone) (zonegw_parked) > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ZoneWritesParked"}
        for: 5m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The registry has refused writes of zone {{ $labels.zone }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonewritesparked

      # A series begins with its first failure, so a new one counts with its whole value. A lost zone has its own alert.
      - alert: ZoneFetchesFailing
        expr: |
          sum by (zone, from_zone) ((zonegw_fetch_failures_total unless zonegw_fetch_failures_total offset 30m)
              or increase(zonegw_fetch_failures_total[30m])) > 2
            and on (zone) sum by (zone) (increase(zonegw_fetches_total{outcome="failed"}[30m])) > 2
            unless on (from_zone)
              label_replace(max_over_time(zone:raftreg_zone_away[30m]), "from_zone", "$1", "zone", "(.+)")
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Zone {{ $labels.zone }} fails to fetch image data from zone {{ $labels.from_zone }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonefetchesfailing

      # -- Gateways --

      # If that stops the zone, ZoneAway, ZoneDown or an alert of its group is critical.
      - alert: GatewayDown
        expr: up{job="zonegw"} == 0
        for: 5m
        keep_firing_for: 2m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Gateway or witness {{ $labels.instance }} of zone {{ $labels.zone }} does not respond."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewaydown

      - alert: KeystoneUnreachable
        expr: |
          count by (zone) (zonegw_error{part="keystone"} == 1)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="KeystoneUnreachable"}
        for: 2m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: >-
            Keystone is down or unreachable, or rejects the gateway, so zone {{ $labels.zone }} refuses clients with
            new tokens.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#keystoneunreachable

      - alert: GatewayDiskHangs
        expr: |
          zonegw_error{part="disk"} == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="GatewayDiskHangs"}
        for: 1m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "The disk of gateway {{ $labels.instance }} of zone {{ $labels.zone }} hangs."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewaydiskhangs

      # A group stores uploads at its other gateways. While two of them work and no request fails, GatewayError warns.
      - alert: DataStoreFailing
        expr: |
          count by (zone, part) (zonegw_error{part=~"store .+"} == 1)
            unless on (zone) (zone:zonegw_storing_gateways >= 2
              unless on (zone) rate(zonegw_api_responses_total{class="5xx"}[1m]) > 0)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="DataStoreFailing"}
        for: 2m
        keep_firing_for: 3m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "Zone {{ $labels.zone }} refuses transfers, because a gateway can't use its {{ $labels.part }}."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#datastorefailing

      - alert: ImageDataDamaged
        expr: |
          zonegw_data_damaged > 0 or delta(zonegw_data_damage_found[1d]) > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ImageDataDamaged"}
        for: 1m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "Gateway {{ $labels.instance }} of zone {{ $labels.zone }} has found corrupt image data."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#imagedatadamaged

      - alert: ScrubTooSlow
        expr: |
          zonegw_data_scrub_needed_bytes_per_second > zonegw_data_scrub_bytes_per_second
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ScrubTooSlow"}
        for: 1h
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: >-
            The scrub of gateway {{ $labels.instance }} in zone {{ $labels.zone }} is too slow to finish within its
            period.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#scrubtooslow

      - alert: NotificationsStuck
        expr: |
          max by (zone) (zonegw_notifications_oldest_seconds) > 300
            or max by (zone) (increase(zonegw_notifications_dropped_total[1h])) > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="NotificationsStuck"}
        for: 1m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Notifications of zone {{ $labels.zone }} don't reach their broker."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#notificationsstuck

      # While a group has two gateways with free space, and its leader accepts new images, GatewayStorageLow warns.
      - alert: GatewayStorageFull
        expr: |
          count by (zone) (zonegw_storage_full == 1)
            unless on (zone) (zone:zonegw_storing_gateways >= 2
              unless on (zone) (zonegw_error{part="metadata room"} and on (job, instance) zonegw_group_leads == 1))
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="GatewayStorageFull"}
        for: 1m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: >-
            Zone {{ $labels.zone }} refuses uploads or new images, because the disk, database or data store of a
            gateway is full.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewaystoragefull

      # The largest project is refused before the disk is full, at zonegw_disk_scarce_bytes.
      - alert: GatewayStorageLow
        expr: |
          zonegw_store_used_bytes >= 0.75 * zonegw_store_soft_limit_bytes
            or zonegw_disk_free_bytes < 4 * zonegw_disk_reserve_bytes
            or zonegw_disk_free_bytes < 1.5 * zonegw_disk_scarce_bytes
            or zonegw_data_used_bytes >= 0.75 * zonegw_data_limit_bytes
            or zonegw_data_free_bytes < 0.15 * (zonegw_data_free_bytes + zonegw_data_used_bytes)
            or zonegw_data_free_bytes < on (job, instance) group_left 4 * zonegw_disk_reserve_bytes
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="GatewayStorageLow"}
        for: 5m
        keep_firing_for: 2m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Gateway or witness {{ $labels.instance }} is running out of space."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewaystoragelow

      - alert: GatewayStorageFillsUp
        expr: |
          zonegw_full_in_seconds < 14 * 86400
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="GatewayStorageFillsUp"}
        for: 1h
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Gateway {{ $labels.instance }} will be full within two weeks."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewaystoragefillsup

      # For refusals whose cause has no alert. The second ratio is for gateways without the first metric.
      - alert: GatewayRequestsFailing
        expr: |
          (sum by (zone, instance) (rate(zonegw_api_responses_total{class="5xx"}[2m]))
              / sum by (zone, instance) (rate(zonegw_api_responses_total[2m]))
            or sum by (zone, instance) (rate(zonegw_requests_total{route=~".* /v[12]/.*", status=~"5.."}[2m]))
              / sum by (zone, instance) (rate(zonegw_requests_total{route=~".* /v[12]/.*"}[2m]))) > 0.05
        for: 3m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "More than 5% of the requests to gateway {{ $labels.instance }} fail."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewayrequestsfailing

      - alert: GatewayRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (zone, instance, le) (rate(zonegw_api_duration_seconds_bucket[5m]))) > 1
        for: 15m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "More than 1% of the requests to gateway {{ $labels.instance }} take over a second."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewayrequestsslow

      # The parts that are left out have their own alerts, and ZoneDegraded stands for the errors that come with it.
      - alert: GatewayError
        expr: |
          zonegw_error{part!~"damage|disk|dns|expiry|keystone|limits|link|(meta)?data room|scrub .+"} == 1
            unless on (job, instance, part) part:raftreg_worker_failing
            unless (zonegw_error{part=~"uplink|drain|feed|ids"}
              and on (job, instance) zonegw_state{state="degraded"} == 1)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="GatewayError"}
        for: 15m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: >-
            The status of {{ $labels.instance }} in zone {{ $labels.zone }} has an error in {{ $labels.part }}.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#gatewayerror

      # The other alerts find a zone's gateways by that label.
      - alert: ZoneLabelWrong
        expr: |
          zonegw_zone unless on (instance, zone) label_replace(zonegw_zone, "zone", "$1", "name", "(.+)")
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ZoneLabelWrong"}
        for: 1m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "Prometheus's target {{ $labels.instance }} needs the label `zone: {{ $labels.name }}`."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#zonelabelwrong

      # -- Groups of gateways --

      # A gateway must lead, not a witness. But the leader may be one that Prometheus can't reach. If no gateway
      # responds, ZoneAway or ZoneDown fires.
      - alert: GroupNoLeader
        expr: |
          count by (zone) (zonegw_group_leads) unless on (zone) zonegw_group_leads == 1
            unless on (zone) (zonegw_group_has_leader == 1 and on (zone) up{job="zonegw"} == 0)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="GroupNoLeader"}
        for: 1m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "The gateways of zone {{ $labels.zone }} have no leader and accept no writes."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#groupnoleader

      - alert: GroupRefusesUploads
        expr: |
          count by (zone) (zonegw_group_refuses_uploads == 1)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="GroupRefusesUploads"}
        for: 2m
        keep_firing_for: 5m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: >-
            Zone {{ $labels.zone }} refuses uploads, because a gateway is down or unreachable, and too few are left to
            hold the copies.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#grouprefusesuploads

      - alert: GroupVoterMissing
        expr: |
          count by (zone) (zonegw_group_voters_connected < zonegw_group_voters or zonegw_group_recovering == 1)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="GroupVoterMissing"}
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The group of zone {{ $labels.zone }} lacks a voter."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#groupvotermissing

      # NaN is not 0 either: the copies can't be counted while a gateway is away.
      - alert: GroupCopiesMissing
        expr: |
          count by (zone) (zonegw_copies_missing != 0 and on (job, instance) zonegw_group_leads == 1)
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="GroupCopiesMissing"}
        for: 2h
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: "Image data of zone {{ $labels.zone }} are on too few gateways."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#groupcopiesmissing

      # -- All processes --

      # Clients fail before they send a request, so no other alert sees this.
      - alert: ImagesCertificateExpired
        expr: |
          count by (zone) (
            zonegw_certificate_end_timestamp_seconds{certificate=~"images|images_authority"} < time())
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ImagesCertificateExpired"}
        for: 1m
        labels: {severity: critical, product: raftreg}
        annotations:
          summary: >-
            The certificate of the Images API in zone {{ $labels.zone }} has expired, so clients refuse to connect.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#imagescertificateexpired

      # Tokens and short-lived certificates get less notice.
      - alert: CertificateEndsSoon
        expr: |
          (raftreg_certificate_end_timestamp_seconds - time() < 60 * 86400
              unless raftreg_certificate_warning_timestamp_seconds > time())
            or (zonegw_certificate_end_timestamp_seconds - time() < 60 * 86400
              unless zonegw_certificate_warning_timestamp_seconds > time())
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="CertificateEndsSoon"}
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: >-
            A credential of the kind {{ $labels.certificate }} expires soon or has expired, at {{ $labels.instance }}.
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#certificateendssoon

      # Voters compare their clocks exactly. The comparison with Prometheus includes a scrape, which may take 10 s.
      - alert: ClockWrong
        expr: |
          abs(raftreg_clock_ahead_seconds) > 2
            or abs(raftreg_clock_timestamp_seconds - timestamp(raftreg_clock_timestamp_seconds)) > 15
            or abs(zonegw_clock_timestamp_seconds - timestamp(zonegw_clock_timestamp_seconds)) > 15
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="ClockWrong"}
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#clockwrong

      - alert: WorkerFailing
        expr: |
          raftreg_worker_failing == 1 or zonegw_worker_failing == 1
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="WorkerFailing"}
        for: 15m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "The worker '{{ $labels.worker }}' of {{ $labels.instance }} keeps failing, or is overdue."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#workerfailing

      - alert: DNSLookupsFailing
        expr: |
          raftreg_dns_names_failing > 0 or zonegw_dns_names_failing > 0
            or ignoring (alertname) alertname:raftreg_unobserved{alertname="DNSLookupsFailing"}
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "DNS lookups of {{ $labels.instance }} are slow or fail."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#dnslookupsfailing

      - alert: ConnectionsLimited
        expr: |
          rate(raftreg_connections_closed_total{reason=~"connections_.*"}[5m]) > 0
            or rate(zonegw_connections_closed_total{reason=~"connections_.*"}[5m]) > 0
        for: 10m
        labels: {severity: warning, product: raftreg}
        annotations:
          summary: "{{ $labels.instance }} closes connections because there are too many."
          runbook_url: file:///usr/share/doc/raftreg/guide/runbooks.md#connectionslimited
