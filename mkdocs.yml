# The manual as a site, for Zensical: `make site` builds it into build/site, and fails on a broken link or anchor.
site_name: zmesh
site_description: Brokerless RPC, messaging and durable jobs for Python
docs_dir: build/site-source  # docs/build_site.py copies docs/ there
site_dir: build/site

theme:
  font: false  # no requests to other hosts
  features:
    - navigation.tabs
    - navigation.sections
    - navigation.footer
    - content.code.copy
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      accent: teal
      toggle: {icon: lucide/moon, name: Dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: teal
      toggle: {icon: lucide/sun, name: Light mode}

extra_css: [site.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the same anchors as GitHub's

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/api_extension.py]
            docstring_style: google
            docstring_section_style: list
            docstring_options: {returns_multiple_items: false, returns_named_value: false, warnings: false}
            filters: ["!^_"]
            heading_level: 2
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            overloads_only: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_labels: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
            line_length: 88

nav:
  - Home: index.md
  - Tutorial:
      - Install: tutorial/install.md
      - Your first function: tutorial/first-function.md
      - Two machines: tutorial/two-machines.md
      - Streams and parallel calls: tutorial/streams-and-map.md
      - Background jobs: tutorial/jobs.md
      - A FastAPI application: tutorial/fastapi.md
      - Publish and subscribe: tutorial/messages.md
      - Shared state: tutorial/shared-state.md
  - How-to guides:
      - Coming from another tool:
          - Coming from Celery: guides/from-celery.md
          - Coming from NATS or MQTT: guides/from-nats.md
          - Coming from pyzmq: guides/from-pyzmq.md
      - Functions and jobs:
          - Run workers: guides/workers.md
          - Call from scripts and web servers: guides/clients.md
          - Use zmesh with FastAPI: guides/fastapi.md
          - Serve the methods of a class: guides/serve-a-class.md
          - Handle errors, timeouts and cancellation: guides/errors-and-timeouts.md
          - Write jobs that resume safely: guides/job-steps.md
          - Debug a failed job: guides/debug-jobs.md
          - Resolve stuck jobs: guides/stuck-jobs.md
          - Run scheduled and singleton tasks: guides/periodic-tasks.md
          - Run code around every call: guides/middleware.md
          - Test your application: guides/testing.md
          - Build a retrieval service: guides/retrieval-service.md
      - Messages and state:
          - Build a network of agents: guides/agent-api.md
          - Send messages between agents: guides/agents.md
          - Use topics and queue groups: guides/publish-subscribe.md
          - Send messages that survive a crash: guides/durable-messages.md
          - Use locks, transactions and leader election: guides/locks.md
          - Run one actor per key: guides/virtual-actors.md
          - Choosing a pattern: guides/choosing-a-pattern.md
      - Integrations:
          - HTTP gateway: guides/http-gateway.md
          - Browsers and JavaScript: guides/javascript.md
          - Other languages: guides/other-languages.md
          - Agent frameworks: guides/agent-frameworks.md
          - AI assistants (MCP): guides/mcp.md
          - A2A agents: guides/a2a.md
          - Using etcd: guides/etcd.md
      - Machines and networks:
          - Add machines to a mesh: guides/join-machines.md
          - Machines and invitations: guides/machines.md
          - guides/ephemeral-machines.md
          - Networks and firewalls: guides/networking.md
          - Connect from behind a NAT or a firewall: guides/nat.md
      - Operations:
          - Deployment: guides/deployment.md
          - guides/logging.md
          - Monitoring: guides/monitoring.md
          - Tracing: guides/tracing.md
          - Measure throughput and latency: guides/performance.md
          - Backup and restore: guides/backup.md
          - guides/recover-the-store.md
          - Troubleshooting: guides/troubleshooting.md
          - Upgrading: upgrading.md
      - Security:
          - Access policy: guides/access-policy.md
          - Encryption: guides/encryption.md
          - Audit log: guides/audit-log.md
  - Concepts:
      - How zmesh works: concepts/overview.md
      - concepts/machines.md
      - Guarantees: concepts/guarantees.md
      - "Guarantees: calls and jobs": concepts/call-guarantees.md
      - "Guarantees: messaging": concepts/messaging-guarantees.md
      - "Guarantees: state and coordination": concepts/state-guarantees.md
      - "Guarantees: membership and security": concepts/mesh-guarantees.md
      - Security model: concepts/security.md
      - Threat model: concepts/threat-model.md
      - When to use another tool: concepts/alternatives.md
      - Glossary: concepts/glossary.md
  - Reference:
      - Behaviour and limits:
          - Functions: reference/functions.md
          - Types: reference/types.md
          - Actors: reference/actors.md
          - Jobs: reference/jobs.md
          - Job output: reference/job-output.md
          - Schedules and limits: reference/scheduling.md
          - Listing jobs, and bulk changes: reference/job-queries.md
          - reference/replay.md
          - reference/workers.md
          - reference/clients.md
          - reference/topics.md
          - Agents and messages: reference/agents.md
          - Shared state: reference/state.md
          - Coordinator: reference/coordinator.md
          - Testing and the simulator: reference/testing.md
          - Platforms: reference/platforms.md
          - Benchmarks: reference/benchmarks.md
      - Command line:
          - reference/commands.md
          - reference/settings.md
          - Command-line usage: reference/command-line.md
          - JSON output: reference/json-output.md
      - Gateway:
          - HTTP API: reference/http.md
          - WebSocket API: reference/websocket.md
          - Functions in other languages: reference/external-functions.md
          - MCP server: reference/mcp.md
          - A2A server: reference/a2a.md
      - Operations:
          - Networking: reference/networking.md
          - Machine administration: reference/administration.md
          - Policy files: reference/policy.md
          - Files and backups: reference/files.md
          - Incidents: reference/incidents.md
          - Metrics and spans: reference/metrics.md
          - The dashboard: reference/dashboard.md
      - Python API:
          - Overview: reference/api/README.md
          - reference/api/functions.md
          - reference/api/jobs.md
          - reference/api/topics.md
          - reference/api/clients.md
          - reference/api/network.md
          - reference/api/agents.md
          - reference/api/state.md
          - reference/api/coordinator.md
          - reference/api/files.md
          - reference/api/errors.md
          - reference/api/gateway.md
          - reference/api/patterns.md
          - reference/api/testing.md
          - reference/api/security.md
  - Socket patterns:
      - Overview: patterns/README.md
      - patterns/messages.md
      - patterns/errors.md
      - patterns/connections.md
      - patterns/event-loops.md
      - patterns/lazy-pirate.md
      - patterns/shared-client.md
      - patterns/freelance.md
      - patterns/paranoid-pirate.md
      - patterns/majordomo.md
      - patterns/titanic.md
      - patterns/binary-star.md
      - patterns/pipeline.md
      - patterns/plain-subscriber.md
      - patterns/gap-detection.md
      - patterns/last-value.md
      - patterns/clone.md
      - patterns/suicidal-snail.md
      - patterns/black-box.md
      - patterns/espresso.md
      - patterns/transfer.md
      - patterns/proxy.md
      - patterns/peers.md
      - patterns/ironhouse.md
  - Internals:
      - Design:
          - Overview: design/README.md
          - design/01-foundation.md
          - design/02-simulator.md
          - design/03-membership.md
          - design/04-durable-messages.md
          - design/05-routing.md
          - design/06-the-life-of-a-message.md
          - design/07-requests-and-streams.md
          - design/08-broadcast-trees.md
          - design/09-groups.md
          - design/10-shared-state.md
          - design/11-state-files.md
          - design/12-etcd.md
          - design/13-the-package.md
          - design/14-trust.md
          - design/15-work-done-once.md
          - design/16-problems.md
          - design/17-functions.md
          - design/18-blocking-client.md
          - design/19-jobs.md
          - design/20-a-node-at-rest.md
          - design/21-relays.md
          - design/22-socket-patterns.md
          - design/24-workers.md
      - Wire protocol:
          - spec/01-overview.md
          - spec/02-control-plane.md
          - spec/03-data-plane.md
          - spec/04-trust.md
          - spec/05-broadcast.md
          - spec/06-membership.md
          - spec/07-durable.md
          - spec/08-broadcast-trees.md
          - spec/09-raft.md
          - spec/10-anti-entropy.md
          - spec/11-strong-store.md
          - spec/12-shared-state.md
          - spec/13-tls.md
          - spec/14-functions.md
          - spec/15-jobs.md
          - spec/16-relays.md
          - spec/17-clients.md
          - spec/18-zeromq-frontend.md
