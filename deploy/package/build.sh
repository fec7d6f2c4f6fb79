#!/bin/sh
# build.sh BINARY FOLDER: makes a Debian package and an archive of the program in FOLDER, and prints their names.
set -eu

binary=$1
folder=$2
here=$(cd "$(dirname "$0")" && pwd)
top=$here/../..
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$top/Cargo.toml" | head -n 1)
architecture=$(dpkg --print-architecture 2>/dev/null || uname -m)
mkdir -p "$folder"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

# The archive: its folders are those of /usr/local.
name=weft-$version-linux-$architecture
"$here/tree.sh" "$binary" "$work/$name" ""
cp "$top/deploy/weft.service" "$work/$name/share/doc/weft/"
tar -C "$work" --owner=0 --group=0 --sort=name -czf "$folder/$name.tar.gz" "$name"
echo "$folder/$name.tar.gz"

if ! command -v dpkg-deb >/dev/null; then
    echo "dpkg-deb is missing: no Debian package" >&2
    exit 0
fi
root=$work/root
"$here/tree.sh" "$binary" "$root" /usr
mkdir -p "$root/DEBIAN" "$root/etc/weft" "$root/usr/lib/systemd/system"
cp "$top/proxy.yaml" "$root/etc/weft/proxy.yaml"
# Their first lines are for an installation by hand.
sed '1,/^$/d; s|/usr/local/bin/|/usr/bin/|' "$top/deploy/weft.service" >"$root/usr/lib/systemd/system/weft.service"
sed '1,/^$/d' "$top/deploy/weft.socket" >"$root/usr/lib/systemd/system/weft.socket"
mv "$root/usr/share/doc/weft/LICENSE-MIT" "$root/usr/share/doc/weft/copyright"
cp "$here/debian/postinst" "$here/debian/prerm" "$here/debian/postrm" "$root/DEBIAN/"
echo /etc/weft/proxy.yaml >"$root/DEBIAN/conffiles"
# The oldest C library that has everything that the program calls.
libc=$(objdump -T "$root/usr/bin/weft" | sed -n 's/.*(\{0,1\}GLIBC_\([0-9.]*\).*/\1/p' | sort -uV | tail -n 1)
cat >"$root/DEBIAN/control" <<END
Package: weft
Version: $version
Architecture: $architecture
Maintainer: The weft project
Section: database
Priority: optional
Installed-Size: $(du -sk "$root" | cut -f 1)
Depends: libc6 (>= $libc), libgcc-s1, passwd
Recommends: procps
Suggests: redis-server, redis-tools
Description: Redis proxy with atomic transactions across shards
 Clients see one Redis. Behind weft are ordinary Redis or Valkey servers, a
 cluster or independent ones. MULTI, WATCH and EXEC work over keys of all of
 them, atomically and isolated.
END
chmod -R u=rwX,go=rX "$root"
chmod o= "$root/etc/weft" "$root/etc/weft/proxy.yaml"
chmod 755 "$root/DEBIAN/postinst" "$root/DEBIAN/prerm" "$root/DEBIAN/postrm"
package=$folder/weft_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >/dev/null
echo "$package"
