{{- $name := include "weft.name" . }}
{{- $listen := .Values.gateway.listen }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-gateway
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  type: {{ .Values.gateway.serviceType }}
  selector:
    {{- include "weft.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    - { name: api, port: 7470 }
    - { name: s3, port: 7480 }
    - { name: console, port: 7490 }
    - { name: kafka, port: 9093 }
---
# Kafka's clients need an address for each gateway.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-kafka
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "weft.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    - { name: kafka, port: 9093 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-gateway
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "weft.labels" . | nindent 6 }}
      app.kubernetes.io/component: gateway
---
# It needs no role: every service account may read the keys of the API server.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-gateway
  labels: {{- include "weft.labels" . | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-gateway
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-kafka
  # A gateway's user would make the cluster count as used, and a restore needs an empty one.
  replicas: {{ if .Values.backup.restore }}0{{ else }}{{ .Values.gateway.replicas }}{{ end }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "weft.labels" . | nindent 6 }}
      app.kubernetes.io/component: gateway
  template:
    metadata:
      labels:
        {{- include "weft.labels" . | nindent 8 }}
        app.kubernetes.io/component: gateway
      annotations:
        kubectl.kubernetes.io/default-container: gateway
    spec:
      {{- include "weft.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-gateway
      # A gateway takes up to 30 s to finish its requests.
      terminationGracePeriodSeconds: 60
      nodeSelector: {{ toJson .Values.gateway.nodeSelector }}
      tolerations: {{ toJson .Values.gateway.tolerations }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "weft.labels" . | nindent 14 }}
              app.kubernetes.io/component: gateway
      initContainers:
        - name: credential
          {{- include "weft.container" . | nindent 10 }}
          command: [weft, cluster, secret, redeem, /etc/weft/secrets/gateway, --timeout=1h]
          env: &variables
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: WEFT_CONNECT, valueFrom: { configMapKeyRef: { name: {{ $name }}-peers, key: WEFT_CONNECT } } }
            - { name: WEFT_CREDENTIAL, value: /tmp/credential }
            - { name: WEFT_CREDENTIAL_GROUP_READABLE, value: "true" }
          resources: {{ toJson .Values.gateway.resources }}
          volumeMounts:
            - { name: secrets, mountPath: /etc/weft/secrets, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      containers:
        - name: gateway
          {{- include "weft.container" . | nindent 10 }}
          command: [weft, gateway]
          args:
            - "--api={{ $listen }}:7470"
            - "--s3={{ $listen }}:7480"
            - "--ui={{ $listen }}:7490"
            - "--kafka={{ $listen }}:9093"
            - "--kafka-advertise=$(POD_NAME).{{ $name }}-kafka.{{ include "weft.domain" . }}:9093"
            - --tls-cert=/etc/weft/tls/tls.crt
            - --tls-key=/etc/weft/tls/tls.key
            {{- range include "weft.gatewayHosts" . | fromJsonArray }}
            - --ui-host={{ . }}
            {{- end }}
            {{- with .Values.gateway.kubernetesApi }}
            - {{ printf "--kubernetes-api=%s" . | quote }}
            {{- end }}
            {{- range .Values.gateway.args }}
            - {{ . | quote }}
            {{- end }}
          env: *variables
          ports:
            - { name: api, containerPort: 7470 }
            - { name: s3, containerPort: 7480 }
            - { name: console, containerPort: 7490 }
            - { name: kafka, containerPort: 9093 }
          livenessProbe:
            httpGet: { path: /.weft/live, port: s3, scheme: HTTPS }
            timeoutSeconds: 10
            failureThreshold: 12
          readinessProbe:
            httpGet: { path: /.weft/health, port: s3, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            # The service sends new connections for a moment longer.
            preStop: { exec: { command: [sleep, "5"] } }
          resources: {{ toJson .Values.gateway.resources }}
          volumeMounts:
            - { name: tls, mountPath: /etc/weft/tls, readOnly: true }
            - { name: tmp, mountPath: /tmp }
            {{- if .Values.gateway.extraSecret }}
            - { name: extra, mountPath: /etc/weft/extra, readOnly: true }
            {{- end }}
      volumes:
        - name: secrets
          secret:
            secretName: {{ include "weft.secret" . | quote }}
            defaultMode: 0440
            items: [{ key: gateway, path: gateway }]
        - name: tls
          secret:
            secretName: {{ .Values.gateway.tlsSecret | default (printf "%s-tls" $name) | quote }}
            defaultMode: 0440
            items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }]
        - name: tmp
          emptyDir: {}
        {{- with .Values.gateway.extraSecret }}
        - name: extra
          secret: { secretName: {{ . | quote }}, defaultMode: 0440 }
        {{- end }}
