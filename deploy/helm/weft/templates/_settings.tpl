{{/*
Turns the values into weft's settings. With `config.topology` they become a file in a ConfigMap. Otherwise they become variables,
and weft asks the server at `upstream.url` whether it is in a cluster.

Templates that depend on the container take (dict "root" $ "role" ROLE), where ROLE is shared, sidecar or backup.
*/}}

{{/* The Secrets of a role, by the name of their volume. `files` maps each setting to a key of the Secret. */}}
{{- define "weft.secrets" -}}
{{- with .root.Values.upstream }}
{{- if .passwordSecret.name }}
weft-upstream-password: {name: {{ quote .passwordSecret.name }}, upstream: true, files: {password_file: {{ quote .passwordSecret.key }}}}
{{- end }}
{{- if .caSecret.name }}
weft-upstream-ca: {name: {{ quote .caSecret.name }}, upstream: true, files: {tls_ca_cert_file: {{ quote .caSecret.key }}}}
{{- end }}
{{- if .certificateSecret.name }}
weft-upstream-tls: {name: {{ quote .certificateSecret.name }}, upstream: true, files: {tls_cert_file: tls.crt, tls_key_file: tls.key}}
{{- end }}
{{- end }}
{{- if eq .role "shared" }}
{{- with .root.Values.shared }}
{{- if .passwordSecret.name }}
weft: {name: {{ quote .passwordSecret.name }}, files: {password_file: {{ quote .passwordSecret.key }}}}
{{- end }}
{{- if .aclSecret.name }}
weft-acl: {name: {{ quote .aclSecret.name }}, files: {acl_file: {{ quote .aclSecret.key }}}}
{{- end }}
{{- if .caSecret.name }}
weft-ca: {name: {{ quote .caSecret.name }}, files: {tls_ca_cert_file: {{ quote .caSecret.key }}}}
{{- end }}
{{- if .certificateSecret.name }}
weft-tls: {name: {{ quote .certificateSecret.name }}, files: {tls_cert_file: tls.crt, tls_key_file: tls.key}}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings of a role, in the form of proxy.yaml. */}}
{{- define "weft.settings" -}}
{{- $values := .root.Values }}
{{- $settings := deepCopy $values.config }}
{{- $upstream := $settings.upstream | default dict }}
{{- range $volume, $secret := include "weft.secrets" . | fromYaml }}
  {{- $section := hasKey $secret "upstream" | ternary $upstream $settings }}
  {{- range $setting, $key := $secret.files }}
    {{- $_ := set $section $setting (printf "/secrets/%s/%s" $volume $key) }}
  {{- end }}
{{- end }}
{{- if and $settings.topology (or $upstream.tls_ca_cert_file $upstream.tls_cert_file) }}
  {{- $_ := set $upstream "tls" true }}
{{- end }}
{{- $_ := set $settings "upstream" $upstream }}
{{- if ne .role "backup" }}
  {{- /* This is a setting and not an argument, so that `weft doctor` in the same container finds the port. */}}
  {{- $_ := set $settings "admin" (printf "%s:9380" (include "weft.host" .root)) }}
{{- end }}
{{- if eq .role "shared" }}
  {{- $_ := set $settings "workers" $values.shared.workers }}
  {{- $_ := set $settings "shutdown_delay_ms" (mul $values.shared.shutdownDelaySeconds 1000) }}
  {{- if and $settings.tls_cert_file (not $settings.tls_ca_cert_file) (not (hasKey $settings "tls_auth_clients")) }}
    {{- $_ := set $settings "tls_auth_clients" "no" }}
  {{- end }}
{{- else if eq .role "sidecar" }}
  {{- $_ := set $settings "workers" $values.sidecar.workers }}
{{- end }}
{{- toYaml $settings }}
{{- end }}

{{/* The data of the ConfigMap. */}}
{{- define "weft.files" -}}
{{- if .Values.config.topology }}
{{- range list "shared" "sidecar" "backup" }}
{{ . }}.yaml: |
  {{- include "weft.settings" (dict "root" $ "role" .) | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* The entries of `env` for the setting or section at `path`, a list of keys. */}}
{{- define "weft.variables" -}}
{{- if and (kindIs "map" .value) (lt (len .path) 2) }}
  {{- range $key, $value := .value }}
    {{- include "weft.variables" (dict "path" (append $.path $key) "value" $value) }}
  {{- end }}
{{- else if or (kindIs "map" .value) (kindIs "slice" .value) }}
  {{- if .value }}
    {{- fail (printf "config.%s needs config.topology" (join "." .path)) }}
  {{- end }}
{{- else if not (kindIs "invalid" .value) }}
{{- /* `quote` alone would write a large number with an exponent. */}}
- {name: WEFT_{{ join "_" .path | upper }}, value: {{ kindIs "string" .value | ternary .value (toJson .value) | quote }}}
{{- end }}
{{- end }}

{{/* Rejects values with which weft would not start, would ignore a setting, or would have a password in its manifest. */}}
{{- define "weft.validate" -}}
{{- $values := .Values }}
{{- $replacements := dict "listen" "shared.service" "admin" "bindAddress" "workers" "shared.workers or sidecar.workers"
      "shutdown_delay_ms" "shared.shutdownDelaySeconds" "password" "shared.passwordSecret" }}
{{- range $key, $replacement := $replacements }}
  {{- if hasKey $values.config $key }}
    {{- fail (printf "the chart sets config.%s; use %s" $key $replacement) }}
  {{- end }}
{{- end }}
{{- $url := $values.upstream.url | default "" }}
{{- $logins := regexReplaceAll "[a-z]+://" $url "" }}
{{- if or (regexMatch ":[^,]*@" $logins) ($values.config.upstream).password }}
  {{- fail "put the password of the shards into a Secret, and name it in upstream.passwordSecret" }}
{{- end }}
{{- if not $values.config.topology }}
  {{- if not (or $url $values.extraEnv $values.extraEnvFrom) }}
    {{- fail "set upstream.url or config.topology" }}
  {{- end }}
  {{- $hasTls := or $values.upstream.caSecret.name $values.upstream.certificateSecret.name }}
  {{- if and $hasTls (regexMatch "^(redis|valkey)://" $url) }}
    {{- fail "for TLS, upstream.url must begin with rediss://" }}
  {{- end }}
{{- else if regexMatch "(rediss|valkeys)://|@" $url }}
  {{- fail "config.topology replaces upstream.url: remove the URL, and set config.upstream.tls or config.upstream.username instead" }}
{{- end }}
{{- with $values.shared }}
  {{- if and .enabled (not .passwordSecret.name) (not .aclSecret.name) }}
    {{- fail "clients must log in: set shared.passwordSecret or shared.aclSecret" }}
  {{- end }}
  {{- if and .caSecret.name (not .certificateSecret.name) }}
    {{- fail "shared.caSecret needs shared.certificateSecret" }}
  {{- end }}
{{- end }}
{{- end }}
