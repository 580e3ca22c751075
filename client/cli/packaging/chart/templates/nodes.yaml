{{- define "weft.nodePod" -}}
{{- $name := include "weft.name" . -}}
{{- $domain := printf "%s-nodes.%s" $name (include "weft.domain" .) -}}
metadata:
  labels:
    {{- include "weft.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  {{- include "weft.pod" . | nindent 2 }}
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 60
  nodeSelector: {{ toJson .Values.node.nodeSelector }}
  tolerations: {{ toJson .Values.node.tolerations }}
  {{- if .Values.node.antiAffinity }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- include "weft.labels" . | nindent 14 }}
              app.kubernetes.io/component: node
  {{- end }}
  containers:
    - name: node
      {{- include "weft.container" . | nindent 6 }}
      command: [weft, node]
      args:
        - --create={{ $name }}
        - --join-secret-file=/etc/weft/secrets/join
        - --gateway-secret-file=/etc/weft/secrets/gateway
        - --admin-secret-file=/etc/weft/secrets/admin
      envFrom:
        - configMapRef: { name: {{ $name }}-peers }
      env:
        - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
        - { name: WEFT_NODE_ADVERTISE, value: "$(POD_NAME).{{ $domain }}:7400" }
        - { name: WEFT_NODE_LISTEN, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
        - { name: WEFT_NODE_HTTP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
        - { name: WEFT_NODE_LABELS_HOST, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        # The volume's root belongs to root, and a node must own its directory.
        - { name: WEFT_NODE_DATA, value: /var/lib/weft/data }
        {{- range $key, $value := .Values.node.settings }}
        - name: WEFT_NODE_{{ $key | replace "." "_" | upper }}
          value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}
        {{- end }}
      ports:
        - { name: grpc, containerPort: 7400 }
        - { name: metrics, containerPort: 7401 }
      # A node answers once it has opened its stores, which after a crash can take long.
      startupProbe:
        httpGet: { path: /livez, port: metrics }
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 1800
      livenessProbe:
        httpGet: { path: /livez, port: metrics }
        timeoutSeconds: 10
        failureThreshold: 12
      readinessProbe:
        httpGet: { path: /readyz, port: metrics }
        periodSeconds: 3
        timeoutSeconds: 5
      resources: {{ toJson .Values.node.resources }}
      volumeMounts:
        - { name: data, mountPath: /var/lib/weft }
        - { name: secrets, mountPath: /etc/weft/secrets, readOnly: true }
        - { name: tmp, mountPath: /tmp }
  volumes:
    - name: secrets
      secret: { secretName: {{ include "weft.secret" . | quote }}, defaultMode: 0440 }
    - name: tmp
      emptyDir: {}
{{- end }}

{{- $name := include "weft.name" . }}
{{- $domain := printf "%s-nodes.%s" $name (include "weft.domain" .) }}
{{- $peers := list }}
{{- range until (int .Values.node.replicas) }}
{{- $peers = append $peers (printf "%s-%d.%s:7400" $name . $domain) }}
{{- end }}
# Outside the pods' template, so that a further node restarts none.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-peers
  labels: {{- include "weft.labels" . | nindent 4 }}
data:
  WEFT_CONNECT: {{ join "," $peers | quote }}
  WEFT_NODE_PEERS: {{ join "," $peers | quote }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "weft.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
  ports:
    - { name: grpc, port: 7400 }
    - { name: metrics, port: 7401 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "weft.labels" . | nindent 6 }}
      app.kubernetes.io/component: node
---
{{- $pod := include "weft.nodePod" . }}
{{- $former := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $restarts := ne (dig "metadata" "annotations" "pod" "" $former) (sha256sum $pod) }}
{{- /* Kubernetes would stop the last pod without a look at the others. */}}
{{- if and $restarts (lt (dig "status" "readyReplicas" 0 $former | int) (dig "spec" "replicas" 0 $former | int)) }}
{{- if not .Values.node.upgradeUnready }}
{{- fail "a node is not ready, and this upgrade would stop another: wait, or set node.upgradeUnready if the upgrade is the repair" }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations: { pod: {{ sha256sum $pod | quote }} }
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.node.replicas }}
  # No node is ready without the others.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels:
      {{- include "weft.labels" . | nindent 6 }}
      app.kubernetes.io/component: node
  template: {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.node.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.node.size }} }
