# A mesh of containers on one machine: docker compose --file deploy/compose.yaml up --detach --scale worker=3
name: zmesh

x-image: &image
  image: zmesh-node
  pull_policy: never # only the founder builds it, because concurrent builds of one tag can fail

x-node: &node
  <<: *image
  init: true # reaps the processes that agents start
  restart: unless-stopped
  stop_grace_period: 30s # running calls and jobs get 20 s to finish
  environment: &environment
    ZMESH_DISCOVER: dns://zmesh # all containers with this alias
    ZMESH_MDNS: "0"
  networks:
    default:
      aliases: [zmesh]

x-invited: &invited
  <<: *node
  depends_on:
    invitation:
      condition: service_completed_successfully

services:
  # It creates the mesh, and admits the others. Keep its volume: the root CA key is there.
  founder:
    <<: *node
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    environment:
      <<: *environment
      ZMESH_NAME: founder
    volumes: [founder:/data]

  # It runs once with each "up", and writes the join strings for the servers and the workers. It waits until the founder
  # answers, even with "not ready" (exit code 1), because the founder may need the other voters to become ready.
  invitation:
    <<: *image
    depends_on:
      founder:
        condition: service_started
    command:
      - sh
      - -c
      - >-
        until zmesh ready || [ $$? = 1 ]; do sleep 1; done &&
        umask 077 &&
        zmesh invite --machines 100 --address tcp://founder:7650 > /join/string &&
        zmesh invite --ephemeral --machines 1000000 --valid 365d --address tcp://founder:7650 > /join/ephemeral
    volumes: [founder:/data, join:/join]

  # With the founder, these are the voters of the Raft store. Each needs its own named volume, so do not scale them.
  server-1:
    <<: *invited
    command: [sh, -c, "ZMESH_JOIN=$$(cat /join/string) exec zmesh-node --name server-1"]
    volumes: [server-1:/data, "join:/join:ro"]

  server-2:
    <<: *invited
    command: [sh, -c, "ZMESH_JOIN=$$(cat /join/string) exec zmesh-node --name server-2"]
    volumes: [server-2:/data, "join:/join:ro"]

  # Ephemeral machines that run the application. Create and remove them freely: they never vote.
  worker:
    <<: *invited
    command: [sh, -c, "ZMESH_JOIN=$$(cat /join/ephemeral) exec zmesh-node --agent app --workers 2"]
    volumes: ["join:/join:ro"]

volumes:
  founder:
  server-1:
  server-2:
  join:
