#!/bin/sh
# Installs the applications that run.py runs: `setup.sh FOLDER`. Does nothing for those that are already there.
#
# Those in PHP and Ruby come from the system's packages. Rails and those in Python and Node go to FOLDER. Each part of it has a copy of
# the files that it was made from, and is made again when they change.
set -eu
mkdir -p "$1"
folder=$(cd "$1" && pwd)
cd "$(dirname "$0")/../.."

deploy/need.sh python3 python3-venv node npm php php-redis php-symfony-cache postgresql ruby ruby-pg ruby-redis ruby-sidekiq
tests/applications/rails.sh "$folder/rails"

requirements() {
    cat tests/applications/requirements.txt tests/requirements.txt
}
if ! requirements | cmp -s - "$folder/venv/made-from"; then
    echo "installing the Python packages of tests/applications/requirements.txt"
    python3 -m venv --clear "$folder/venv"
    "$folder/venv/bin/pip" install --quiet --disable-pip-version-check --requirement tests/applications/requirements.txt
    requirements >"$folder/venv/made-from"
fi

# Installs the packages of the lock file in $1 into the folder $2.
node_packages() {
    if cmp -s "$1/package-lock.json" "$2/node_modules/made-from"; then return; fi
    echo "installing the Node packages of $1/package-lock.json"
    mkdir -p "$2"
    cp "$1/package.json" "$1/package-lock.json" "$2"
    # The packages' own install scripts are not needed.
    npm ci --prefix "$2" --ignore-scripts --no-audit --no-fund --loglevel error >/dev/null
    cp "$1/package-lock.json" "$2/node_modules/made-from"
}
node_packages tests/applications "$folder/node"
node_packages tests/libraries/clients/node "$folder/bullmq"
# An ES module finds packages only in the folders above its own file.
cp tests/libraries/clients/node/bullmq_*.js "$folder/bullmq"
cp examples/outbox/bullmq_outbox.mjs tests/applications/outbox/with_bullmq.mjs "$folder/bullmq"
