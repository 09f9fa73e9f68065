# Prometheus alert rules for Telegraft: see docs/operating/monitoring.md. They expect one scrape job per cluster. The first rule
# names the job: change it if yours is not called `telegraft`. docs/operating/repair/README.md has the runbook of each alert.
groups:
  - name: telegraft
    rules:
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
          summary: "A restored or recovered machine has calls or alarms that wait for a release."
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
