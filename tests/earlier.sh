#!/bin/sh
# Builds the release with the commit `$2` from the project's history in the folder `$1`, and prints the path of the program.
# `$3` may name an optimised profile of cargo.
set -eu
release=$2
mkdir -p "$1"
folder=$(cd "$1" && pwd)
program=$folder/weft-$release${3:+-$3}
if [ ! -x "$program" ]; then
    git cat-file -e "$release^{commit}" 2>/dev/null || {
        echo "commit $release is not in this clone: git fetch --unshallow brings it" >&2
        exit 1
    }
    rm -rf "${folder:?}/$release"
    mkdir "$folder/$release"
    # The releases share the builds of their packages. With the commit's times, cargo would take one's own build for the other's.
    git archive "$release" | tar --extract --touch --directory "$folder/$release"
    # Otherwise cargo takes the release for a stray member of this clone's workspace.
    grep -qxF '[workspace]' "$folder/$release/Cargo.toml" || echo '[workspace]' >>"$folder/$release/Cargo.toml"
    CARGO_TARGET_DIR=$folder/target cargo build --manifest-path "$folder/$release/Cargo.toml" --profile "${3:-dev}" --bin weft >&2
    cp "$folder/target/${3:-debug}/weft" "$program"
fi
echo "$program"
