{{- include "weft.defaults" . }}
{{- include "weft.validate" . }}
{{- if .Values.config.topology }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "weft.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "weft.labels" . | nindent 4 }}
data:
  {{- include "weft.files" . | trim | nindent 2 }}
{{- end }}
