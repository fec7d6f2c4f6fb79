#!/bin/bash
# manifests.sh FOLDER: generates the resources of deploy/kubernetes from the chart, and writes them to FOLDER.
set -euo pipefail

here=$(dirname "$0")
for template in templates/sidecar.yaml charts/weft/templates/{shared,backup,pod-monitor}.yaml; do
    manifest=$("$here/render.sh" --values "$here/kustomize-values.yaml" --show-only "$template")
    {
        echo "# Generated from deploy/helm by \`make manifests\`."
        # Kustomize sets the namespace and the version, and restarts the pods after a change. Helm does not manage these objects.
        sed -E -e '/^# Source: |^ *$|^  namespace: |helm\.sh\/|app\.kubernetes\.io\/(managed-by|version)/d' \
            -e '/ annotations:$/{N;/checksum/d;}' -e 's/(image: weft):.*/\1/' <<<"$manifest"
    } >"$1/${template##*/}"
done
