# Alarms for Prometheus: name this file under rule_files.
groups:
  - name: zmesh
    rules:
      - alert: ZmeshNodeSilent
        expr: up{job=~"zmesh.*"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: ZmeshCut
        expr: zmesh_nodes_missing > 0
        for: 1m
        annotations:
          summary: "{{ $labels.node_id }} does not reach {{ $value }} nodes: is the network between them cut?"
      - alert: ZmeshMinority
        expr: zmesh_in_minority == 1
        for: 1m
        annotations:
          summary: "{{ $labels.node_id }} cannot use strong keys, locks and elections"
      - alert: ZmeshMessagesLost
        expr: sum by (node_id, cause) (increase(zmesh_messages_lost_total{cause!="cancelled"}[10m])) > 0
        annotations:
          summary: "{{ $labels.node_id }} has lost messages: {{ $labels.cause }}. 'zmesh losses --all' lists them"
      # Blocked for a fifth of the time, or once for more than 2.5 s. A percentile would see neither: a block of any
      # length makes one timer late, and fifty are on time in each second between blocks.
      - alert: ZmeshLoopBlocked
        expr: rate(zmesh_event_loop_delay_seconds_sum[5m]) > 0.2 or increase(zmesh_event_loop_delay_seconds_count[5m]) - ignoring (le) increase(zmesh_event_loop_delay_seconds_bucket{le="2.5"}[5m]) > 0.5
        for: 1m
        annotations:
          summary: "A handler on {{ $labels.node_id }} blocks the event loop: let it await, or use asyncio.to_thread"
      - alert: ZmeshAgentFailing
        expr: zmesh_problems{kind="agent_failing"} > 0
        for: 1m
        annotations:
          summary: "An agent on {{ $labels.node_id }} fails often: 'zmesh doctor' names it, with its last error"
      - alert: ZmeshLinkStalled
        expr: zmesh_problems{kind=~"link_stalled|groups_stalled"} > 0
        for: 1m
        annotations:
          summary: "Messages between {{ $labels.node_id }} and a node that lives do not get through: see 'zmesh doctor'"
      - alert: ZmeshProblem
        expr: zmesh_problems{kind!~"agent_failing|link_stalled|groups_stalled|blocked"} > 0
        for: 1m
        annotations:
          summary: "{{ $labels.node_id }} has the problem {{ $labels.kind }}: 'zmesh doctor' says what to do"
      - alert: ZmeshDiskFull
        expr: zmesh_disk_free_bytes < 1e9
        annotations:
          summary: "{{ $labels.node_id }} has less than 1 GB of free disk space"
