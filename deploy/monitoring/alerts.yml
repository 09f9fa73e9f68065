# Prometheus alert rules for Telegraft: see docs/operating/monitoring.md. They expect one scrape job per cluster. The first two
# rules name the job: change it if yours is not called `telegraft`. docs/reference/conditions.md has the runbook of each alert.
groups:
  - name: telegraft
    rules:
      # Without targets, as when service discovery finds no host, there is no series `up` at all.
      - alert: TelegraftClusterDown
        expr: max by (job) (up{job="telegraft"}) == 0 or absent(up{job="telegraft"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No host of {{ $labels.job }} answers."
          description: "Start the hosts. If they run, look at the errors of the targets in Prometheus: it sees none of the cluster's problems meanwhile."

      - alert: TelegraftHostDown
        expr: up{job="telegraft"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          description: "Start the host. If it runs, /readyz says what it waits for. Stop no other host meanwhile."

      - alert: TelegraftPeerUnreachable
        expr: telegraft_peer_connected == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} hears nothing from host {{ $labels.peer }}."
          description: "Check that host, and the network between the peer ports."

      - alert: TelegraftNoLeader
        expr: telegraft_machines_without_leader > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} knows no leader of {{ $value }} of its machines."
          description: "They take no writes there. Start the hosts that are down, and check the network between the hosts."

      - alert: TelegraftFrequentElections
        expr: increase(telegraft_raft_term_changes_total{machine="main"}[15m]) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has seen more than 5 elections in 15 minutes."
          description: "Look for a lack of CPU time, slow fsyncs and slow round trips between the hosts."

      - alert: TelegraftWritesFailing
        expr: >-
          sum by (job) (rate(telegraft_calls_total{kind="write",outcome="failed"}[5m]))
          / sum by (job) (rate(telegraft_calls_total{kind="write"}[5m])) > 0.05
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the writes fail."
          description: "Run `telegraft status`. If it lists no problem, look for overload with `telegraft top`."

      - alert: TelegraftMachineHalted
        expr: telegraft_machines_halted + telegraft_machines_not_started > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not run {{ $value }} of its machines."
          description: "`telegraft status` and the host's log say why, and what to do."

      - alert: TelegraftDataDamaged
        expr: telegraft_machines_damaged > 0 or telegraft_log_damaged > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has found damaged data."
          description: "Check its disk and its memory. The host rebuilds a machine's data, and the alert ends when it is started again. If its log is damaged, do not stop it yet: `telegraft status` says what to do."

      - alert: TelegraftLogsContradict
        expr: telegraft_machines_contradicted > 0
        labels:
          severity: critical
        annotations:
          summary: "Other hosts have contradicted a log of {{ $labels.instance }}."
          description: "A host has lost entries or voted twice. Keep all data folders; `telegraft status` and the host's log say what to do."

      - alert: TelegraftDiskLow
        expr: telegraft_disk_shortage == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has less disk space than disk.free_alarm."
          description: "Free some, or make the disk larger. Delete nothing in the data folder."

      - alert: TelegraftDiskFull
        expr: telegraft_disk_shortage >= 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has less disk space than disk.free_min."
          description: "Writes are refused unless a majority has more. Free some, or make the disk larger. Delete nothing in the data folder."

      - alert: TelegraftDatabaseNearLimit
        expr: telegraft_machines_database_usage_max_ratio > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A machine on {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its limit database_bytes."
          description: "Find it with `telegraft top`. Delete rows, or raise the limit with `telegraft machine limits`."

      - alert: TelegraftAlarmsParked
        expr: max by (job) (telegraft_machines_with_parked_alarms) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Alarms of a module have failed too often, and no longer fire."
          description: "`telegraft status` names the machine, and `telegraft machine alarms --parked` says why. Fix the cause, then retry or cancel them."

      - alert: TelegraftCallsStuck
        expr: max by (job) (telegraft_machines_oldest_call_seconds) > 600
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A module's call has had no result for {{ $value | humanizeDuration }}."
          description: "`telegraft status` names the machine, and `telegraft machine calls` says why. Fix the server or the receiver, or cancel the call."

      - alert: TelegraftCallsHeld
        expr: max by (job) (telegraft_machines_with_held_calls) > 0 or max by (job) (telegraft_machines_with_held_alarms) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A restored, recovered or rolled back machine has calls or alarms that wait for a release."
          description: "`telegraft status` names the machine. Run `telegraft machine calls release`, or cancel the calls of a clone."

      - alert: TelegraftResultsParked
        expr: max by (job) (telegraft_machines_with_parked_results) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A module's handlers have failed too often, and no longer get the results of their calls."
          description: "`telegraft status` names the machine, and `telegraft machine calls --parked` says why. Fix the cause, then retry or cancel them."

      - alert: TelegraftLiveReadsLate
        expr: rate(telegraft_live_delay_seconds_sum[5m]) / rate(telegraft_live_delay_seconds_count[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The results of live reads on {{ $labels.instance }} are over a second late on average."
          description: "The reads are slow, or the host is busy. Make them read less, or add cores and raise machine.query_threads."

      - alert: TelegraftWebhookFailing
        expr: max by (job, webhook) (telegraft_webhook_failing - telegraft_webhook_stopped) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The webhook {{ $labels.webhook }} keeps failing."
          description: "`telegraft webhook list` says why. Fix the endpoint before its events leave the machine's window."

      - alert: TelegraftWebhookStopped
        expr: max by (job, webhook) (telegraft_webhook_stopped) > 0
        labels:
          severity: critical
        annotations:
          summary: "The webhook {{ $labels.webhook }} has stopped, and its endpoint misses events."
          description: "It does not continue by itself. `telegraft webhook list` says why, and what to do."

      - alert: TelegraftRolloutStopped
        expr: max by (job) (telegraft_rollouts_stopped) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A rollout has stopped, and its machines may have different modules."
          description: "`telegraft rollout show` names the machines that have failed. Resume it, roll it back, or cancel it."

      - alert: TelegraftBackupFailing
        expr: telegraft_backups_failed + telegraft_archives_failed > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot write a backup or archive a log."
          description: "`telegraft status` says why. Check backups.folder."

      - alert: TelegraftOverdue
        expr: max_over_time(telegraft_overdue[2m]) == 1
        for: 10s
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} waits too long for this: {{ $labels.what }}."
          description: "`telegraft status` says more. See docs/operating/healing.md."

      - alert: TelegraftClockOff
        expr: telegraft_clock_offset_seconds > 5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value }} s from those of the other hosts."
          description: "Synchronize it with NTP. Beyond clock.max_offset the host does not lead."

      # A short-lived certificate always expires within 14 days, so it counts only in the last quarter of its life.
      - alert: TelegraftCertificateExpiring
        expr: >-
          (telegraft_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          or telegraft_tls_ca_expiry_timestamp_seconds - time() < 14 * 86400)
          unless telegraft_tls_certificates_expiring == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A certificate or a CA of the {{ $labels.port }} port of {{ $labels.instance }} expires within 14 days, or has expired."
          description: "`telegraft status` names the file. Replace it; no restart is needed."

      # A renewal is due when a third of the certificate's life is left.
      - alert: TelegraftRenewalFailing
        expr: max by (job) (telegraft_tls_certificates_due) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} cannot get or renew a public certificate."
          description: "`telegraft status` names the domain, its expiry and the CA's answer."

      # All hosts report the cluster's tokens.
      - alert: TelegraftTokenExpiring
        expr: max by (job) (telegraft_tokens_expiring + telegraft_tokens_expired) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} of the cluster's tokens expire soon, or have expired."
          description: "`telegraft status` names them. Give each a new secret with `telegraft token rotate`, or revoke it."

      - alert: TelegraftIssuerFailing
        expr: telegraft_issuer_failing > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot fetch the keys of {{ $labels.issuer }}."
          description: "`telegraft status` says why. The host misses new keys, and still accepts withdrawn ones."

      - alert: TelegraftTlsFilesBroken
        expr: telegraft_tls_files_broken > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use the TLS files of its {{ $labels.port }} port, and keeps older certificates."
          description: "`telegraft status` says why. Fix the files before you restart the host."

      # `make reference` generates the rest of this file from the kinds of conditions.

      - alert: TelegraftPeerUnreachable
        expr: max by (job) (telegraft_condition{kind="host_unreachable"}) > 0 unless on (job) ALERTS{alertname="TelegraftPeerUnreachable",kind=""}
        for: 2m
        labels:
          severity: warning
          kind: host_unreachable
        annotations:
          summary: "A host is down, or cannot be reached."
          description: "Start the host. If it runs, check the network to its addresses. Stop no other host meanwhile."
          runbook: "docs/operating/repair/host-stops.md"

      - alert: TelegraftHostRemoved
        expr: max by (job) (telegraft_condition{kind="host_removed"}) > 0
        for: 1m
        labels:
          severity: error
          kind: host_removed
        annotations:
          summary: "A host still runs, although it was removed from the cluster."
          description: "Stop the host, or let it join again as a new host."
          runbook: "docs/operating/repair/lost-host.md"

      - alert: TelegraftHostRefused
        expr: max by (job) (telegraft_condition{kind="host_refused"}) > 0
        for: 1m
        labels:
          severity: error
          kind: host_refused
        annotations:
          summary: "Other hosts refuse a host."
          description: "Remove the cause that `telegraft status` names, such as a wrong certificate or data folder."
          runbook: "docs/operating/repair/no-leader.md"

      - alert: TelegraftHostDuplicated
        expr: max by (job) (telegraft_condition{kind="host_duplicated"}) > 0
        labels:
          severity: warning
          kind: host_duplicated
        annotations:
          summary: "A second process runs with a copy of a host's data folder."
          description: "Stop the process that has the copy."
          runbook: "docs/operating/repair/copied-disk.md"

      - alert: TelegraftDiskLow
        expr: max by (job) (telegraft_condition{kind="disk_low"}) > 0 unless on (job) ALERTS{alertname="TelegraftDiskLow",kind=""}
        for: 5m
        labels:
          severity: warning
          kind: disk_low
        annotations:
          summary: "A host has less disk space than disk.free_alarm."
          description: "Free some space, or make the disk larger. Delete nothing in the data folder."
          runbook: "docs/operating/repair/full-disk.md"

      - alert: TelegraftDiskFull
        expr: max by (job) (telegraft_condition{kind="disk_full"}) > 0 unless on (job) ALERTS{alertname="TelegraftDiskFull",kind=""}
        for: 1m
        labels:
          severity: critical
          kind: disk_full
        annotations:
          summary: "A host has less disk space than disk.free_min."
          description: "Free some space, or make the disk larger. Delete nothing in the data folder."
          runbook: "docs/operating/repair/full-disk.md"

      - alert: TelegraftOverdue
        expr: max by (job) (telegraft_condition{kind="disk_stalled"}) > 0 unless on (job) ALERTS{alertname="TelegraftOverdue",kind=""}
        labels:
          severity: warning
          kind: disk_stalled
        annotations:
          summary: "A host's disk does not answer."
          description: "Check the disk. Other hosts lead meanwhile, if they can."
          runbook: "docs/operating/healing.md"

      - alert: TelegraftOverdue
        expr: max by (job) (telegraft_condition{kind="host_delayed"}) > 0 unless on (job) ALERTS{alertname="TelegraftOverdue",kind=""}
        for: 1m
        labels:
          severity: warning
          kind: host_delayed
        annotations:
          summary: "A host's disk or network is far too slow, or a service that it needs does not answer."
          description: "Check the disk, the network or the service that `telegraft status` names."
          runbook: "docs/operating/healing.md"

      - alert: TelegraftDataDamaged
        expr: max by (job) (telegraft_condition{kind="log_damaged"}) > 0 unless on (job) ALERTS{alertname="TelegraftDataDamaged",kind=""}
        labels:
          severity: warning
          kind: log_damaged
        annotations:
          summary: "A table of a host's log is damaged."
          description: "Do not stop the host yet. Back up the machines that have no other replica, and then replace the host."
          runbook: "docs/operating/repair/damaged-log.md"

      - alert: TelegraftDataDamaged
        expr: max by (job) (telegraft_condition{kind="data_damaged"}) > 0 unless on (job) ALERTS{alertname="TelegraftDataDamaged",kind=""}
        labels:
          severity: warning
          kind: data_damaged
        annotations:
          summary: "A host has found damaged data since its start."
          description: "Check the host's disk and memory. The host rebuilds the data by itself."
          runbook: "docs/operating/repair/damaged-data.md"

      - alert: TelegraftDirectoryHalted
        expr: max by (job) (telegraft_condition{kind="directory_halted"}) > 0
        for: 1m
        labels:
          severity: critical
          kind: directory_halted
        annotations:
          summary: "A host's copy of the cluster's directory has halted or is quarantined."
          description: "Keep all data folders, and follow the runbook."
          runbook: "docs/operating/repair/quarantined-directory.md"

      - alert: TelegraftClockOff
        expr: max by (job) (telegraft_condition{kind="clock_drifting"}) > 0 unless on (job) ALERTS{alertname="TelegraftClockOff",kind=""}
        for: 2m
        labels:
          severity: warning
          kind: clock_drifting
        annotations:
          summary: "A host's clock is more than 5 seconds from those of the other hosts."
          description: "Synchronize the clock with NTP."
          runbook: "docs/operating/resources.md#clocks"

      - alert: TelegraftClockOff
        expr: max by (job) (telegraft_condition{kind="clock_off"}) > 0
        for: 2m
        labels:
          severity: error
          kind: clock_off
        annotations:
          summary: "A host's clock is more than clock.max_offset from those of the other hosts."
          description: "Synchronize the clock with NTP."
          runbook: "docs/operating/resources.md#clocks"

      - alert: TelegraftPortFull
        expr: max by (job) (telegraft_condition{kind="port_full"}) > 0
        for: 2m
        labels:
          severity: error
          kind: port_full
        annotations:
          summary: "A port of a host refuses further connections."
          description: "Have clients close idle connections, or allow the port more."
          runbook: "docs/operating/resources.md#open-files-and-connections"

      - alert: TelegraftMemoryShort
        expr: max by (job) (telegraft_condition{kind="memory_short"}) > 0
        for: 5m
        labels:
          severity: warning
          kind: memory_short
        annotations:
          summary: "A host is short of memory, so large calls wait."
          description: "Give the host more memory, or add hosts."
          runbook: "docs/operating/sizing.md"

      - alert: TelegraftMemoryExhausted
        expr: max by (job) (telegraft_condition{kind="memory_exhausted"}) > 0
        for: 2m
        labels:
          severity: error
          kind: memory_exhausted
        annotations:
          summary: "A host is short of memory, and refuses busy connections."
          description: "Give the host more memory, or add hosts."
          runbook: "docs/operating/sizing.md"

      - alert: TelegraftWritesFailing
        expr: max by (job) (telegraft_condition{kind="writes_failing"}) > 0 unless on (job) ALERTS{alertname="TelegraftWritesFailing",kind=""}
        labels:
          severity: critical
          kind: writes_failing
        annotations:
          summary: "More than 5% of the writes through a host keep failing."
          description: "Solve the other problems that `telegraft status` lists. If there are none, look for overload with `telegraft top`."
          runbook: "docs/operating/overload.md"

      - alert: TelegraftFrequentElections
        expr: max by (job) (telegraft_condition{kind="elections_frequent"}) > 0 unless on (job) ALERTS{alertname="TelegraftFrequentElections",kind=""}
        for: 5m
        labels:
          severity: warning
          kind: elections_frequent
        annotations:
          summary: "A host has seen more than 5 elections in 15 minutes."
          description: "Look for a lack of CPU time, slow fsyncs and slow round trips between the hosts."
          runbook: "docs/operating/repair/no-leader.md"

      - alert: TelegraftNoLeader
        expr: max by (job) (telegraft_condition{kind="no_leader"}) > 0 unless on (job) ALERTS{alertname="TelegraftNoLeader",kind=""}
        for: 1m
        labels:
          severity: critical
          kind: no_leader
        annotations:
          summary: "A host knows no leader of a machine."
          description: "Start the hosts that are down, and check the network between the hosts."
          runbook: "docs/operating/repair/no-leader.md"

      - alert: TelegraftMachineHalted
        expr: max by (job) (telegraft_condition{kind="machine_halted"}) > 0 unless on (job) ALERTS{alertname="TelegraftMachineHalted",kind=""}
        for: 2m
        labels:
          severity: critical
          kind: machine_halted
        annotations:
          summary: "A host has halted its replica of a machine."
          description: "Remove the cause that `telegraft status --machine NAME` names."
          runbook: "docs/operating/repair/halted-machine.md"

      - alert: TelegraftMachineHalted
        expr: max by (job) (telegraft_condition{kind="machine_not_started"}) > 0 unless on (job) ALERTS{alertname="TelegraftMachineHalted",kind=""}
        for: 2m
        labels:
          severity: critical
          kind: machine_not_started
        annotations:
          summary: "A host cannot start its replica of a machine."
          description: "Remove the cause that `telegraft status --machine NAME` names."
          runbook: "docs/operating/repair/halted-machine.md"

      - alert: TelegraftModuleMissing
        expr: max by (job) (telegraft_condition{kind="module_missing"}) > 0
        for: 2m
        labels:
          severity: error
          kind: module_missing
        annotations:
          summary: "A replica waits for a module that its host does not have."
          description: "Start the hosts that are down, and check the network between the hosts."
          runbook: "docs/operating/repair/halted-machine.md"

      - alert: TelegraftEngineChanging
        expr: max by (job) (telegraft_condition{kind="engine_changing"}) > 0
        for: 10m
        labels:
          severity: error
          kind: engine_changing
        annotations:
          summary: "A machine is moving to another version of Telegraft."
          description: "Wait until that is done before you stop another host."
          runbook: "docs/operating/upgrade.md"

      - alert: TelegraftReplicasDiffer
        expr: max by (job) (telegraft_condition{kind="replicas_differ"}) > 0
        labels:
          severity: critical
          kind: replicas_differ
        annotations:
          summary: "The replicas of a machine differ, and none is known to be right."
          description: "Start the hosts that are down, and upgrade no further host."
          runbook: "docs/operating/repair/replicas-differ.md"

      - alert: TelegraftLogsContradict
        expr: max by (job) (telegraft_condition{kind="logs_contradict"}) > 0 unless on (job) ALERTS{alertname="TelegraftLogsContradict",kind=""}
        labels:
          severity: critical
          kind: logs_contradict
        annotations:
          summary: "A host has lost entries of its log, or has voted twice."
          description: "Keep the data folders of all hosts, and follow the runbook."
          runbook: "docs/operating/repair/forked-logs.md"

      - alert: TelegraftLogsContradict
        expr: max by (job) (telegraft_condition{kind="log_was_contradicted"}) > 0 unless on (job) ALERTS{alertname="TelegraftLogsContradict",kind=""}
        labels:
          severity: critical
          kind: log_was_contradicted
        annotations:
          summary: "Other hosts have contradicted a host's log since its start."
          description: "Compare the replicas with `telegraft status --digest`."
          runbook: "docs/operating/repair/forked-logs.md"

      - alert: TelegraftMachineTimeAhead
        expr: max by (job) (telegraft_condition{kind="machine_time_ahead"}) > 0
        for: 2m
        labels:
          severity: error
          kind: machine_time_ahead
        annotations:
          summary: "A machine's time is ahead of a host's clock."
          description: "Check the clocks of all hosts."
          runbook: "docs/operating/resources.md#clocks"

      - alert: TelegraftDuplicateKeys
        expr: max by (job) (telegraft_condition{kind="duplicate_keys"}) > 0
        labels:
          severity: warning
          kind: duplicate_keys
        annotations:
          summary: "Several rows of a machine have the same key in a UNIQUE index."
          description: "Find the rows with `telegraft sql`, and delete or change all but one of each key."
          runbook: "docs/operating/repair/indexes.md"

      - alert: TelegraftDatabaseNearLimit
        expr: max by (job) (telegraft_condition{kind="database_near_limit"}) > 0 unless on (job) ALERTS{alertname="TelegraftDatabaseNearLimit",kind=""}
        for: 5m
        labels:
          severity: warning
          kind: database_near_limit
        annotations:
          summary: "A machine uses more than 90% of its limit database_bytes."
          description: "Delete rows, or raise the limit with `telegraft machine limits`."
          runbook: "docs/modules/limits.md"

      - alert: TelegraftDatabaseNearLimit
        expr: max by (job) (telegraft_condition{kind="database_full"}) > 0
        for: 1m
        labels:
          severity: error
          kind: database_full
        annotations:
          summary: "A machine uses more than 99% of its limit database_bytes."
          description: "Delete rows, or raise the limit with `telegraft machine limits`."
          runbook: "docs/modules/limits.md"

      - alert: TelegraftReplicaChangeStuck
        expr: max by (job) (telegraft_condition{kind="replica_change_stuck"}) > 0
        for: 10m
        labels:
          severity: warning
          kind: replica_change_stuck
        annotations:
          summary: "A host cannot finish starting, rebuilding or removing a replica."
          description: "Check the host's disk. The rebuild of a very large database may only need more time."
          runbook: "docs/operating/repair/background-work.md"

      - alert: TelegraftNoLeader
        expr: max by (job) (telegraft_condition{kind="no_majority"}) > 0 unless on (job) ALERTS{alertname="TelegraftNoLeader",kind=""}
        for: 1m
        labels:
          severity: critical
          kind: no_majority
        annotations:
          summary: "A machine has no majority of its voters, and takes no writes."
          description: "Start the hosts that are down, or repair their disks or their network. Keep their data folders."
          runbook: "docs/operating/repair/no-leader.md"

      - alert: TelegraftNoMargin
        expr: max by (job) (telegraft_condition{kind="no_margin"}) > 0
        for: 10m
        labels:
          severity: error
          kind: no_margin
        annotations:
          summary: "One more failure stops the writes of a machine."
          description: "Stop no other host. Repair the hosts that `telegraft status` names, or add a host for healing to use."
          runbook: "docs/operating/healing.md"

      - alert: TelegraftMarginReduced
        expr: max by (job) (telegraft_condition{kind="margin_reduced"}) > 0
        for: 30m
        labels:
          severity: warning
          kind: margin_reduced
        annotations:
          summary: "A machine cannot rely on all of its voters, but survives another failure."
          description: "Repair the hosts that `telegraft status` names, or add a host for healing to use."
          runbook: "docs/operating/healing.md"

      - alert: TelegraftVoterBehind
        expr: max by (job) (telegraft_condition{kind="voter_behind"}) > 0
        for: 10m
        labels:
          severity: error
          kind: voter_behind
        annotations:
          summary: "A voter lacks entries that were committed long ago, although its host is up."
          description: "Unless the voter is catching up after an outage, check the network between it and the leader."
          runbook: "docs/operating/healing.md"

      - alert: TelegraftPeerUnreachable
        expr: max by (job) (telegraft_condition{kind="host_lost"}) > 0 unless on (job) ALERTS{alertname="TelegraftPeerUnreachable",kind=""}
        for: 5m
        labels:
          severity: warning
          kind: host_lost
        annotations:
          summary: "A host has been gone for `heal.after`, and gets no replicas."
          description: "Start the host. If it will not return, add a host and run `telegraft cluster remove`."
          runbook: "docs/operating/repair/lost-host.md"

      - alert: TelegraftOverdue
        expr: max by (job) (telegraft_condition{kind="peer_disk_stalled"}) > 0 unless on (job) ALERTS{alertname="TelegraftOverdue",kind=""}
        for: 5m
        labels:
          severity: warning
          kind: peer_disk_stalled
        annotations:
          summary: "Another host reports that its disk has stalled."
          description: "Check the disk of that host."
          runbook: "docs/operating/healing.md"

      - alert: TelegraftHealingPaused
        expr: max by (job) (telegraft_condition{kind="healing_paused"}) > 0
        for: 4h
        labels:
          severity: warning
          kind: healing_paused
        annotations:
          summary: "Healing is paused, so the replicas of a lost host are not replaced."
          description: "When the maintenance is over, run `telegraft cluster healing resume`."
          runbook: "docs/operating/healing.md"

      - alert: TelegraftHealingAwaitsUpgrade
        expr: max by (job) (telegraft_condition{kind="healing_awaits_upgrade"}) > 0
        for: 30m
        labels:
          severity: warning
          kind: healing_awaits_upgrade
        annotations:
          summary: "The replicas of a missing host are not replaced until all hosts are upgraded."
          description: "Start the missing host, and finish the upgrade."
          runbook: "docs/operating/healing.md"

      - alert: TelegraftMajorityInOneZone
        expr: max by (job) (telegraft_condition{kind="majority_in_one_zone"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: majority_in_one_zone
        annotations:
          summary: "A majority of a machine's voters is in one zone, although the hosts allow better."
          description: "Check that each zone has a healthy host with disk space, and that healing is not paused."
          runbook: "docs/operating/healing.md"

      - alert: TelegraftSnapshotFailing
        expr: max by (job) (telegraft_condition{kind="snapshot_failing"}) > 0
        for: 10m
        labels:
          severity: warning
          kind: snapshot_failing
        annotations:
          summary: "A host cannot take a snapshot of a machine, so the machine's log keeps growing."
          description: "Remove the cause that `telegraft status` names, which is usually a lack of disk space."
          runbook: "docs/operating/machines.md"

      - alert: TelegraftControllerFailing
        expr: max by (job) (telegraft_condition{kind="controller_failing"}) > 0
        for: 10m
        labels:
          severity: warning
          kind: controller_failing
        annotations:
          summary: "A background job keeps failing, or makes no progress."
          description: "Remove the cause that `telegraft status` names. The host keeps trying, and needs no restart."
          runbook: "docs/operating/repair/background-work.md"

      - alert: TelegraftHostPanicked
        expr: max by (job) (telegraft_condition{kind="host_panicked"}) > 0
        labels:
          severity: warning
          kind: host_panicked
        annotations:
          summary: "A bug in Telegraft has ended a request or a background job. The host continues."
          description: "Save the host's log with `telegraft debug bundle`, and report the bug."
          runbook: "docs/operating/repair/background-work.md"

      - alert: TelegraftBackupFailing
        expr: max by (job) (telegraft_condition{kind="backup_failing"}) > 0 unless on (job) ALERTS{alertname="TelegraftBackupFailing",kind=""}
        for: 15m
        labels:
          severity: warning
          kind: backup_failing
        annotations:
          summary: "A scheduled backup cannot be written."
          description: "Make `backups.folder` usable on the host, or remove the other cause that `telegraft status` names. The host keeps trying."
          runbook: "docs/operating/point-in-time.md"

      - alert: TelegraftBackupFailing
        expr: max by (job) (telegraft_condition{kind="backup_late"}) > 0 unless on (job) ALERTS{alertname="TelegraftBackupFailing",kind=""}
        labels:
          severity: warning
          kind: backup_late
        annotations:
          summary: "A scheduled backup is more than 30 minutes late."
          description: "Check that `backups.folder` answers, and is fast enough to take all backups within `backups.interval`."
          runbook: "docs/operating/point-in-time.md"

      - alert: TelegraftBackupDamaged
        expr: max by (job) (telegraft_condition{kind="backup_damaged"}) > 0
        for: 15m
        labels:
          severity: warning
          kind: backup_damaged
        annotations:
          summary: "Older backups, segments or records are damaged beyond repair, or a former machine has lost a backup."
          description: "Find out what has changed or removed files in `backups.folder`. `telegraft backup list` shows what you can still restore. The condition ends when the damaged files are replaced or removed."
          runbook: "docs/operating/backup-storage.md"

      - alert: TelegraftBackupUnrestorable
        expr: max by (job) (telegraft_condition{kind="backup_unrestorable"}) > 0
        for: 15m
        labels:
          severity: error
          kind: backup_unrestorable
        annotations:
          summary: "A machine's newest backup, a segment after it, or the newest file of the cluster's records is damaged."
          description: "The host writes a new backup by itself. If the condition stays, run `telegraft backup` to another place, and then find out what damages the files in `backups.folder`."
          runbook: "docs/operating/backup-storage.md"

      - alert: TelegraftBackupUnchecked
        expr: max by (job) (telegraft_condition{kind="backup_unchecked"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: backup_unchecked
        annotations:
          summary: "Backups are not checked in time, so damage may go unnoticed."
          description: "Remove the cause that `telegraft status` names. If the checks are only too slow, raise `backups.check_rate_max` or `backups.check_interval`."
          runbook: "docs/operating/backup-storage.md"

      - alert: TelegraftBackupForked
        expr: max by (job) (telegraft_condition{kind="backup_forked"}) > 0
        labels:
          severity: error
          kind: backup_forked
        annotations:
          summary: "A copy of the cluster has written to `backups.folder`, so a restore from there may give the copy's data."
          description: "Stop the copy, or give it another `backups.folder`. Then set `backups.folder` on this cluster's hosts to the branch that `telegraft status` names, or to a new place."
          runbook: "docs/operating/backup-storage.md"

      - alert: TelegraftBackupFolderHeld
        expr: max by (job) (telegraft_condition{kind="backup_folder_held"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: backup_folder_held
        annotations:
          summary: "The cluster is a copy, and writes no backups to the original's `backups.folder` before its release."
          description: "If the original no longer runs, run `telegraft machine calls release --machine main`. Otherwise store another folder, or unset the key."
          runbook: "docs/operating/cluster-settings.md"

      - alert: TelegraftBackupFailing
        expr: max by (job) (telegraft_condition{kind="archive_failing"}) > 0 unless on (job) ALERTS{alertname="TelegraftBackupFailing",kind=""}
        for: 15m
        labels:
          severity: warning
          kind: archive_failing
        annotations:
          summary: "New log entries cannot be archived, so the newest writes could not be restored."
          description: "Make `backups.folder` usable on the host, or remove the other cause that `telegraft status` names. The host keeps trying."
          runbook: "docs/operating/point-in-time.md"

      - alert: TelegraftArchiveGap
        expr: max by (job) (telegraft_condition{kind="archive_gap"}) > 0
        for: 15m
        labels:
          severity: warning
          kind: archive_gap
        annotations:
          summary: "The archive of a log lacks entries, so no point from there to the next backup can be restored."
          description: "Wait for the early backup that the host writes. If gaps recur, give the hosts a faster `backups.folder`."
          runbook: "docs/operating/point-in-time.md"

      - alert: TelegraftRestoreIncomplete
        expr: max by (job) (telegraft_condition{kind="restore_incomplete"}) > 0
        for: 15m
        labels:
          severity: error
          kind: restore_incomplete
        annotations:
          summary: "A restore of many machines is not complete, so machines or records are missing."
          description: "Unless the restore still runs, continue it with the command that `telegraft status` names. If its backup is gone, run `telegraft cluster abandon-restore`."
          runbook: "docs/operating/backup.md#if-a-restore-does-not-finish"

      - alert: TelegraftTokenExpiring
        expr: max by (job) (telegraft_condition{kind="token_expiring"}) > 0 unless on (job) ALERTS{alertname="TelegraftTokenExpiring",kind=""}
        labels:
          severity: warning
          kind: token_expiring
        annotations:
          summary: "A token expires soon."
          description: "Give the token a new secret with `telegraft token rotate`, or revoke it."
          runbook: "docs/operating/access.md"

      - alert: TelegraftTokenExpiring
        expr: max by (job) (telegraft_condition{kind="token_expired"}) > 0 unless on (job) ALERTS{alertname="TelegraftTokenExpiring",kind=""}
        labels:
          severity: warning
          kind: token_expired
        annotations:
          summary: "A token has expired, and was not revoked."
          description: "If a client still needs the token, run `telegraft token rotate`. Otherwise revoke it."
          runbook: "docs/operating/access.md"

      - alert: TelegraftIssuerFailing
        expr: max by (job) (telegraft_condition{kind="issuer_failing"}) > 0 unless on (job) ALERTS{alertname="TelegraftIssuerFailing",kind=""}
        for: 15m
        labels:
          severity: warning
          kind: issuer_failing
        annotations:
          summary: "A host cannot fetch an issuer's keys, and keeps using the earlier ones."
          description: "Check the issuer, and that the host can reach it."
          runbook: "docs/operating/logins.md"

      - alert: TelegraftIssuerFailing
        expr: max by (job) (telegraft_condition{kind="issuer_without_keys"}) > 0
        for: 2m
        labels:
          severity: error
          kind: issuer_without_keys
        annotations:
          summary: "A host has no key of an issuer, and refuses all of its JWTs."
          description: "Check the issuer's URL in the configuration, and that the host can reach it."
          runbook: "docs/operating/logins.md"

      - alert: TelegraftCredentialFileUnusable
        expr: max by (job) (telegraft_condition{kind="credential_file_unusable"}) > 0
        for: 5m
        labels:
          severity: warning
          kind: credential_file_unusable
        annotations:
          summary: "A host cannot use a file with a token or keys, and keeps its earlier content."
          description: "Repair the file before the host restarts, because the host does not start with it."
          runbook: "docs/operating/access.md"

      - alert: TelegraftSecretKeyMissing
        expr: max by (job) (telegraft_condition{kind="secret_key_missing"}) > 0
        for: 2m
        labels:
          severity: error
          kind: secret_key_missing
        annotations:
          summary: "A host lacks the key of a secret, so calls with that secret wait while the host leads."
          description: "Give all hosts the same `secrets.key_file`. If the key is lost, set the secret again."
          runbook: "docs/operating/destinations.md"

      - alert: TelegraftTlsFilesBroken
        expr: max by (job) (telegraft_condition{kind="tls_files_unusable"}) > 0 unless on (job) ALERTS{alertname="TelegraftTlsFilesBroken",kind=""}
        for: 5m
        labels:
          severity: warning
          kind: tls_files_unusable
        annotations:
          summary: "A port cannot use its TLS files, and keeps its old certificates."
          description: "Repair the files before the host restarts, because the host does not start with damaged ones."
          runbook: "docs/operating/tls.md"

      - alert: TelegraftCertificateExpiring
        expr: max by (job) (telegraft_condition{kind="tls_renewal_due"}) > 0 unless on (job) ALERTS{alertname="TelegraftCertificateExpiring",kind=""}
        labels:
          severity: warning
          kind: tls_renewal_due
        annotations:
          summary: "A host's certificate or CA should be replaced."
          description: "Replace its file, for example with `telegraft certs renew`. If it is managed, check the host's clock and log."
          runbook: "docs/operating/tls.md"

      - alert: TelegraftCertificateExpiring
        expr: max by (job) (telegraft_condition{kind="tls_expiry_imminent"}) > 0
        labels:
          severity: error
          kind: tls_expiry_imminent
        annotations:
          summary: "A host's certificate or CA is about to expire."
          description: "Replace its file now, for example with `telegraft certs renew`. If it is managed, check the host's clock and log."
          runbook: "docs/operating/tls.md"

      - alert: TelegraftCertificateExpiring
        expr: max by (job) (telegraft_condition{kind="tls_expired"}) > 0
        labels:
          severity: critical
          kind: tls_expired
        annotations:
          summary: "A host's certificate or CA has expired, so new connections fail."
          description: "Replace its file now, for example with `telegraft certs renew`. If it is managed, check the host's clock and log."
          runbook: "docs/operating/tls.md"

      - alert: TelegraftCredentialsNotStored
        expr: max by (job) (telegraft_condition{kind="credentials_not_stored"}) > 0
        for: 5m
        labels:
          severity: warning
          kind: credentials_not_stored
        annotations:
          summary: "A host cannot store the cluster's current CAs, so their rotation does not end."
          description: "Make the host's credentials folder writable, and give it the same keys of secrets as the others."
          runbook: "docs/operating/tls.md#a-host-cannot-store-the-cas"

      - alert: TelegraftCaRotationWaiting
        expr: max by (job) (telegraft_condition{kind="ca_rotation_waiting"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: ca_rotation_waiting
        annotations:
          summary: "The cluster still trusts an earlier peer CA, because a host may need it."
          description: "If that host is down, start or remove it. If it is up, `telegraft status` says what keeps it from the current CA."
          runbook: "docs/operating/tls.md#a-rotation-waits"

      - alert: TelegraftEarlierCaExpiring
        expr: max by (job) (telegraft_condition{kind="earlier_ca_expiring"}) > 0
        labels:
          severity: warning
          kind: earlier_ca_expiring
        annotations:
          summary: "An earlier client CA expires within a year, and applications may still have it."
          description: "Get the present CA with `telegraft cluster profile`, and give it to all applications and to monitoring."
          runbook: "docs/operating/tls.md#rotate-a-ca"

      - alert: TelegraftHostNotEnrolled
        expr: max by (job) (telegraft_condition{kind="host_not_enrolled"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: host_not_enrolled
        annotations:
          summary: "A host has no managed certificates, although its cluster has."
          description: "Restart the host with `--join` and a token from `telegraft cluster invite`."
          runbook: "docs/operating/tls.md#a-host-has-not-enrolled"

      - alert: TelegraftRecoveryFileOutdated
        expr: max by (job) (telegraft_condition{kind="recovery_file_outdated"}) > 0
        for: 15m
        labels:
          severity: error
          kind: recovery_file_outdated
        annotations:
          summary: "The recovery file lacks a key of secrets or has too old a CA, so it cannot restore all of a new backup."
          description: "Write a new file with `telegraft cluster recovery-file`, and keep it apart from the hosts and the backups."
          runbook: "docs/operating/backup.md#the-recovery-file"

      - alert: TelegraftPlaintextAccepted
        expr: max by (job) (telegraft_condition{kind="plaintext_accepted"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: plaintext_accepted
        annotations:
          summary: "A port with TLS also accepts connections without it."
          description: "When all callers use TLS, set the port's `plaintext` to `refuse`."
          runbook: "docs/operating/tls.md"

      - alert: TelegraftHostExposed
        expr: max by (job) (telegraft_condition{kind="host_exposed"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: host_exposed
        annotations:
          summary: "Anyone on a host's network can reach its data or read its tokens."
          description: "Turn on access control and TLS."
          runbook: "docs/operating/production.md"

      - alert: TelegraftConfigurationDiffers
        expr: max by (job) (telegraft_condition{kind="configuration_differs"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: configuration_differs
        annotations:
          summary: "Hosts differ in a configuration key, so the cluster's behavior depends on which host acts."
          description: "Give all hosts the same value. If you are changing it one host at a time, continue."
          runbook: "docs/operating/configuration.md#keys-that-must-be-equal"

      - alert: TelegraftConfigurationConflicts
        expr: max by (job) (telegraft_condition{kind="configuration_conflicts"}) > 0
        for: 30m
        labels:
          severity: error
          kind: configuration_conflicts
        annotations:
          summary: "Hosts differ in a configuration key, so requests fail or succeed by chance."
          description: "Give all hosts the same value. If you are changing it one host at a time, continue."
          runbook: "docs/operating/configuration.md#keys-that-must-be-equal"

      - alert: TelegraftConfigurationOverridden
        expr: max by (job) (telegraft_condition{kind="configuration_overridden"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: configuration_overridden
        annotations:
          summary: "A host uses its own value of a key instead of the one that the cluster stores."
          description: "Remove the key from the host's own configuration and restart it, or unset the stored key."
          runbook: "docs/operating/cluster-settings.md"

      - alert: TelegraftConfigurationUnusable
        expr: max by (job) (telegraft_condition{kind="configuration_unusable"}) > 0
        for: 5m
        labels:
          severity: error
          kind: configuration_unusable
        annotations:
          summary: "A host cannot use a value that the cluster stores, and runs without it."
          description: "Complete the host's own configuration, or change the value with `telegraft cluster config`."
          runbook: "docs/operating/cluster-settings.md"

      - alert: TelegraftRolloutStopped
        expr: max by (job) (telegraft_condition{kind="rollout_stopped"}) > 0 unless on (job) ALERTS{alertname="TelegraftRolloutStopped",kind=""}
        for: 5m
        labels:
          severity: warning
          kind: rollout_stopped
        annotations:
          summary: "A rollout has stopped, so its machines run different modules."
          description: "See which machines have failed with `telegraft rollout show`. Then resume, roll back or cancel the rollout."
          runbook: "docs/operating/rollouts.md"

      - alert: TelegraftRevisionWaiting
        expr: max by (job) (telegraft_condition{kind="revision_waiting"}) > 0
        for: 10m
        labels:
          severity: warning
          kind: revision_waiting
        annotations:
          summary: "A deployment waits, because one of its steps gets no answer."
          description: "See the step with `telegraft deploy --status`. Bring its machine back, or cancel the revision."
          runbook: "docs/modules/projects.md"

      - alert: TelegraftRevisionFailed
        expr: max by (job) (telegraft_condition{kind="revision_failed"}) > 0
        for: 30m
        labels:
          severity: warning
          kind: revision_failed
        annotations:
          summary: "The newest deployment of a project has ended before all of its steps were made."
          description: "See the cause with `telegraft deploy --status`. Then deploy again, or run `telegraft deploy --rollback`."
          runbook: "docs/modules/projects.md"

      - alert: TelegraftRevisionIncomplete
        expr: max by (job) (telegraft_condition{kind="revision_incomplete"}) > 0
        for: 30m
        labels:
          severity: warning
          kind: revision_incomplete
        annotations:
          summary: "Some machines of a project have not got its newest deployment."
          description: "See the machines with `telegraft deploy --status`. Bring them back, or deploy again."
          runbook: "docs/modules/projects.md"

      - alert: TelegraftSignInUnusable
        expr: max by (job) (telegraft_condition{kind="sign_in_unusable"}) > 0
        for: 2m
        labels:
          severity: error
          kind: sign_in_unusable
        annotations:
          summary: "Users cannot sign in to a project, because a host lacks a key or a secret."
          description: "Give all hosts the same `secrets.key_file`, and deploy the project with the secret of its provider."
          runbook: "docs/modules/sign-in.md"

      - alert: TelegraftProxyUntrusted
        expr: max by (job) (telegraft_condition{kind="proxy_untrusted"}) > 0
        for: 30m
        labels:
          severity: warning
          kind: proxy_untrusted
        annotations:
          summary: "Visitors may share one limit, because their calls seem to come through a proxy that is not trusted."
          description: "Add the address that `telegraft status` names to `web.trusted_proxies` only if it is your own proxy. Anybody can pretend to be one."
          runbook: "docs/modules/visitors.md"

      - alert: TelegraftFileStorageUnusable
        expr: max by (job) (telegraft_condition{kind="file_storage_unusable"}) > 0
        for: 2m
        labels:
          severity: error
          kind: file_storage_unusable
        annotations:
          summary: "A host cannot use the bucket or folder of a project, so uploads and links fail."
          description: "Restore the key, secret or destination that `telegraft status` names. `telegraft deploy` sets the last two."
          runbook: "docs/modules/files.md"

      - alert: TelegraftFileTransfersFailing
        expr: max by (job) (telegraft_condition{kind="file_transfers_failing"}) > 0
        for: 5m
        labels:
          severity: error
          kind: file_transfers_failing
        annotations:
          summary: "The bucket or folder of a project fails uploads or downloads."
          description: "Repair the bucket or folder, whose error `telegraft status` shows."
          runbook: "docs/modules/files.md"

      - alert: TelegraftFileTransferFailed
        expr: max by (job) (telegraft_condition{kind="file_transfer_failed"}) > 0
        for: 30m
        labels:
          severity: warning
          kind: file_transfer_failed
        annotations:
          summary: "The last upload or download of a project has failed in its bucket or folder."
          description: "Upload and download a file. If that fails, repair the bucket or folder."
          runbook: "docs/modules/files.md"

      - alert: TelegraftFileRemovalFailing
        expr: max by (job) (telegraft_condition{kind="file_removal_failing"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: file_removal_failing
        annotations:
          summary: "A host cannot remove deleted files from a project's storage, or record which ones are needed."
          description: "Check that the storage's key may list, read, write and delete objects."
          runbook: "docs/modules/files.md"

      - alert: TelegraftFileRemovalWaiting
        expr: max by (job) (telegraft_condition{kind="file_removal_waiting"}) > 0
        for: 6h
        labels:
          severity: warning
          kind: file_removal_waiting
        annotations:
          summary: "Deleted files stay in a project's storage, because a host or a restored machine does not answer."
          description: "Bring back the host or machine that `telegraft status` names, or remove it from the cluster."
          runbook: "docs/modules/files.md"

      - alert: TelegraftRenewalFailing
        expr: max by (job) (telegraft_condition{kind="domain_certificate_missing"}) > 0
        for: 10m
        labels:
          severity: error
          kind: domain_certificate_missing
        annotations:
          summary: "The certificate of a domain is missing or has expired, so browsers refuse to connect."
          description: "Remove the cause for which the order fails. `telegraft status` shows it, and the time of the next order."
          runbook: "docs/operating/public-certificates.md"

      - alert: TelegraftRenewalFailing
        expr: max by (job) (telegraft_condition{kind="domain_certificate_expiring"}) > 0
        for: 10m
        labels:
          severity: error
          kind: domain_certificate_expiring
        annotations:
          summary: "The certificate of a domain expires soon, and has not been renewed."
          description: "Remove the cause for which the order fails. `telegraft status` shows it, and the time of the next order."
          runbook: "docs/operating/public-certificates.md"

      - alert: TelegraftRenewalFailing
        expr: max by (job) (telegraft_condition{kind="domain_certificate_due"}) > 0 unless on (job) ALERTS{alertname="TelegraftRenewalFailing",kind=""}
        for: 1h
        labels:
          severity: warning
          kind: domain_certificate_due
        annotations:
          summary: "The certificate of a domain is due for renewal."
          description: "If `telegraft status` shows that an order has failed, remove the cause."
          runbook: "docs/operating/public-certificates.md"

      - alert: TelegraftRenewalFailing
        expr: max by (job) (telegraft_condition{kind="domain_certificate_unreadable"}) > 0
        for: 5m
        labels:
          severity: error
          kind: domain_certificate_unreadable
        annotations:
          summary: "A host cannot load the newest certificate of a domain."
          description: "Give the host the same `secrets.key_file` as the others."
          runbook: "docs/operating/public-certificates.md"

      - alert: TelegraftRenewalFailing
        expr: max by (job) (telegraft_condition{kind="certificate_orders_failing"}) > 0 unless on (job) ALERTS{alertname="TelegraftRenewalFailing",kind=""}
        for: 1h
        labels:
          severity: warning
          kind: certificate_orders_failing
        annotations:
          summary: "A host cannot order certificates. Another host makes the next attempt."
          description: "Check that the host reaches `tls.acme.url`, trusts its certificate, and has the right time."
          runbook: "docs/operating/public-certificates.md"

      - alert: TelegraftDomainNotCovered
        expr: max by (job) (telegraft_condition{kind="domain_not_covered"}) > 0
        for: 10m
        labels:
          severity: error
          kind: domain_not_covered
        annotations:
          summary: "A host has no certificate for a project's domain, so browsers refuse to connect."
          description: "Add the domain to `tls.acme.domains`, or its certificate to `tls.public`, on all hosts."
          runbook: "docs/operating/public-certificates.md"

      - alert: TelegraftAlarmsParked
        expr: max by (job) (telegraft_condition{kind="alarms_parked"}) > 0 unless on (job) ALERTS{alertname="TelegraftAlarmsParked",kind=""}
        for: 1m
        labels:
          severity: warning
          kind: alarms_parked
        annotations:
          summary: "Alarms of a module have failed too often, and no longer fire."
          description: "Find the cause with `telegraft machine alarms --parked`, and fix it. Then retry or cancel the alarms."
          runbook: "docs/modules/alarms.md"

      - alert: TelegraftCallsHeld
        expr: max by (job) (telegraft_condition{kind="alarms_held"}) > 0 unless on (job) ALERTS{alertname="TelegraftCallsHeld",kind=""}
        for: 10m
        labels:
          severity: warning
          kind: alarms_held
        annotations:
          summary: "A restored machine has alarms that wait for a release."
          description: "If the original machine no longer runs, run `telegraft machine calls release`."
          runbook: "docs/operating/outgoing-calls.md"

      - alert: TelegraftResultsParked
        expr: max by (job) (telegraft_condition{kind="results_parked"}) > 0 unless on (job) ALERTS{alertname="TelegraftResultsParked",kind=""}
        for: 1m
        labels:
          severity: warning
          kind: results_parked
        annotations:
          summary: "A module's handlers have failed too often, and no longer get the results of their calls."
          description: "Find the cause with `telegraft machine calls --parked`, and fix it. Then retry or cancel the results."
          runbook: "docs/operating/outgoing-calls.md"

      - alert: TelegraftCallsStuck
        expr: max by (job) (telegraft_condition{kind="results_fill_database"}) > 0 unless on (job) ALERTS{alertname="TelegraftCallsStuck",kind=""}
        for: 10m
        labels:
          severity: warning
          kind: results_fill_database
        annotations:
          summary: "Results that wait for their handlers have filled a machine's database, so it sends no calls."
          description: "See why the handlers fail with `telegraft machine calls`, or raise `database_bytes` with `telegraft machine limits`."
          runbook: "docs/operating/outgoing-calls.md"

      - alert: TelegraftCallsStuck
        expr: max by (job) (telegraft_condition{kind="calls_stuck"}) > 0 unless on (job) ALERTS{alertname="TelegraftCallsStuck",kind=""}
        for: 10m
        labels:
          severity: warning
          kind: calls_stuck
        annotations:
          summary: "A module's call has had no result for a long time."
          description: "Find the cause with `telegraft machine calls`. Fix the server or the receiver, or cancel the call."
          runbook: "docs/operating/outgoing-calls.md"

      - alert: TelegraftCallsHeld
        expr: max by (job) (telegraft_condition{kind="calls_held"}) > 0 unless on (job) ALERTS{alertname="TelegraftCallsHeld",kind=""}
        for: 10m
        labels:
          severity: warning
          kind: calls_held
        annotations:
          summary: "A restored, recovered or rolled-back machine has calls that wait for a release."
          description: "Cancel the calls that must not be repeated. Unless an original of the machine still runs, run `telegraft machine calls release`."
          runbook: "docs/operating/outgoing-calls.md"

      - alert: TelegraftClusterHeld
        expr: max by (job) (telegraft_condition{kind="cluster_held"}) > 0
        for: 1h
        labels:
          severity: warning
          kind: cluster_held
        annotations:
          summary: "The cluster is a copy, so each new machine sends nothing until it is released."
          description: "If the original cluster no longer runs, run `telegraft machine calls release --machine main`."
          runbook: "docs/operating/outgoing-calls.md"

      - alert: TelegraftWebhookStopped
        expr: max by (job) (telegraft_condition{kind="webhook_stopped"}) > 0 unless on (job) ALERTS{alertname="TelegraftWebhookStopped",kind=""}
        labels:
          severity: critical
          kind: webhook_stopped
        annotations:
          summary: "A webhook has stopped, and its endpoint misses events."
          description: "Do what `telegraft webhook list` says. The webhook does not continue by itself."
          runbook: "docs/clients/webhooks.md"

      - alert: TelegraftWebhookFailing
        expr: max by (job) (telegraft_condition{kind="webhook_failing"}) > 0 unless on (job) ALERTS{alertname="TelegraftWebhookFailing",kind=""}
        for: 10m
        labels:
          severity: warning
          kind: webhook_failing
        annotations:
          summary: "A webhook keeps failing."
          description: "Find the cause with `telegraft webhook list`. Fix the endpoint before its events leave the machine's window."
          runbook: "docs/clients/webhooks.md"

      - alert: TelegraftWebhookHeld
        expr: max by (job) (telegraft_condition{kind="webhook_held"}) > 0
        for: 10m
        labels:
          severity: warning
          kind: webhook_held
        annotations:
          summary: "A webhook waits for the release of a restored machine, while its events leave the machine's window."
          description: "If the original machine no longer runs, run `telegraft machine calls release`. Otherwise remove the webhook."
          runbook: "docs/clients/webhooks.md"

      - alert: TelegraftSubscribersAtLimit
        expr: max by (job) (telegraft_condition{kind="subscribers_at_limit"}) > 0
        for: 5m
        labels:
          severity: error
          kind: subscribers_at_limit
        annotations:
          summary: "A host refuses further subscriptions and live reads."
          description: "Raise `events.subscribers_max`, or spread the clients over more hosts."
          runbook: "docs/operating/overload.md"

      - alert: TelegraftSignInsFailing
        expr: max by (job) (telegraft_condition{kind="sign_ins_failing"}) > 0
        for: 5m
        labels:
          severity: error
          kind: sign_ins_failing
        annotations:
          summary: "Users cannot sign in with a provider."
          description: "Check that the host reaches the provider, and check the issuer, the client's id and its secret. A success on the same host ends the report, as does an hour without a failure."
          runbook: "docs/modules/sign-in.md"
