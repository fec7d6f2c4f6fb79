#!/bin/sh
# Runs the fuzz targets named after the number of seconds that each gets, or all of them. Installs cargo-fuzz if it is missing.
# What a target finds is kept in fuzz/artifacts, what it has learnt in fuzz/corpus.
set -eu
cd "$(dirname "$0")/.."
seconds=$1
shift
command -v cargo-fuzz >/dev/null || cargo install --locked cargo-fuzz

# package.toml says why it has another name.
ln -sf package.toml fuzz/Cargo.toml
if [ $# = 0 ]; then set -- requests replies answers config clients shards snapshots scripts; fi
mkdir -p fuzz/corpus/config fuzz/corpus/scripts
cp proxy.yaml fuzz/corpus/config/
cp crates/txn/src/protocol/lua/*.lua fuzz/corpus/scripts/
for target in "$@"; do
    # Without address sanitizer: weft has no unsafe code for it to find anything in, and the sanitizer needs a nightly compiler.
    cargo fuzz run --sanitizer none "$target" -- -dict=fuzz/resp.dict -max_total_time="$seconds" -timeout=20 -rss_limit_mb=2048 -print_final_stats=1
done
