{{- include "weft.defaults" . }}
{{- if and .Values.networkPolicy.enabled .Values.shared.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "weft.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "weft.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "weft.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- range $port, $peers := dict "6380" .Values.networkPolicy.clients "9380" .Values.networkPolicy.admin }}
    {{- /* A rule without peers would admit every source. */}}
    {{- if $peers }}
    - ports:
        - {port: {{ $port }}}
      from:
        {{- toYaml $peers | nindent 8 }}
    {{- end }}
    {{- end }}
{{- end }}
