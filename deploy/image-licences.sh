#!/usr/bin/env bash
# Writes all licences of the container image into ROOT/usr/share.
#
#     deploy/image-licences.sh ROOT [LIBRARY...]
#
# The libraries are the files of this machine that the image has copied. dpkg or rpm knows their licences.
set -euo pipefail

root="${1:?usage: deploy/image-licences.sh ROOT [LIBRARY...]}"
shift
deploy="$(dirname "$0")"
doc="$root/usr/share/doc/raftcache"

# Prints the licence files of the package that owns a file.
licences_of() {
  local real path owner
  real="$(realpath "$1")"
  # With a merged /usr, dpkg knows a file by only one of its paths.
  for path in "$real" "${real#/usr}"; do
    if owner="$(dpkg-query --search "$path" 2> /dev/null | grep -v '^diversion ')"; then
      echo "/usr/share/doc/${owner%%:*}/copyright"
      return
    fi
  done
  if command -v rpm > /dev/null; then rpm --query --licensefiles --file "$real"; fi
}

"$deploy/licences.sh" "$doc"
install -m 644 -t "$doc" "$deploy"/../LICENSE-{APACHE,MIT}
for library in "$@"; do
  found=false
  while IFS= read -r file; do
    if [[ -f "$file" ]]; then install -D -m 644 "$file" "$root$file"; found=true; fi
  done < <(licences_of "$library")
  "$found" || echo "deploy/image-licences.sh: no licence found for $library; to distribute the image, build deploy/Dockerfile" >&2
done
# Those of the root certificates, and the texts that Debian's copyright files refer to.
for file in /usr/share/{doc/ca-certificates/copyright,licenses/ca-certificates*/*,common-licenses/*}; do
  if [[ -f "$file" ]]; then install -D -m 644 "$file" "$root$file"; fi
done
