# Alarms for Prometheus: name this file under rule_files.
groups:
  - name: zmesh
    rules:
      - alert: ZmeshNodeSilent
        expr: up{job=~"zmesh.*"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} is not responding"
      - alert: ZmeshCut
        expr: zmesh_nodes_missing > 0
        for: 1m
        annotations:
          summary: "{{ $labels.node_id }} cannot reach {{ $value }} nodes: check for a network partition"
      - alert: ZmeshMinority
        expr: zmesh_in_minority == 1
        for: 1m
        annotations:
          summary: "{{ $labels.node_id }} cannot use strong keys, locks and elections"
      - alert: ZmeshMessagesLost
        expr: sum by (node_id, cause) (increase(zmesh_messages_lost_total{cause!~"cancelled|superseded|lagging_subscriber"}[10m])) > 0
        annotations:
          summary: "{{ $labels.node_id }} has lost messages: {{ $labels.cause }}. 'zmesh losses --all' lists them"
      # Blocked for a fifth of the time, or once for more than 2.5 s. A percentile would see neither: a block of any
      # length makes one timer late, and fifty are on time in each second between blocks.
      - alert: ZmeshLoopBlocked
        expr: rate(zmesh_event_loop_delay_seconds_sum[5m]) > 0.2 or increase(zmesh_event_loop_delay_seconds_count[5m]) - ignoring (le) increase(zmesh_event_loop_delay_seconds_bucket{le="2.5"}[5m]) > 0.5
        for: 1m
        annotations:
          summary: "A handler on {{ $labels.node_id }} blocks the event loop: make it await, or use asyncio.to_thread"
      - alert: ZmeshAgentFailing
        expr: zmesh_problems{kind="agent_failing"} > 0
        for: 1m
        annotations:
          summary: "An agent on {{ $labels.node_id }} fails often: 'zmesh doctor' names it, with its last error"
      - alert: ZmeshLinkStalled
        expr: zmesh_problems{kind=~"link_stalled|groups_stalled"} > 0
        for: 1m
        annotations:
          summary: "Messages between {{ $labels.node_id }} and a live node are not getting through: see 'zmesh doctor'"
      - alert: ZmeshProblem
        expr: zmesh_problems{kind!~"agent_failing|link_stalled|groups_stalled|blocked|audit_changed|audit_failed|audit_rewound|store_full|queue_full|token_expires"} > 0
        for: 1m
        annotations:
          summary: "{{ $labels.node_id }} has the problem {{ $labels.kind }}: 'zmesh doctor' says what to do"
      # Every node reports the health of the whole mesh, including the nodes that Prometheus does not scrape.
      - alert: ZmeshUnhealthy
        expr: max by (kind) (zmesh_mesh_problems) > 0
        for: 5m
        annotations:
          summary: "The mesh has the problem {{ $labels.kind }}: 'zmesh doctor' says where, and what to do"
      # Every node reports the jobs of the whole mesh. A worker that restarts is back before this fires.
      - alert: ZmeshJobsWithoutWorker
        expr: max by (function) (zmesh_jobs_without_worker) > 0
        for: 5m
        annotations:
          summary: "No worker is available for {{ $value }} jobs of {{ $labels.function }}: 'zmesh doctor' says why"
      - alert: ZmeshJobsStuck
        expr: max by (function) (zmesh_jobs_stuck - zmesh_jobs_without_worker) > 0
        for: 5m
        annotations:
          summary: "{{ $value }} jobs of {{ $labels.function }} cannot continue: 'zmesh doctor' says why"
      - alert: ZmeshJobsFailed
        expr: increase(zmesh_jobs_failed_total[10m]) > 0
        annotations:
          summary: "Jobs have failed on {{ $labels.node_id }}: 'zmesh jobs --state failed' lists them"
      - alert: ZmeshStoreFull
        expr: max(zmesh_problems{kind="store_full"}) > 0
        for: 1m
        annotations:
          summary: "The store is nearly full, and refuses new work at its limit: 'zmesh doctor' says what to do"
      - alert: ZmeshJobQueueFull
        expr: max by (function) (zmesh_job_queue_bytes / zmesh_job_queue_limit_bytes) >= 0.8
        for: 1m
        annotations:
          summary: "The job queue of {{ $labels.function }} is nearly full: start more workers, or cancel jobs"
      - alert: ZmeshDiskFull
        expr: zmesh_disk_free_bytes < 1e9
        annotations:
          summary: "{{ $labels.node_id }} has less than 1 GB of free disk space"
      - alert: ZmeshPolicyRefuses
        expr: increase(zmesh_refusals_total{cause=~"policy|token_limits"}[10m]) > 0
        annotations:
          summary: "{{ $labels.node_id }} has refused something ({{ $labels.cause }}): see 'zmesh audit search --refused'"
      - alert: ZmeshObservedPolicyWouldRefuse
        expr: increase(zmesh_refusals_total{cause="observed_policy"}[10m]) > 0
        annotations:
          summary: "The observed policy would refuse what {{ $labels.node_id }} allows: see 'zmesh policy observe'"
      # A single wrong token or port scan is ordinary.
      - alert: ZmeshStrangersRefused
        expr: increase(zmesh_refusals_total{cause=~"token|connection"}[10m]) > 10
        annotations:
          summary: "{{ $labels.node_id }} keeps refusing callers ({{ $labels.cause }}): see 'zmesh audit search --refused'"
      - alert: ZmeshAuditLogDamaged
        expr: zmesh_audit_faults{fault=~"damaged.*"} > 0
        annotations:
          summary: "{{ $labels.node_id }} has found an audit log that was modified or truncated: 'zmesh doctor' says whose"
      - alert: ZmeshAuditLogNotWritten
        expr: zmesh_audit_faults{fault="not_written"} > 0
        for: 1m
        annotations:
          summary: "{{ $labels.node_id }} cannot write its audit log: 'zmesh doctor' says why"
      # Entries are signed within ten minutes. A node that is alone has nobody to ask.
      - alert: ZmeshAuditLogNotWitnessed
        expr: zmesh_audit_unsigned_seconds > 1800 and on (job, instance, node_id) (zmesh_nodes{status="active"} > 1 or zmesh_nodes_missing > 0)
        for: 5m
        annotations:
          summary: "No node has countersigned the audit log of {{ $labels.node_id }} for half an hour: see 'zmesh doctor'"
      - alert: ZmeshCertificateEnds
        expr: zmesh_certificate_left_seconds < 30 * 86400 or zmesh_machine_certificate_left_seconds < 30 * 86400
        for: 5m
        annotations:
          summary: "The certificate of {{ or $labels.machine $labels.node_id }} expires in less than 30 days: connect it to a CA machine, or revoke it"
      # The metric lists only tokens that are in use and about to expire. Short-lived tokens are meant to expire.
      - alert: ZmeshTokenEnds
        expr: zmesh_token_left_seconds{lifetime="long"}
        for: 5m
        annotations:
          summary: "The token {{ $labels.token }} on {{ $labels.node_id }} is in use, and expires soon or has expired: see 'zmesh renew-token'"
