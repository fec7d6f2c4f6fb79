{{- include "weft.defaults" . }}
{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "weft.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- mergeOverwrite (include "weft.labels" . | fromYaml) .Values.podMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    {{- with .Values.podMonitor.selector }}
    {{- toYaml . | nindent 4 }}
    {{- else }}
    matchLabels:
      {{- include "weft.podLabels" . | nindent 6 }}
    {{- end }}
  podMetricsEndpoints:
    - port: weft-admin
      path: /metrics
      # With this job name, the alert WeftDown also fires for a weft that has never answered.
      relabelings:
        - {targetLabel: job, replacement: weft}
{{- end }}
