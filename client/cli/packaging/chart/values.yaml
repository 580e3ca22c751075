# docs/operating/kubernetes.md explains the chart.

image:
  # Where you have pushed the result of `build-image`.
  repository: localhost/weft
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# A Secret of your own, with the keys join, gateway, admin and backup-key. Each is 32 or more random characters.
# Default: the chart makes one, which it cannot keep under `helm template`.
existingSecret: ""
clusterDomain: cluster.local

node:
  # Raise it at any time. Before you lower it, drain the last nodes.
  replicas: 3
  # Kubernetes refuses to change these two later.
  storageClass: ""
  size: 100Gi
  # One node on each host. Turn it off only for a trial.
  antiAffinity: true
  # Lets an upgrade restart the nodes although one is not ready, which can cost the quorum for a while.
  upgradeUnready: false
  # Settings of docs/reference/settings.md, such as `repair_after_s: 30min` or `raft.heartbeat_ms: 200`.
  # In --set, write such a dot as `\.`.
  settings: {}
  # Caches are sized by the limit.
  resources:
    requests: { cpu: 500m, memory: 1Gi }
    limits: { memory: 4Gi }
  nodeSelector: {}
  tolerations: []

gateway:
  replicas: 2
  serviceType: ClusterIP
  # "[::]" in a cluster without IPv4.
  listen: 0.0.0.0
  # Further names or IPv4 addresses by which people reach it, for the certificate and the console.
  hosts: []
  # A Secret of type kubernetes.io/tls. Default: the chart makes one, with a CA of its own.
  tlsSecret: ""
  # It has the keys of pods' tokens.
  kubernetesApi: https://kubernetes.default.svc
  # Further options of `weft gateway`, such as those of single sign-on.
  args: []
  # A Secret whose keys appear as files in /etc/weft/extra, for those options.
  extraSecret: ""
  resources:
    requests: { cpu: 250m, memory: 512Mi }
    limits: { memory: 2Gi }
  nodeSelector: {}
  tolerations: []

backup:
  enabled: true
  schedule: "17 3 * * *"
  # s3://, gs:// or az://. Default: a volume in this Kubernetes cluster, which does not survive the loss of that.
  repository: ""
  # A Secret with the store's variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  # Of that volume.
  storageClass: ""
  size: 100Gi
  # Options of `weft backup prune`. Empty keeps all backups.
  keep: --keep-daily 7 --keep-weekly 8
  # A backup to restore into a new installation; `list` only logs their ids. Gateways and backups wait until you clear it.
  restore: ""
  resources:
    requests: { cpu: 100m, memory: 256Mi }
  nodeSelector: {}
  tolerations: []

monitoring:
  # Of the PrometheusRule and the PodMonitor, by which a Prometheus selects them.
  labels: {}
