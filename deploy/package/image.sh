#!/bin/sh
# image.sh NAME [BINARY]: builds the image of the Dockerfile. BINARY takes the place of its first stage, which compiles a release; it must
# be able to run on the Debian of the last stage.
set -eu

root=$(cd "$(dirname "$0")/../.." && pwd)
commit=$(git -C "$root" describe --always --dirty --exclude='*' 2>/dev/null || true)
[ $# -gt 1 ] || exec docker build --build-arg "WEFT_COMMIT=$commit" --tag "$1" "$root"

context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
trap 'exit 130' INT TERM
"$root/deploy/package/tree.sh" "$2" "$context/image" /usr/local
install -m 755 "$root/deploy/package/entrypoint.sh" "$context/image/usr/local/bin/weft-entrypoint"
bundle=/etc/ssl/certs/ca-certificates.crt
mkdir -p "$context/etc/ssl/certs"
# Debian keeps the public CAs apart from those that an administrator has added. On other systems, the image gets the whole bundle.
if [ -d /usr/share/ca-certificates/mozilla ]; then
    awk 1 /usr/share/ca-certificates/mozilla/*.crt
elif [ -e "$bundle" ]; then
    cat "$bundle"
else
    cat /etc/pki/tls/certs/ca-bundle.crt
fi >"$context$bundle"
chmod 644 "$context$bundle"
sed -n 's/^COPY --from=build /COPY /; /^FROM debian/,$p' "$root/Dockerfile" >"$context/Dockerfile"
docker build --quiet --tag "$1" "$context"
