#!/bin/bash
# test.sh FOLDER: installs the Debian package and the archive of FOLDER into scratch roots, runs each before a real server, and removes the
# package again. Changes nothing outside its temporary folder.
set -euo pipefail

folder=$1
work=$(mktemp -d)
pids=()
finish() {
    status=$?
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    wait
    if [ "$status" != 0 ]; then tail -n 20 "$work"/*.log >&2 || true; fi
    rm -rf "$work"
}
trap finish EXIT
trap 'exit 130' INT TERM

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# eventually WHAT COMMAND...: waits until the command succeeds.
eventually() {
    local what=$1
    shift
    for _ in $(seq 200); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.1
    done
    fail "$what"
}

# A server on a port that is free: if it is not, the server ends.
start_server() {
    for _ in $(seq 20); do
        port=$((20000 + RANDOM % 10000))
        redis-server --port "$port" --bind 127.0.0.1 --save '' --dir "$work" >"$work/redis.log" &
        local pid=$!
        for _ in $(seq 100); do
            if redis-cli -p "$port" info server 2>/dev/null | grep -q "^process_id:$pid"; then
                pids+=("$pid")
                return
            fi
            kill -0 "$pid" 2>/dev/null || break
            sleep 0.1
        done
        kill "$pid" 2>/dev/null || true
    done
    fail "no server starts"
}

# must_serve PROGRAM CONFIGURATION: a transaction passes through the installed program, which then ends as a service does.
must_serve() {
    local program=$1 configuration=$2 socket=$work/weft.sock
    "$program" --version | grep -qx "weft $version (.*)" || fail "$program --version"
    "$program" check --config "$configuration" >/dev/null || fail "the sample configuration is wrong"
    # The sample as it is, but for where weft listens and which shards it has.
    awk -v socket="$socket" -v port="$port" '
        /^#listen:/ { print "listen: " socket; next }
        /^topology:/ { print "topology: {static: {shards: [{name: a, address: \"127.0.0.1:" port "\"}]}}"; skip = 1; next }
        /^[a-z#]/ { skip = 0 }
        !skip' "$configuration" >"$work/proxy.yaml"
    "$program" --config "$work/proxy.yaml" >"$work/weft.log" 2>&1 &
    local pid=$!
    pids+=("$pid")
    eventually "weft listens" test -S "$socket"
    printf 'MULTI\nINCR k\nINCR k\nEXEC\n' | redis-cli -s "$socket" | tail -n 1 | grep -qx "$3" || fail "EXEC through $program"
    kill -TERM "$pid"
    wait "$pid" || fail "$program ends with $?"
}

version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$(dirname "$0")/../../Cargo.toml" | head -n 1)
start_server

mkdir "$work/archive"
tar -C "$work/archive" --strip-components 1 -xzf "$folder"/weft-"$version"-linux-*.tar.gz
must_serve "$work/archive/bin/weft" "$work/archive/share/doc/weft/proxy.yaml" 2
echo "the archive: installed and run"

root=$work/root
mkdir -p "$root/var/lib/dpkg/updates" "$root/var/lib/dpkg/info"
touch "$root/var/lib/dpkg/status" "$root/var/lib/dpkg/available"
in_root() { dpkg --root="$root" --log=/dev/null --force-script-chrootless --force-depends --force-not-root "$@" >>"$work/dpkg.log" 2>&1; }
# Only root can add a group, and give files to it.
mkdir "$root/etc"
if [ "$(id -u)" = 0 ]; then touch "$root/etc/group"; else echo "weft-config:x:$(id -g):" >"$root/etc/group"; fi
must_be_private() {
    group=$(grep '^weft-config:' "$root/etc/group" | cut -d : -f 3)
    [ "$(stat -c '%a %g' "$root/etc/weft" "$root/etc/weft/proxy.yaml" | xargs)" = "750 $group 640 $group" ] || fail "$1"
}
in_root --install "$folder"/weft_"$version"_*.deb || fail "the package cannot be installed"
must_be_private "the configuration is not for root and the service alone"
must_serve "$root/usr/bin/weft" "$root/etc/weft/proxy.yaml" 4
for file in lib/systemd/system/weft.socket share/doc/weft/docs/operate/deploy.md share/doc/weft/deploy/prometheus-alerts.yaml \
    share/doc/weft/deploy/grafana-dashboard.json share/doc/weft/deploy/kubernetes/kustomization.yaml \
    share/doc/weft/deploy/helm/weft/files/prometheus-alerts.yaml; do
    [ -s "$root/usr/$file" ] || fail "the package lacks $file"
done
if command -v systemd-analyze >/dev/null; then
    # It also misses the other units and programs of a whole system.
    systemd-analyze verify --root="$root" --man=no weft.service 2>"$work/verify.log" || true
    if grep -E 'weft.service:.*(Unknown|Invalid|Failed to parse)' "$work/verify.log"; then fail "the unit is wrong"; fi
fi
bash -n "$root/usr/share/bash-completion/completions/weft" || fail "the completion for bash has flaws"
if command -v man >/dev/null; then
    man --warnings --local-file "$root"/usr/share/man/man1/weft*.1.gz 2>"$work/man.log" >/dev/null
    [ ! -s "$work/man.log" ] || fail "the manual pages have flaws"
fi
echo '# mine' >>"$root/etc/weft/proxy.yaml"
chmod -R o+rX "$root/etc/weft"
in_root --install "$folder"/weft_"$version"_*.deb || fail "the package cannot be installed again"
grep -qx '# mine' "$root/etc/weft/proxy.yaml" || fail "an upgrade has overwritten the configuration"
must_be_private "an upgrade leaves the configuration readable by all"
in_root --remove weft || fail "the package cannot be removed"
[ ! -e "$root/usr/bin/weft" ] || fail "the program is left"
[ -e "$root/etc/weft/proxy.yaml" ] || fail "removal takes the configuration away"
in_root --purge weft || fail "the package cannot be purged"
[ ! -e "$root/etc/weft" ] || fail "the configuration is left"
echo "the Debian package: installed, run, upgraded and removed"
