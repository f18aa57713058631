#!/bin/sh
# Prints deploy/kubernetes/raftcache.yaml. `make manifests` writes that file.
set -eu
rendered="$(helm template raftcache "$(dirname "$0")/../helm/raftcache" --namespace raftcache --skip-tests)"
echo "# Rendered from deploy/helm/raftcache by \`make manifests\`. Do not edit."
echo "# The pods wait for the Secret raftcache-credentials, which you create: see docs/operate/kubernetes.md."
# Helm versions differ in their empty lines.
printf '%s\n' "$rendered" | sed '/^$/d'
