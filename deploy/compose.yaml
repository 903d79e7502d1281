# A mesh of containers on one machine: docker compose --file deploy/compose.yaml up --detach --scale node=2 --scale worker=3
name: zmesh

x-image: &image
  image: zmesh-node
  build:
    context: ..
    dockerfile: deploy/Dockerfile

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

services:
  # It creates the mesh, and admits the others. Keep its volume: the founding key is there.
  founder:
    <<: *node
    environment:
      <<: *environment
      ZMESH_NAME: founder
    volumes: [founder:/data]

  # It runs once with each "up", and writes the join strings for the nodes and the workers.
  invitation:
    <<: *image
    depends_on:
      founder:
        condition: service_healthy
    command:
      - sh
      - -c
      - >-
        umask 077 &&
        zmesh invite --machines 100 --address tcp://founder:7650 > /join/string &&
        zmesh invite --ephemeral --machines 1000000 --valid 365d --address tcp://founder:7650 > /join/ephemeral
    volumes: [founder:/data, join:/join]

  # Servers that stay. With the founder, they are the voters of the Raft store.
  node:
    <<: *node
    depends_on:
      invitation:
        condition: service_completed_successfully
    command: [sh, -c, "ZMESH_JOIN=$$(cat /join/string) exec zmesh-node"]
    volumes: [/data, "join:/join:ro"]

  # Ephemeral machines that run the application. Create and remove them freely: they never vote.
  # "docker compose kill --signal HUP worker" replaces their worker processes one at a time.
  worker:
    <<: *node
    depends_on:
      invitation:
        condition: service_completed_successfully
    command: [sh, -c, "ZMESH_JOIN=$$(cat /join/ephemeral) exec zmesh-node --agent app --workers 2"]
    volumes: ["join:/join:ro"]

volumes:
  founder:
  join:
