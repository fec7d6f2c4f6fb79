# Generated from deploy/helm by `make manifests`.
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: weft-backups
  labels:
    app.kubernetes.io/name: weft
    app.kubernetes.io/instance: "weft"
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: weft-backup
  labels:
    app.kubernetes.io/name: weft
    app.kubernetes.io/instance: "weft"
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels:
            app.kubernetes.io/name: weft
            app.kubernetes.io/instance: "weft"
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext: {fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
          containers:
            - name: backup
              image: weft
              imagePullPolicy: IfNotPresent
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
                runAsNonRoot: true
                seccompProfile:
                  type: RuntimeDefault
              args: ["backup","--to","/backups/$(POD_NAME)"]
              envFrom:
                - configMapRef:
                    name: weft
              env:
                - name: POD_NAME
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.name
              volumeMounts:
                - mountPath: /secrets/redis
                  name: redis
                  readOnly: true
                - mountPath: /backups
                  name: backups
                - mountPath: /tmp
                  name: tmp
              resources:
                requests:
                  cpu: 500m
                  memory: 256Mi
          volumes:
            - name: redis
              secret:
                optional: true
                secretName: redis
            - name: backups
              persistentVolumeClaim: {claimName: "weft-backups"}
            # weft buffers the replication streams here, so the node needs room for an RDB of all shards.
            - name: tmp
              emptyDir: {}
