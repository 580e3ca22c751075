{{/* The pod of a job that runs `.script` on the repository. */}}
{{- define "weft.backupPod" -}}
{{- $name := include "weft.name" .root -}}
{{- $backup := .root.Values.backup -}}
metadata:
  labels:
    {{- include "weft.labels" .root | nindent 4 }}
    app.kubernetes.io/component: backup
spec:
  {{- include "weft.pod" .root | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  nodeSelector: {{ toJson $backup.nodeSelector }}
  tolerations: {{ toJson $backup.tolerations }}
  containers:
    - name: backup
      {{- include "weft.container" .root | nindent 6 }}
      command: [sh, -c, {{ .script | quote }}]
      {{- with $backup.credentialsSecret }}
      envFrom:
        - secretRef: { name: {{ . | quote }} }
      {{- end }}
      env:
        - { name: WEFT_CONNECT, valueFrom: { configMapKeyRef: { name: {{ $name }}-peers, key: WEFT_CONNECT } } }
        - { name: WEFT_CREDENTIAL, value: /tmp/credential }
        - { name: WEFT_BACKUP_KEY_FILE, value: /etc/weft/secrets/backup-key }
        - { name: REPOSITORY, value: {{ $backup.repository | default "/backup/repository" | quote }} }
        - { name: KEEP, value: {{ $backup.keep | default "" | quote }} }
      resources: {{ toJson $backup.resources }}
      volumeMounts:
        - { name: secrets, mountPath: /etc/weft/secrets, readOnly: true }
        - { name: tmp, mountPath: /tmp }
        {{- if not $backup.repository }}
        - { name: repository, mountPath: /backup }
        {{- end }}
  volumes:
    - name: secrets
      secret:
        secretName: {{ include "weft.secret" .root | quote }}
        defaultMode: 0440
        items: [{ key: admin, path: admin }, { key: backup-key, path: backup-key }]
    - name: tmp
      emptyDir: {}
    {{- if not $backup.repository }}
    - name: repository
      persistentVolumeClaim: { claimName: {{ $name }}-backup }
    {{- end }}
{{- end }}

{{- define "weft.backupScript" -}}
weft cluster secret redeem /etc/weft/secrets/admin --timeout 10m || exit
prune() { [ -z "$KEEP" ] || weft backup prune "$REPOSITORY" $KEEP; }
# An interrupted prune, or a full store, would make every backup fail.
prune
# Damage, which is code 3, stops no later step.
weft backup create "$REPOSITORY"; created=$?
[ $created = 0 ] || [ $created = 3 ] || exit $created
weft backup verify "$REPOSITORY" --share 1/30; verified=$?
[ $verified = 0 ] || [ $verified = 3 ] || exit $verified
prune && [ $created$verified = 00 ]
{{- end }}

{{/* There is no `latest`: after the loss of all disks, that may be of the empty cluster which the pods then created. */}}
{{- define "weft.restoreScript" -}}
weft backup list "$REPOSITORY" || exit
{{- if ne . "list" }}
weft cluster secret redeem /etc/weft/secrets/admin --timeout 10m && weft cluster wait --timeout 10m &&
    weft backup restore "$REPOSITORY" {{ . }}
{{- end }}
{{- end }}

{{- $restore := .Values.backup.restore }}
{{- if or .Values.backup.enabled $restore }}
{{- $name := include "weft.name" . }}
{{- $script := `weft backup init "$REPOSITORY" --if-not-exists` }}
{{- with $restore }}{{ $script = include "weft.restoreScript" . }}{{ end }}
{{- $once := include "weft.backupPod" (dict "root" . "script" $script) }}
# The CronJob makes no repository, so that one which has vanished is an error. A job cannot change, hence the hash.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ if $restore }}restore{{ else }}backup-init{{ end }}-{{ $once | sha256sum | trunc 6 }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  template: {{- $once | nindent 4 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  suspend: {{ not (empty $restore) }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 4
      activeDeadlineSeconds: 82800
      template: {{- include "weft.backupPod" (dict "root" . "script" (include "weft.backupScript" .)) | nindent 8 }}
{{- if not .Values.backup.repository }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backup
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations: { helm.sh/resource-policy: keep }
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.storageClass }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources:
    requests: { storage: {{ .Values.backup.size }} }
{{- end }}
{{- end }}
