#!/bin/sh
# tree.sh BINARY ROOT PREFIX: puts the program, its manual, examples, completions and licences under ROOT/PREFIX. The Debian package, the
# archive and the container image are made of this.
set -eu

binary=$1
to=$2$3
here=$(cd "$(dirname "$0")" && pwd)

mkdir -p "$to/bin" "$to/share/man/man1" "$to/share/doc/weft" "$to/share/bash-completion/completions"
mkdir -p "$to/share/zsh/vendor-completions" "$to/share/fish/vendor_completions.d"
# Without the line numbers of backtraces, it has a quarter of the size.
strip --strip-debug -o "$to/bin/weft" "$binary"
cp "$here"/man/*.1 "$to/share/man/man1/"
gzip -9nf "$to"/share/man/man1/*.1
cp "$here/completions/weft.bash" "$to/share/bash-completion/completions/weft"
cp "$here/completions/_weft" "$to/share/zsh/vendor-completions/_weft"
cp "$here/completions/weft.fish" "$to/share/fish/vendor_completions.d/weft.fish"
cp "$here/../../README.md" "$here/../../CHANGELOG.md" "$here/../../LICENSE-MIT" "$here/../../LICENSE-APACHE" "$to/share/doc/weft/"
# In the layout of the repository, so that the manual's links to them hold.
mkdir -p "$to/share/doc/weft/deploy"
cp -R "$here/../../docs" "$here/../../proxy.yaml" "$here/../../SECURITY.md" "$to/share/doc/weft/"
cp -R "$here/../helm" "$here/../kubernetes" "$here"/../weft.* "$here"/../*.yaml "$here/../grafana-dashboard.json" "$to/share/doc/weft/deploy/"
install -D -m 644 "$here/../../benches/results/capacity.svg" "$to/share/doc/weft/benches/results/capacity.svg"
chmod -R u=rwX,go=rX "$to"
