#!/bin/sh
# The entry point of the image. It passes its arguments to weft. Without any, weft uses the mounted file, or else the WEFT_ variables.
set -eu

file=/etc/weft/proxy.yaml
if [ $# = 0 ] && [ -e "$file" ]; then
    set -- --config "$file"
elif [ $# = 0 ] && [ -z "${WEFT_UPSTREAM-}" ]; then
    echo "weft: set WEFT_UPSTREAM, or mount a configuration at $file" >&2
    exit 64
fi
exec weft "$@"
