{{- /*
Many storage classes bind a claim only when a pod uses it, and `helm install --wait` waits for that. The first backup may be hours away,
so this Job mounts the claim at once. It cannot be a hook, because Helm runs those only after the wait.
*/}}
{{- include "weft.defaults" . }}
{{- if and .Values.backup.enabled (not .Values.backup.existingClaim) }}
{{- $pod := include "weft.claimPod" . }}
apiVersion: batch/v1
kind: Job
metadata:
  # The pod of a Job is immutable, so an upgrade that changes it needs another name.
  name: {{ include "weft.fullname" . }}-claim-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "weft.labels" . | nindent 4 }}
spec:
  template:
    {{- $pod | nindent 4 }}
{{- end }}

{{- /* It is scheduled like a backup, so that the volume is created where backups can run. */}}
{{- define "weft.claimPod" -}}
metadata:
  labels:
    {{- include "weft.labels" . | nindent 4 }}
    app.kubernetes.io/component: backup-claim
spec:
  restartPolicy: Never
  {{- include "weft.pod" (dict "root" . "role" "backup") | nindent 2 }}
  containers:
    - name: claim
      {{- include "weft.image" . | nindent 6 }}
      args: [--version]
      volumeMounts:
        - {name: backups, mountPath: /backups}
      resources:
        {{- toYaml .Values.backup.resources | nindent 8 }}
  volumes:
    - name: backups
      persistentVolumeClaim: {claimName: {{ include "weft.fullname" . }}-backups}
{{- end }}
