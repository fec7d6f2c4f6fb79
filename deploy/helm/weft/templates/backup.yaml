{{- include "weft.defaults" . }}
{{- if .Values.backup.enabled }}
{{- $backup := .Values.backup }}
{{- $name := include "weft.fullname" . }}
{{- $args := concat (list "backup" "--to" "/backups/$(POD_NAME)") $backup.extraArgs }}
{{- $env := fromYamlArray "[{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]" }}
{{- $mounts := fromYamlArray "[{name: backups, mountPath: /backups}, {name: tmp, mountPath: /tmp}]" }}
{{- $role := dict "root" . "role" "backup" "args" $args "env" $env "mounts" $mounts }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "weft.fullname" . }}-backup
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "weft.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int $backup.activeDeadlineSeconds }}
      template:
        metadata:
          labels:
            {{- include "weft.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          {{- include "weft.pod" $role | nindent 10 }}
          {{- with $backup.fsGroup }}
          securityContext: {fsGroup: {{ int . }}, fsGroupChangePolicy: OnRootMismatch}
          {{- end }}
          {{- if $backup.keep }}
          # The backup is an init container, so that nothing is deleted unless it succeeds.
          initContainers:
            - name: backup
              {{- include "weft.container" $role | nindent 14 }}
          containers:
            - name: prune
              {{- include "weft.image" . | nindent 14 }}
              command:
                - sh
                - -c
                - |
                  {{- .Files.Get "files/prune.sh" | trim | nindent 18 }}
                - prune
              args: [/backups/{{ $name }}-backup-, {{ int $backup.keep | quote }}]
              volumeMounts:
                - {name: backups, mountPath: /backups}
              resources:
                {{- toYaml $backup.resources | nindent 16 }}
          {{- else }}
          containers:
            - name: backup
              {{- include "weft.container" $role | nindent 14 }}
          {{- end }}
          volumes:
            {{- include "weft.volumes" $role | trim | nindent 12 }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ $backup.existingClaim | default (printf "%s-backups" $name) | quote }}}
            # weft buffers the replication streams here, so the node needs room for an RDB of all shards.
            - name: tmp
              emptyDir: {}
{{- if not $backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "weft.fullname" . }}-backups
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "weft.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $backup.storageClassName }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ $backup.size }}}
{{- end }}
{{- end }}
