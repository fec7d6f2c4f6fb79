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
sed -n 's/^COPY --from=build /COPY /; /^FROM debian/,$p' "$root/Dockerfile" >"$context/Dockerfile"
docker build --quiet --tag "$1" "$context"
