{{/*
Helm deletes a value that the user leaves empty, as in `extraEnv:`, together with its default. This puts the defaults back into .Values,
so every manifest and every template for other charts includes it first.
*/}}
{{- define "weft.defaults" -}}
{{- include "weft.fill" (dict "values" .Values "defaults" (.Files.Get "files/defaults.yaml" | fromYaml)) }}
{{- end }}

{{- define "weft.fill" -}}
{{- /* For these, an empty value means none. */}}
{{- $optional := list "enabled" "name" "url" "pullPolicy" "replicas" "workers" "resources" "shutdownDelaySeconds" "readinessProbe"
      "keep" "fsGroup" "clients" "admin" }}
{{- /* Within these, an empty value removes an entry. */}}
{{- $verbatim := list "config" "securityContext" "labels" }}
{{- range $key, $default := .defaults }}
  {{- if not (has $key $optional) }}
    {{- $value := index $.values $key }}
    {{- if kindIs "invalid" $value }}
      {{- $_ := set $.values $key $default }}
    {{- else if and (kindIs "map" $default) (not (has $key $verbatim)) }}
      {{- include "weft.fill" (dict "values" $value "defaults" $default) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
