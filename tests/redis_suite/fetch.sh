#!/bin/sh
# Fetches the test suites into the folder `$1`, each into a folder of its name. Does nothing for those that are already there.
#
# The servers' suites come from Debian's source packages. The suite of redis-py is in its source package, of the version that
# tests/requirements.txt names.
set -eu
# shellcheck source=tests/debian.sh
. "$(dirname "$0")/../debian.sh"
client=$(grep '^redis==' "$(dirname "$0")/../requirements.txt")
mkdir -p "$1"
folder=$(cd "$1" && pwd)
work=$folder/fetching
trap 'rm -rf "$work"' EXIT

begin() {
    echo "fetching the suite $1"
    cd "$folder"
    rm -rf "$work"
    mkdir -p "$work/suite"
    cd "$work"
}

# Arguments: the source package, its major version, and a release of Debian that has it.
from_debian() {
    if [ -x "$folder/$1-$2/runtest" ]; then return; fi
    begin "$1-$2"
    debian_source deb-src "$3"
    debian_apt source --download-only "$1"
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
