{{- $name := include "weft.name" . }}
{{- $rules := .Files.Get "alerts.yml" | replace `job="weft"` (printf "job=%q" $name) }}
{{- if .Capabilities.APIVersions.Has "monitoring.coreos.com/v1" }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ merge (include "weft.labels" . | fromYaml) (.Values.monitoring.labels | default dict) | toJson }}
spec: {{- $rules | nindent 2 }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (include "weft.labels" . | fromYaml) (.Values.monitoring.labels | default dict) | toJson }}
spec:
  jobLabel: app.kubernetes.io/instance
  selector:
    matchLabels:
      {{- include "weft.labels" . | nindent 6 }}
      app.kubernetes.io/component: node
  podMetricsEndpoints:
    - port: metrics
{{- else }}
# For a Prometheus without its operator.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-alerts
  labels: {{- include "weft.labels" . | nindent 4 }}
data:
  alerts.yml: {{ $rules | quote }}
{{- end }}
