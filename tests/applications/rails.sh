#!/bin/sh
# Unpacks Rails 7.2 and Sidekiq 7 of Debian 13 into the folder `$1`, for GEM_PATH. Does nothing if they are already there.
#
# Earlier releases lack the settings that defer a job until after the commit. The packages are pure Ruby, so Debian 12's Ruby runs them too.
set -eu
folder=$1
if [ -d "$folder/gems" ]; then exit; fi
echo "installing Rails and Sidekiq of Debian 13"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# shellcheck source=tests/debian.sh
. "$(dirname "$0")/../debian.sh"
cd "$work"
debian_source deb trixie
for name in activejob activemodel activerecord activesupport concurrent connection-pool globalid i18n rack redis-client sidekiq tzinfo; do
    debian_apt download "ruby-$name"
    dpkg-deb --extract "ruby-${name}_"*.deb root
done
rm -rf "$folder"
mv root/usr/share/rubygems-integration/all "$folder"
