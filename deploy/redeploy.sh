#!/bin/sh
# Replace the workers without failing a call: start as many new ones, wait until they are ready, and stop the old ones.
# Build the image first, and run this in the root of the checkout. The image must have the servers' version of zmesh.
set -eu
compose="docker compose --file deploy/compose.yaml"
old=$($compose ps --quiet worker)
: "${old:?no worker is running: start the mesh with docker compose up}"
count=$(echo "$old" | wc -l)
$compose up --detach --no-deps --no-recreate --wait --scale worker=$((2 * count)) worker
docker stop $old
docker rm --volumes $old
