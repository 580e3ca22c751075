{{/* The prefix of all names. A CronJob's may have 52 characters, and a service's must begin with a letter. */}}
{{- define "weft.name" -}}
{{- $name := ternary .Release.Name (printf "weft-%s" .Release.Name) (hasPrefix "weft" .Release.Name) -}}
{{- if or (gt (len $name) 40) (contains "." $name) }}{{ fail "the release's name must have at most 35 characters, and no dot" }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* They never change, because selectors and claims have them. */}}
{{- define "weft.labels" -}}
app.kubernetes.io/name: weft
app.kubernetes.io/instance: {{ include "weft.name" . }}
{{- end }}

{{- define "weft.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "weft.secret" -}}
{{ .Values.existingSecret | default (printf "%s-secrets" (include "weft.name" .)) }}
{{- end }}

{{/* The names of the gateways' service, as JSON. */}}
{{- define "weft.gatewayHosts" -}}
{{- $service := printf "%s-gateway" (include "weft.name" .) -}}
{{- $inNamespace := printf "%s.%s" $service .Release.Namespace -}}
{{- $inside := list $service $inNamespace (printf "%s.svc" $inNamespace) (printf "%s.%s" $service (include "weft.domain" .)) -}}
{{ concat $inside (list "localhost") (.Values.gateway.hosts | default list) | toJson }}
{{- end }}

{{/* What every pod has: it meets the Pod Security Standard `restricted`. */}}
{{- define "weft.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{/* What every container has. */}}
{{- define "weft.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}
