{{- include "weft.defaults" . }}
{{- if .Values.shared.enabled }}
{{- $shared := .Values.shared }}
{{- $host := include "weft.host" . }}
{{- $prefix := empty $shared.certificateSecret.name | ternary "" "tls:" }}
{{- $args := list "--listen" (printf "%s%s:6380" $prefix $host) }}
{{- $role := dict "root" . "role" "shared" "args" $args }}
{{- $selector := include "weft.selectorLabels" . }}
{{- $labels := merge (fromYaml $selector) (include "weft.podLabels" . | fromYaml) $shared.podLabels (include "weft.labels" . | fromYaml) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "weft.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "weft.labels" . | nindent 4 }}
spec:
  replicas: {{ $shared.replicas }}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- toYaml $labels | nindent 8 }}
      annotations:
        {{- merge (include "weft.podAnnotations" . | fromYaml) $shared.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "weft.pod" $role | nindent 6 }}
      # The shutdown delay, and 30 s for the requests that weft has read.
      terminationGracePeriodSeconds: {{ add $shared.shutdownDelaySeconds 30 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- $selector | nindent 14 }}
      containers:
        - name: weft
          {{- include "weft.container" $role | nindent 10 }}
          ports:
            - {name: redis, containerPort: 6380}
            - {name: weft-admin, containerPort: 9380}
          {{- include "weft.readinessProbe" . | nindent 10 }}
          {{- include "weft.livenessProbe" . | nindent 10 }}
      volumes:
        {{- include "weft.volumes" $role | trim | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "weft.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "weft.labels" . | nindent 4 }}
  {{- with $shared.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $shared.service.type }}
  selector:
    {{- $selector | nindent 4 }}
  ports:
    - {name: redis, port: {{ $shared.service.port }}, targetPort: redis}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "weft.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "weft.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # No weft is ready while Redis is down, which must not block the drain of a node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
{{- end }}
