# A backup each night, in a folder with the name of its pod. Nothing here deletes old ones, or copies them out of the cluster.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: weft-backup
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A job that hangs would keep all later ones from starting.
      activeDeadlineSeconds: 21600
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          # The group of the image's user.
          securityContext: {fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
          containers:
            - name: backup
              image: weft
              args: [backup, --to, /backups/$(POD_NAME)]
              envFrom:
                - configMapRef: {name: weft}
              env:
                - name: POD_NAME
                  valueFrom:
                    fieldRef: {fieldPath: metadata.name}
              volumeMounts:
                - {name: redis, mountPath: /secrets/redis, readOnly: true}
                - {name: backups, mountPath: /backups}
                - {name: tmp, mountPath: /tmp}
              resources:
                requests: {cpu: 500m, memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                runAsNonRoot: true
                capabilities: {drop: [ALL]}
                seccompProfile: {type: RuntimeDefault}
          volumes:
            - name: redis
              secret: {secretName: redis, optional: true}
            - name: backups
              persistentVolumeClaim: {claimName: weft-backups}
            # weft buffers the replication streams here, so the node needs room for an RDB of all shards.
            - name: tmp
              emptyDir: {}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: weft-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi}
