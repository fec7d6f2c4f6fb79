{{/* The name of a CronJob has at most 52 characters, so this leaves room for "-backup". */}}
{{- define "weft.fullname" -}}
{{- $derived := contains .Chart.Name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) -}}
{{ .Values.fullnameOverride | default $derived | trunc 45 | trimSuffix "-" }}
{{- end }}

{{- define "weft.labels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Selects the pods of the shared tier, and not those of backups. */}}
{{- define "weft.selectorLabels" -}}
{{- if .Values.shared.selectorLabels -}}
{{ toYaml .Values.shared.selectorLabels }}
{{- else -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: proxy
{{- end }}
{{- end }}

{{/* The PodMonitor selects by this label, because the standard labels of a sidecar's pod belong to the application. */}}
{{- define "weft.podLabels" -}}
weft/instance: {{ include "weft.fullname" . }}
{{- end }}

{{/* Restarts the pods when their configuration file changes. */}}
{{- define "weft.podAnnotations" -}}
{{- include "weft.defaults" . -}}
checksum/weft-config: {{ include "weft.files" . | sha256sum | quote }}
{{- end }}
