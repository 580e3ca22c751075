{{- $name := include "weft.name" . }}
{{- if not .Values.existingSecret }}
{{- $former := dig "data" dict (lookup "v1" "Secret" .Release.Namespace (include "weft.secret" .)) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "weft.secret" . }}
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations: { helm.sh/resource-policy: keep }
# `helm template` cannot read the former values, and must not replace the backups' key.
immutable: true
data:
  {{- range list "join" "gateway" "admin" "backup-key" }}
  {{ . }}: {{ get $former . | default (randAlphaNum 48 | b64enc) | quote }}
  {{- end }}
{{- end }}

{{- if not .Values.gateway.tlsSecret }}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (printf "%s-tls" $name) }}
{{- $former := dig "data" dict $secret }}
{{- $hosts := include "weft.gatewayHosts" . | fromJsonArray }}
{{- $hosts = append $hosts (printf "*.%s-kafka.%s" $name (include "weft.domain" .)) }}

{{- $ca := dict }}
{{- if hasKey $former "ca.key" }}
{{- $ca = buildCustomCert (get $former "ca.crt") (get $former "ca.key") }}
{{- else }}
{{- $ca = genCA (printf "%s gateways" $name) 3650 }}
{{- end }}

{{- $own := dict }}
{{- if eq (dig "metadata" "annotations" "hosts" "" $secret) (join "," $hosts) }}
{{- $own = buildCustomCert (get $former "tls.crt") (get $former "tls.key") }}
{{- else }}
{{- $addresses := list "127.0.0.1" }}
{{- range $hosts }}{{ if regexMatch `^(\d+\.){3}\d+$` . }}{{ $addresses = append $addresses . }}{{ end }}{{ end }}
{{- $own = genSignedCert (first $hosts) $addresses $hosts 3650 $ca }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-tls
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    hosts: {{ join "," $hosts | quote }}
data:
  ca.crt: {{ $ca.Cert | b64enc }}
  ca.key: {{ $ca.Key | b64enc }}
  tls.crt: {{ $own.Cert | b64enc }}
  tls.key: {{ $own.Key | b64enc }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-ca
  labels: {{- include "weft.labels" . | nindent 4 }}
data:
  ca.crt: {{ $ca.Cert | quote }}
{{- end }}
