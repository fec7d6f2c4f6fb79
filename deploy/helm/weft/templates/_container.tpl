{{/* The parts that the shared tier, the sidecar and the backup have in common. */}}

{{- define "weft.image" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{- define "weft.host" -}}
{{ eq .Values.bindAddress "::" | ternary "[::]" .Values.bindAddress }}
{{- end }}

{{/* Takes `root`, `role` and `args`, and optionally further `env` and `mounts`. */}}
{{- define "weft.container" -}}
{{- $values := .root.Values }}
{{- $args := .args }}
{{- $env := list }}
{{- $mounts := concat $values.extraVolumeMounts (.mounts | default list) }}
{{- if $values.config.topology }}
  {{- $args = concat $args (list "--config" (printf "/etc/weft/%s.yaml" .role)) }}
  {{- $mounts = append $mounts (dict "name" "weft-config" "mountPath" "/etc/weft" "readOnly" true) }}
{{- else }}
  {{- $settings := include "weft.settings" . | fromYaml }}
  {{- $env = include "weft.variables" (dict "path" list "value" $settings) | fromYamlArray }}
  {{- with $values.upstream.url }}
    {{- $env = prepend $env (dict "name" "WEFT_UPSTREAM" "value" .) }}
  {{- end }}
{{- end }}
{{- range $volume, $_ := include "weft.secrets" . | fromYaml }}
  {{- $mounts = append $mounts (dict "name" $volume "mountPath" (printf "/secrets/%s" $volume) "readOnly" true) }}
{{- end }}
{{- include "weft.image" .root }}
args: {{ toJson $args }}
{{- with $values.extraEnvFrom }}
envFrom:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with concat $env (.env | default list) $values.extraEnv }}
env:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $mounts }}
volumeMounts:
  {{- toYaml . | nindent 2 }}
{{- end }}
resources:
  {{- toYaml (get $values .role).resources | nindent 2 }}
{{- end }}

{{/* The entries of `volumes` for a role. */}}
{{- define "weft.volumes" -}}
{{- with .root.Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- if .root.Values.config.topology }}
- name: weft-config
  configMap: {name: {{ include "weft.fullname" .root }}}
{{- end }}
{{- range $volume, $secret := include "weft.secrets" . | fromYaml }}
- name: {{ $volume }}
  secret: {secretName: {{ quote $secret.name }}}
{{- end }}
{{- end }}

{{- define "weft.readinessProbe" -}}
readinessProbe:
  httpGet: {path: /readyz, port: 9380}
  timeoutSeconds: 3
  periodSeconds: 5
{{- end }}

{{- define "weft.livenessProbe" -}}
livenessProbe:
  httpGet: {path: /livez, port: 9380}
  timeoutSeconds: 3
  periodSeconds: 5
  failureThreshold: 6
{{- end }}

{{/* The fields of a pod that the chart owns. Takes `root` and `role`. */}}
{{- define "weft.pod" -}}
automountServiceAccountToken: false
{{- $fields := pick (get .root.Values .role) "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- range $field, $value := set $fields "imagePullSecrets" .root.Values.imagePullSecrets }}
{{- if $value }}
{{ dict $field $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}
