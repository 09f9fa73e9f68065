# Tests of alerts.yml, for `promtool test rules`: which alerts fire when. Each value stands for one minute.
# A series without `telegraft_condition` beside it is what a host of 0.5.0 reports. tests/tests/monitoring/alerts.rs also
# tests the rule of each kind of condition.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a restart raises no alert, a host that stays down does
    interval: 1m
    input_series:
      - {series: 'up{job="telegraft",instance="a"}', values: '1 0 1 0x9'}
      - &another_host {series: 'up{job="telegraft",instance="z"}', values: '1x99'}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples: [{labels: '{alertname="TelegraftHostDown"}', value: 1}]

  - name: it is critical if no host answers
    interval: 1m
    input_series:
      - {series: 'up{job="telegraft",instance="a"}', values: '1 0x9'}
      - {series: 'up{job="telegraft",instance="b"}', values: '1x4 0x5'}
    promql_expr_test:
      - expr: &critical count by (alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 4m
        exp_samples: []
      - expr: *critical
        eval_time: 6m
        exp_samples: [{labels: '{alertname="TelegraftClusterDown"}', value: 1}]

  - name: it is critical if all targets vanish
    interval: 1m
    input_series:
      - {series: 'up{job="telegraft",instance="a"}', values: '1 1 stale'}
    promql_expr_test:
      - expr: *critical
        eval_time: 2m
        exp_samples: []
      - expr: *critical
        eval_time: 3m
        exp_samples: [{labels: '{alertname="TelegraftClusterDown"}', value: 1}]

  - name: it is critical if all hosts of a machine are down, although no replica is left to miss a leader
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_without_leader{job="telegraft",instance="z"}', values: '0x20'}
      - {series: 'telegraft_condition{job="telegraft",instance="z",kind="no_majority",severity="critical"}', values: '0 1x19'}
    promql_expr_test:
      - expr: *critical
        eval_time: 10m
        exp_samples: [{labels: '{alertname="TelegraftNoLeader"}', value: 1}]

  - name: a lost majority that both a metric and a condition show fires one alert
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_without_leader{job="telegraft",instance="z"}', values: '0 1x19'}
      - {series: 'telegraft_condition{job="telegraft",instance="z",kind="no_majority",severity="critical"}', values: '0 1x19'}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS)
        eval_time: 10m
        exp_samples: [{labels: '{alertname="TelegraftNoLeader",instance="z"}', value: 1}]

  - name: a call that stays stuck fires one alert, although its condition begins long before
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_oldest_call_seconds{job="telegraft",instance="z"}', values: '30+60x30'}
      - {series: 'telegraft_condition{job="telegraft",instance="z",kind="calls_stuck",severity="warning"}', values: '0 1x29'}
    promql_expr_test:
      - expr: count by (alertname, kind) (max_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: [{labels: '{alertname="TelegraftCallsStuck"}', value: 1}]

  - name: a condition fires after its waiting time, and a short one does not
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_condition{job="telegraft",instance="z",kind="subscribers_at_limit",severity="error"}', values: '1 1 0 1x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples: []
    alert_rule_test:
      - eval_time: 8m
        alertname: TelegraftSubscribersAtLimit
        exp_alerts:
          - exp_labels: {job: telegraft, kind: subscribers_at_limit, severity: error}
            exp_annotations:
              summary: A host refuses further subscriptions and live reads.
              description: Raise `events.subscribers_max`, or spread the clients over more hosts.
              runbook: docs/operating/overload.md

  - name: a peer stays away
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_peer_connected{job="telegraft",instance="a",peer="2"}', values: '1 0x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 4m
        exp_samples: [{labels: '{alertname="TelegraftPeerUnreachable"}', value: 1}]

  - name: an election raises no alert, a lost majority does
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_without_leader{job="telegraft",instance="a"}', values: '0 3 0 3x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples: [{labels: '{alertname="TelegraftNoLeader"}', value: 1}]

  - name: a rolling restart raises no alert, an election each minute does
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_raft_term_changes_total{job="telegraft",instance="a",machine="main"}', values: '1 2 3 4x30 5+1x20'}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples: []
      - expr: *firing
        eval_time: 50m
        exp_samples: [{labels: '{alertname="TelegraftFrequentElections"}', value: 1}]

  - name: rejected writes raise no alert, failed ones do
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_calls_total{job="telegraft",instance="a",kind="write",outcome="rejected"}', values: '0+100x30'}
      - {series: 'telegraft_calls_total{job="telegraft",instance="a",kind="write",outcome="failed"}', values: '0x10 100+100x19'}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TelegraftWritesFailing"}', value: 1}]

  - name: a machine that is rebuilt soon only counts as damaged
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_halted{job="telegraft",instance="a"}', values: '0 1 0x5 1x9'}
      - {series: 'telegraft_machines_not_started{job="telegraft",instance="a"}', values: '0x20'}
      - {series: 'telegraft_machines_damaged{job="telegraft",instance="a"}', values: '0 1x20'}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples: [{labels: '{alertname="TelegraftDataDamaged"}', value: 1}]
      - expr: *firing
        eval_time: 12m
        exp_samples: [{labels: '{alertname="TelegraftDataDamaged"}', value: 1}, {labels: '{alertname="TelegraftMachineHalted"}', value: 1}]

  - name: a damaged table of the log counts as damaged data
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_log_damaged{job="telegraft",instance="a"}', values: '0 1x2'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: [{labels: '{alertname="TelegraftDataDamaged"}', value: 1}]

  - name: a contradiction raises an alert at once
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_contradicted{job="telegraft",instance="a"}', values: '0 0 1x3'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples: [{labels: '{alertname="TelegraftLogsContradict"}', value: 1}]

  - name: a full disk replaces the alert for a low one
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_disk_shortage{job="telegraft",instance="a"}', values: '0 1x9 2x2 3x5'}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 8m
        exp_samples: [{labels: '{alertname="TelegraftDiskLow"}', value: 1}]
      - expr: *firing
        eval_time: 15m
        exp_samples: [{labels: '{alertname="TelegraftDiskFull"}', value: 1}]

  - name: a database grows
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_database_usage_max_ratio{job="telegraft",instance="a"}', values: '0.85x9 0.95x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 17m
        exp_samples: [{labels: '{alertname="TelegraftDatabaseNearLimit"}', value: 1}]

  - name: an archive fails for longer than a few attempts
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_backups_failed{job="telegraft",instance="a"}', values: '0x20'}
      - {series: 'telegraft_archives_failed{job="telegraft",instance="a"}', values: '1x20'}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples: [{labels: '{alertname="TelegraftBackupFailing"}', value: 1}]

  - name: all replicas have a parked alarm, until an operator retries it
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_with_parked_alarms{job="telegraft",instance="a"}', values: '0x2 1x4 0x4'}
      - {series: 'telegraft_machines_with_parked_alarms{job="telegraft",instance="b"}', values: '0x2 1x4 0x4'}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples: [{labels: '{alertname="TelegraftAlarmsParked"}', value: 1}]
      - expr: *firing
        eval_time: 10m
        exp_samples: []

  - name: a call waits briefly, another one for long, and then its result is parked
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_oldest_call_seconds{job="telegraft",instance="a"}', values: '0+60x4 0+60x14 0x9'}
      - {series: 'telegraft_machines_with_parked_results{job="telegraft",instance="a"}', values: '0x21 1x7'}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []
      - expr: *firing
        eval_time: 18m
        exp_samples: [{labels: '{alertname="TelegraftCallsStuck"}', value: 1}]
      - expr: *firing
        eval_time: 25m
        exp_samples: [{labels: '{alertname="TelegraftResultsParked"}', value: 1}]

  - name: a restored machine is released late
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_machines_with_held_calls{job="telegraft",instance="a"}', values: '1x12 0x4'}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples: [{labels: '{alertname="TelegraftCallsHeld"}', value: 1}]
      - expr: *firing
        eval_time: 14m
        exp_samples: []

  - name: live results are prompt, then late, and then there are none
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_live_delay_seconds_count{job="telegraft",instance="a"}', values: '0+100x40 4000x10'}
      - {series: 'telegraft_live_delay_seconds_sum{job="telegraft",instance="a"}', values: '0+1x19 20+200x20 4020x10'}
    promql_expr_test:
      - expr: *firing
        eval_time: 28m
        exp_samples: []
      - expr: *firing
        eval_time: 38m
        exp_samples: [{labels: '{alertname="TelegraftLiveReadsLate"}', value: 1}]
      - expr: *firing
        eval_time: 48m
        exp_samples: []

  - name: a webhook fails briefly, then for long, and then its events leave the window
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_webhook_failing{job="telegraft",instance="a",webhook="w"}', values: '1x2 0 1x20'}
      - {series: 'telegraft_webhook_stopped{job="telegraft",instance="a",webhook="w"}', values: '0x19 1x4'}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples: [{labels: '{alertname="TelegraftWebhookFailing"}', value: 1}]
      - expr: *firing
        eval_time: 20m
        exp_samples: [{labels: '{alertname="TelegraftWebhookStopped"}', value: 1}]

  - name: a rollout stays stopped
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_rollouts_stopped{job="telegraft",instance="a"}', values: '0 1x14'}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 12m
        exp_samples: [{labels: '{alertname="TelegraftRolloutStopped"}', value: 1}]

  - name: a clock drifts
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_clock_offset_seconds{job="telegraft",instance="a"}', values: '1x5 8x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples: [{labels: '{alertname="TelegraftClockOff"}', value: 1}]

  - name: a disk stalls
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_overdue{job="telegraft",instance="a",what="log"}', values: '0x5 1x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples: [{labels: '{alertname="TelegraftOverdue"}', value: 1}]

  - name: a certificate and a CA get within 14 days of their expiry
    interval: 1m
    input_series:
      - *another_host
      # The test begins at the time 0: these are 14 days and 10 minutes, and 14 days and 20 minutes.
      - {series: 'telegraft_tls_certificate_expiry_timestamp_seconds{job="telegraft",instance="a",port="peer"}', values: '1210200x30'}
      - {series: 'telegraft_tls_ca_expiry_timestamp_seconds{job="telegraft",instance="a",port="client"}', values: '1210800x30'}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 17m
        exp_samples: [{labels: '{alertname="TelegraftCertificateExpiring"}', value: 1}]
      - expr: *firing
        eval_time: 27m
        exp_samples: [{labels: '{alertname="TelegraftCertificateExpiring"}', value: 2}]

  - name: a certificate of six days raises an alert only in the last quarter of its life
    interval: 1m
    input_series:
      - *another_host
      # The test begins at the time 0: this is a day and a half, and 10 minutes.
      - {series: 'telegraft_tls_certificate_expiry_timestamp_seconds{job="telegraft",instance="a",port="client"}', values: '130200x20'}
      - {series: 'telegraft_tls_certificates_expiring{job="telegraft",instance="a",port="client"}', values: '0x10 1x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 17m
        exp_samples: [{labels: '{alertname="TelegraftCertificateExpiring"}', value: 1}]

  - name: a renewal that stays due for an hour raises one alert for all hosts
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_tls_certificates_due{job="telegraft",instance="a"}', values: '1 0x8 1x70'}
      - {series: 'telegraft_tls_certificates_due{job="telegraft",instance="b"}', values: '1 0x8 1x70'}
    promql_expr_test:
      - expr: *firing
        eval_time: 65m
        exp_samples: []
      - expr: *firing
        eval_time: 75m
        exp_samples: [{labels: '{alertname="TelegraftRenewalFailing"}', value: 1}]

  - name: a token raises one alert for all hosts, which lasts beyond its expiry
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_tokens_expiring{job="telegraft",instance="a"}', values: '0 1x6 0x5'}
      - {series: 'telegraft_tokens_expired{job="telegraft",instance="a"}', values: '0x7 1x5'}
      - {series: 'telegraft_tokens_expiring{job="telegraft",instance="b"}', values: '0 1x6 0x5'}
      - {series: 'telegraft_tokens_expired{job="telegraft",instance="b"}', values: '0x7 1x5'}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 9m
        exp_samples: [{labels: '{alertname="TelegraftTokenExpiring"}', value: 1}]

  - name: a short outage of an issuer raises no alert, a long one does
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_issuer_failing{job="telegraft",instance="a",issuer="i",audience="b"}', values: '1x4 0 1x14'}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples: []
      - expr: *firing
        eval_time: 17m
        exp_samples: [{labels: '{alertname="TelegraftIssuerFailing"}', value: 1}]

  - name: a renewal in two steps raises no alert, files that stay broken do
    interval: 1m
    input_series:
      - *another_host
      - {series: 'telegraft_tls_files_broken{job="telegraft",instance="a",port="peer"}', values: '0 1 0 1x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples: []
      - expr: *firing
        eval_time: 9m
        exp_samples: [{labels: '{alertname="TelegraftTlsFilesBroken"}', value: 1}]
