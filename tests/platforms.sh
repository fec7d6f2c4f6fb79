#!/bin/sh
# platforms.sh FOLDER: type-checks the program and the first level of tests for macOS on ARM64, with TLS. It links and runs nothing.
# It installs conda-forge's compiler in FOLDER. That has the standard library of macOS for Rust 1.96, but not for 1.95.
set -eu
target=aarch64-apple-darwin
mkdir -p "$1"
folder=$(cd "$1" && pwd)

if [ ! -d "$folder/rust/lib/rustlib/$target" ]; then
    command -v micromamba >/dev/null || { echo "missing: micromamba; see https://mamba.readthedocs.io" >&2 && exit 1; }
    micromamba create --yes --quiet --prefix "$folder/rust" --override-channels --channel conda-forge rust=1.96 "rust-std-$target=1.96"
fi

# The version of a package in Cargo.lock, as it stands in the name of its C library.
version() {
    sed -n "/^name = \"$1\"$/ { n; s/[^0-9.]//g; s/\./_/g; p; }" Cargo.lock
}

# The settings replace the build scripts that compile C, which would need Apple's headers.
PATH=$folder/rust/bin:$PATH cargo check --locked --target-dir "$folder/target" --target $target --bins --tests --examples \
    --config "target.$target.zstd.rustc-link-lib=[]" \
    --config "target.$target.aws_lc_$(version aws-lc-sys).rustc-cfg=['universal', 'aws_lc_has_native_private_seed']" \
    --config "target.$target.aws_lc_rs_$(version aws-lc-rs)_sys.rustc-link-lib=[]"
