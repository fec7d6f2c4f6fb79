{{/*
Templates for the chart of an application, which has this chart as a dependency and passes .Subcharts.weft. Its pods also take
"weft.podLabels" and "weft.podAnnotations".
*/}}

{{/* An entry of `initContainers`. */}}
{{- define "weft.sidecar" -}}
{{- include "weft.defaults" . -}}
{{- $args := list "--listen" "127.0.0.1:6380" -}}
- name: weft
  # Since Kubernetes 1.29, such an init container starts before the application and stops after it.
  # As an ordinary container, weft would need `shutdown_delay_ms`.
  restartPolicy: Always
  {{- include "weft.container" (dict "root" . "role" "sidecar" "args" $args) | nindent 2 }}
  ports:
    - {name: weft-admin, containerPort: 9380}
  # The application starts when this has passed.
  startupProbe:
    httpGet: {path: /readyz, port: 9380}
    periodSeconds: 1
    failureThreshold: 300
  {{- if .Values.sidecar.readinessProbe }}
  # This counts for the whole pod. An application that can serve without Redis does not need it.
  {{- include "weft.readinessProbe" . | nindent 2 }}
  {{- end }}
  {{- include "weft.livenessProbe" . | nindent 2 }}
{{- end }}

{{/* Entries of `volumes`. */}}
{{- define "weft.sidecarVolumes" -}}
{{- include "weft.defaults" . -}}
{{ include "weft.volumes" (dict "root" . "role" "sidecar") | trim }}
{{- end }}
