#!/bin/sh
# render.sh [OPTION...]: runs `helm template` for the example `shop` with its dependency, and leaves no files in the source tree.
set -eu

here=$(dirname "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
cp -R "$here/shop" "$work/"
rm -rf "$work/shop/charts"
mkdir "$work/shop/charts"
cp -RL "$here/weft" "$work/shop/charts/"
helm template weft "$work/shop" "$@"
