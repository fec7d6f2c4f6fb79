# Copy this folder, keep the resources that you need, and name your image and your Redis. Then:
#
#   kubectl create secret generic redis --from-file=password=redis.password
#   kubectl create secret generic weft --from-file=password=weft.password    # for the clients of shared.yaml
#   kubectl apply -k .
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - sidecar.yaml
  - shared.yaml
  - backup.yaml
  - pod-monitor.yaml

# `make image` builds it. Push it to your registry, and add that as newName.
images:
  - {name: weft, newTag: 0.8.0}

# The settings of every weft and of the backup. A change restarts the pods.
configMapGenerator:
  - name: weft
    literals:
      # One server, or any node of a cluster. The name of a headless service will do.
      - WEFT_UPSTREAM=redis://redis-cluster:6379
      # weft follows a rotated Secret without a restart. Remove this line if Redis has no password.
      - WEFT_UPSTREAM_PASSWORD_FILE=/secrets/redis/password
      # The application reaches its sidecar without the shards' password. The shared tier still needs its own.
      - WEFT_ALLOW_ANONYMOUS=true
      # For TLS, write rediss:// above, and add the files to the same Secret.
      # - WEFT_UPSTREAM_TLS_CA_CERT_FILE=/secrets/redis/ca.crt
      - WEFT_LOG_FORMAT=json
