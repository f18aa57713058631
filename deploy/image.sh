#!/usr/bin/env bash
# `make image`: builds the container image from a binary of this machine, without a registry.
# The Makefile describes and sets the variables.
set -euo pipefail
: "${IMAGE?}" "${RUN_DIR?}"

binary="${1:?the path of raftcache}"
mkdir -p "$RUN_DIR"
context="$(mktemp -d "$RUN_DIR/image.XXXXXX")"
trap 'rm -rf "$context"' EXIT
deploy/rootfs.sh "$binary" "$context"
# The last stage of the Dockerfile, with the files from here instead of from the first stage.
sed -n '/^FROM scratch/,$p' deploy/Dockerfile | sed 's|--from=build ||; s|/out/||' > "$context/Dockerfile"
docker build --quiet --tag "$IMAGE" "$context" > /dev/null
docker image inspect --format "$IMAGE: {{.Size}} bytes" "$IMAGE"
