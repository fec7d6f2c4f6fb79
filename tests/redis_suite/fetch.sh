#!/bin/sh
# Fetches the test suites into the folder `$1`, each into a folder of its name. Does nothing for those that are already there.
#
# The servers' suites come from Debian's source packages, by the mirror that this machine uses. That needs no root: apt has lists and caches
# of its own inside the folder. The suite of redis-py is in its source package, of the version that tests/requirements.txt names.
set -eu
client=$(grep '^redis==' "$(dirname "$0")/../requirements.txt")
mkdir -p "$1"
folder=$(cd "$1" && pwd)
work=$folder/fetching
trap 'rm -rf "$work"' EXIT

begin() {
    echo "fetching the suite $1"
    cd "$folder"
    rm -rf "$work"
    mkdir -p "$work/suite" "$work/lists/partial" "$work/cache/archives/partial"
    cd "$work"
}
quietly() {
    "$@" >"$work/log" 2>&1 || { cat "$work/log" >&2 && exit 1; }
}
private() {
    quietly apt-get -qq -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=/dev/null -o Dir::State::lists="$work/lists" \
        -o Dir::Cache="$work/cache" -o APT::Sandbox::User="$(id -un)" "$@"
}

# Arguments: the source package, its major version, and a release of Debian that has it.
from_debian() {
    if [ -x "$folder/$1-$2/runtest" ]; then return; fi
    # shellcheck disable=SC2016 # apt expands it
    mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -E '/debian(\.list)?/?$' | head -n 1)}
    if [ -z "$mirror" ]; then
        echo "apt knows no mirror of Debian: set DEBIAN_MIRROR, or unpack the source of $1 $2 as $folder/$1-$2" >&2
        exit 1
    fi
    begin "$1-$2"
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    signed=
    if [ -e "$keyring" ]; then signed="[signed-by=$keyring] "; fi
    echo "deb-src $signed$mirror $3 main" >sources.list
    private update
    private source --download-only "$1"
    quietly tar --extract --file "$1_$2".*.orig.tar.?z --directory suite --strip-components 1 \
        --wildcards --no-wildcards-match-slash '*/runtest' '*/tests'
    mv suite "$folder/$1-$2"
}
from_debian redis 7 bookworm
from_debian redis 8 forky
from_debian valkey 9 forky

python=$folder/redis-py
if ! grep -qsxF "$client" "$python/made-from"; then
    begin redis-py
    rm -rf "$python" "$folder/log/redis-py"
    python3 -m venv "$python/venv"
    quietly "$python/venv/bin/pip" install pytest pytest-asyncio pytest-timeout opentelemetry-sdk xxhash
    quietly "$python/venv/bin/pip" download --no-deps --no-binary redis "$client"
    quietly tar --extract --file redis-*.tar.gz --directory "$python" --strip-components 1
    echo "$client" >"$python/made-from"
fi
