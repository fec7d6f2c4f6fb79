#!/bin/sh
# platforms.sh FOLDER: type-checks the program and the first level of tests for macOS on ARM64, with TLS. It links and runs
# nothing, and keeps its output in FOLDER.
set -eu
target=aarch64-apple-darwin
rustup target add $target

# The version of a package in Cargo.lock, as it stands in the name of its C library.
version() {
    sed -n "/^name = \"$1\"$/ { n; s/[^0-9.]//g; s/\./_/g; p; }" Cargo.lock
}

# The settings replace the build scripts that compile C, which would need Apple's headers.
cargo check --locked --target-dir "$1" --target $target --bins --tests --examples \
    --config "target.$target.zstd.rustc-link-lib=[]" \
    --config "target.$target.aws_lc_$(version aws-lc-sys).rustc-cfg=['universal', 'aws_lc_has_native_private_seed']" \
    --config "target.$target.aws_lc_rs_$(version aws-lc-rs)_sys.rustc-link-lib=[]"
