#!/bin/bash
# apply.sh [CRDS]: applies the chart and deploy/kubernetes to a temporary API server on loopback, with strict validation and the Pod
# Security level `restricted`. There is no kubelet, so no pod runs.
#
# CRDS is a file or folder with the CRDs of the Prometheus Operator. Without it, the PodMonitor and the PrometheusRule are left out.
set -euo pipefail
crds=${1:+$(realpath "$1")}
cd "$(dirname "$0")/../../.."

work=$(mktemp -d)
pids=()
finish() {
    status=$?
    kill -KILL "${pids[@]}" 2>/dev/null || true
    wait 2>/dev/null
    if [ "$status" != 0 ]; then tail -n 5 "$work"/*.log >&2; fi
    rm -rf "$work"
}
trap finish EXIT
trap 'exit 130' INT TERM HUP

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

start_api_server() {
    local client peer port token deadline=$((SECONDS + 600))
    read -r client peer port < <(python3 -c 'import socket
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(*(each.getsockname()[1] for each in sockets))')
    token=$(openssl rand -hex 16)
    echo "$token,test,test,system:masters" >"$work/tokens"
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1 \
        -keyout "$work/key" -out "$work/crt" 2>"$work/openssl.log"
    etcd --data-dir "$work/etcd" --unsafe-no-fsync --{listen,advertise}-client-urls="http://127.0.0.1:$client" \
        --{listen,initial-advertise}-peer-urls="http://127.0.0.1:$peer" --initial-cluster "default=http://127.0.0.1:$peer" \
        >"$work/etcd.log" 2>&1 &
    pids+=($!)
    kube-apiserver --etcd-servers "http://127.0.0.1:$client" --{bind,advertise}-address=127.0.0.1 --secure-port "$port" \
        --endpoint-reconciler-type none --service-cluster-ip-range 10.96.0.0/24 --authorization-mode RBAC --token-auth-file "$work/tokens" \
        --tls-cert-file "$work/crt" --{tls-private,service-account,service-account-signing}-key-file="$work/key" \
        --service-account-issuer "https://127.0.0.1:$port" >"$work/api.log" 2>&1 &
    pids+=($!)

    # Neither kubectl nor Helm may reach a cluster of the user.
    unset "${!HELM_@}" "${!KUBERNETES_@}"
    export KUBECONFIG=$work/config KUBECACHEDIR=$work/cache
    install -m 600 /dev/null "$KUBECONFIG"
    cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://127.0.0.1:$port", certificate-authority: "$work/crt"}}]
users: [{name: test, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
END
    until kubectl get --raw /readyz >/dev/null 2>&1; do
        if ! kill -0 "${pids[1]}" || [ "$SECONDS" -gt "$deadline" ]; then fail "the API server does not start"; fi
        sleep 2
    done
}

create_namespace() {
    kubectl create namespace "$1"
    kubectl label namespace "$1" pod-security.kubernetes.io/{enforce,warn}=restricted
}

# Pod Security rejects only pods. For the template in a Deployment or a CronJob it warns, so warnings count as errors.
apply() {
    kubectl apply --validate=strict --warnings-as-errors --namespace "$@"
}

# must_reject EDIT REASON: shows that a check is active, by breaking a manifest with the sed command EDIT.
must_reject() {
    local said
    if said=$(sed "$1" deploy/kubernetes/sidecar.yaml | apply defaults --dry-run=server -f - 2>&1); then fail "$1 is accepted"; fi
    grep -qF "$2" <<<"$said" || fail "$said"
}

start_api_server
helm lint --strict deploy/helm/weft
create_namespace defaults
helm template weft deploy/helm/weft --namespace defaults | apply defaults --dry-run=server -f -
helm install weft deploy/helm/weft --namespace defaults
helm upgrade weft deploy/helm/weft --namespace defaults --set backup.enabled=true >/dev/null
helm upgrade weft deploy/helm/weft --namespace defaults --set backup.enabled=true,image.tag=next >/dev/null
helm uninstall weft --namespace defaults
kubectl get --namespace defaults persistentvolumeclaim weft-backups
must_reject '/allowPrivilegeEscalation/d' 'violate PodSecurity'
must_reject 's/replicas:/replica:/' 'unknown field'

cp -R deploy/kubernetes "$work/"
monitoring=()
if [ "$crds" ]; then
    kubectl create -f "$crds"
    kubectl wait --for condition=Established --timeout 120s -f "$crds"
    monitoring=(--set=weft.{podMonitor,prometheusRule}.enabled=true)
else
    echo "NOT RUN: the PodMonitor and the PrometheusRule, which need CRDS"
    sed -i /pod-monitor.yaml/d "$work/kubernetes/kustomization.yaml"
fi
for name in cluster static; do
    create_namespace "$name"
    deploy/helm/render.sh --namespace "$name" --values "tests/server/kubernetes/$name.yaml" "${monitoring[@]}" | apply "$name" -f -
done
create_namespace kustomize
apply kustomize -k "$work/kubernetes"
echo "$(kube-apiserver --version) has accepted the manifests"
