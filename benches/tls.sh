#!/bin/sh
# tls.sh WEFT: what TLS to clients costs, beside HAProxy. 50 clients send GETs to one server through each proxy, which has one thread.
#
# Each of ROUNDS measures all proxies, in an order that alternates, with REQUESTS requests; pipelines get eight times as many. The table has
# medians: of the rate, of the proxy's processor time for a request, and of their ratios to HAProxy's within a round.
set -eu

weft=${1:?the weft to measure}
requests=${REQUESTS:-40000} rounds=${ROUNDS:-7}
"$(dirname "$0")/../deploy/need.sh" openssl redis-server redis-cli haproxy python3
folder=$(mktemp -d)
started=''
# The shell says nothing about jobs that end by a signal after `wait`.
trap 'for process in $started; do kill "$process" && wait "$process" || true; done 2>/dev/null; rm -rf "$folder"' EXIT
trap 'exit 130' INT TERM
cd "$folder" && case $weft in /*) ;; *) weft=$OLDPWD/$weft ;; esac

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=localhost \
    -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout weft.key -out weft.crt 2>/dev/null
cat weft.crt weft.key >both.pem

python3 -c 'import socket; print(*(s.getsockname()[1] for s in [socket.create_server(("127.0.0.1", 0)) for _ in range(4)]))' >ports
read -r server plain weft_tls haproxy_tls <ports
cat >proxy.yaml <<END
listen: [127.0.0.1:$plain, tls:127.0.0.1:$weft_tls]
tls_cert_file: weft.crt
tls_key_file: weft.key
tls_auth_clients: no
workers: 1
topology: {static: {shards: [{name: a, address: 127.0.0.1:$server}]}}
END
cat >haproxy.cfg <<END
global
    nbthread 1
    maxconn 200
defaults
    mode tcp
    timeout connect 5s
    timeout client 1m
    timeout server 1m
listen redis
    bind 127.0.0.1:$haproxy_tls ssl crt both.pem
    server a 127.0.0.1:$server
END

start() {
    "$@" >>log 2>&1 &
    started="$! $started"
}

answers() {
    for _ in $(seq 100); do
        if redis-cli "$@" PING 2>/dev/null | grep -q PONG; then return; fi
        sleep 0.1
    done
    cat log >&2
    exit 1
}

# In clock ticks, in user and kernel mode.
processor_time() { cut -d' ' -f14,15 "/proc/$1/stat" | { read -r user system && echo $((user + system)); }; }

# measure NAME PROCESS PORT OPTION...: adds a line to the file of samples.
measure() {
    name=$1 process=$2 port=$3 count=$((pipeline > 1 ? 8 * requests : requests))
    shift 3
    before=$(processor_time "$process")
    timeout 120 redis-benchmark -p "$port" "$@" --csv -t get -c 50 -n "$count" -P "$pipeline" >result 2>&1 || { cat result log >&2 && exit 1; }
    nanoseconds=$((($(processor_time "$process") - before) * 1000000000 / $(getconf CLK_TCK) / count))
    [ "$nanoseconds" -gt 0 ] || { echo "REQUESTS=$requests is too few to measure processor time" >&2 && exit 1; }
    echo "$pipeline;$name;$(grep '^"GET"' result | cut -d'"' -f4);$nanoseconds" >>samples
}

start redis-server --port "$server" --bind 127.0.0.1 --save ''
answers -p "$server"
start "$weft" --config proxy.yaml
weft_process=${started%% *}
start haproxy -db -f haproxy.cfg
haproxy_process=${started%% *}
answers -p "$plain"
answers -p "$weft_tls" --tls --cacert weft.crt
answers -p "$haproxy_tls" --tls --cacert weft.crt
redis-cli -p "$server" SET key:__rand_int__ "$(printf '%064d' 0)" >/dev/null

for round in $(seq "$rounds"); do
    echo "round $round of $rounds" >&2
    if [ $((round % 2)) = 1 ]; then order='plain weft haproxy'; else order='haproxy weft plain'; fi
    for pipeline in 1 16; do
        for proxy in $order; do
            case $proxy in
                plain) measure 'weft, no TLS' "$weft_process" "$plain" ;;
                weft) measure 'weft, TLS' "$weft_process" "$weft_tls" --tls --cacert weft.crt ;;
                haproxy) measure 'HAProxy, TLS' "$haproxy_process" "$haproxy_tls" --tls --cacert weft.crt ;;
            esac
        done
    done
done

echo "$("$weft" --version), $(haproxy -v | sed 's/ version \([0-9.]*\).*/ \1/;q'), $(nproc) cores, 64-byte values, medians of $rounds rounds"
python3 - <<'END'
from statistics import median

samples = {}
for line in open("samples"):
    pipeline, name, rate, nanoseconds = line.split(";")
    samples.setdefault((pipeline, name), []).append((float(rate), float(nanoseconds)))
print("| pipeline | proxy | requests/s | × HAProxy (range) | CPU ns a request | × HAProxy (range) |\n|---|---|---|---|---|---|")
for (pipeline, name), rounds in samples.items():
    cells = [pipeline, name]
    for ours, theirs in zip(zip(*rounds), zip(*samples[pipeline, "HAProxy, TLS"])):
        ratios = [our / their for our, their in zip(ours, theirs)]
        cells += [f"{median(ours):,.0f}", f"{median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})"]
    print("|", " | ".join(cells), "|")
END
