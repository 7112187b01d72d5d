# docs/set-up/helm.md is the guide. Every Secret that is named here must be in the release's namespace.

# The number of members: 1, 3 or 5, or 2 with a witness. On Postgres, any number of servers. Change it with helm, not with kubectl scale.
replicas: 3

image:
  # Without a registry, keelson/etcd is never pulled, whatever pullPolicy says. Load it on each node, or name your registry.
  repository: keelson/etcd
  # If empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# The name of the Service, and the prefix of all other names. If empty: RELEASE-keelson, or the release's name if that contains "keelson".
# It cannot change later, and neither can clusterDomain.
fullnameOverride: ""
clusterDomain: cluster.local

# The volume of each member. Keep room for the store, a snapshot of it, and the data that a removed member sets aside.
persistence:
  size: 8Gi
  # If empty: global.storageClass, global.defaultStorageClass, or the default class.
  storageClass: ""

# With a Secret, the chart runs a Deployment of equal servers on Postgres, without volumes. CloudNativePG's CLUSTER-app works as it is.
postgres:
  existingSecret: ""
  # The key that has the database's URL.
  key: uri
  # The schema. Each store in a database needs its own.
  schema: keelson

# TLS between members. It cannot be turned on or off later. The chart makes the certificate, unless you set existingSecret or issuerRef.
peerTLS:
  enabled: true
  # A Secret with tls.crt, tls.key and ca.crt. The certificate needs the usages serverAuth and clientAuth, and the name
  # *.NAME-headless.NAMESPACE.svc.cluster.local.
  existingSecret: ""
  # An issuer of cert-manager that fills ca.crt, as in {name: my-ca, kind: ClusterIssuer}.
  issuerRef: {}

# TLS for clients. The chart makes the certificates, unless you set existingSecret or issuerRef.
clientTLS:
  enabled: false
  # A Secret with tls.crt, tls.key and ca.crt. The certificate needs both usages, the name above, and NAME.NAMESPACE.svc.cluster.local.
  existingSecret: ""
  issuerRef: {}
  # More host names for the certificate.
  extraNames: []
  # Let in only clients with a certificate of the same authority. Its common name is then the client's user.
  requireCertificate: false

# With a Secret, a new store gets the user root with this password, and authentication is on.
auth:
  existingSecret: ""
  key: password

# A bucket or a claim turns the continuous backup on.
backup:
  s3:
    bucket: ""
    # Give each release its own. A new release restores the backup that it finds there.
    # If empty: NAMESPACE/NAME.
    prefix: ""
    # Amazon's if empty.
    endpoint: ""
    region: ""
    # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. If empty: the role of serviceAccountName, or of the node.
    existingSecret: ""
  # A claim that all pods can mount. The backup is in its folder NAME.
  existingClaim: ""
  # A whole number with one unit, from 10ms to 1h.
  interval: 5s
  keepFor: 30d
  # Come back from the backup if all data are lost.
  restoreIfEmpty: true
  # Public keys of age, which encrypt the backup.
  recipients: []
  # A Secret with the secret key of age under the key "identity". restoreIfEmpty needs it for an encrypted backup.
  identitySecret: ""

# Two members need a bucket or a claim, so that either can go on without the other. It must not depend on their nodes.
# The backup's bucket or claim will do, and many releases can share one.
witness:
  # The endpoint, the region and the Secret are those in backup.s3, even without a backup.
  s3:
    bucket: ""
    # If empty: NAMESPACE/NAME.
    prefix: ""
  # A ReadWriteMany claim. The records are in its folder witness-v1.
  existingClaim: ""

# With a URL, the chart starts no server. It only copies that etcd into the first member's volume. It logs in as root if auth is set.
migrate:
  from: ""
  # A Secret with ca.crt, tls.crt and tls.key for an https URL.
  tlsSecret: ""
  # Copy although something is lost, such as the writes that the source takes meanwhile.
  acceptLoss: false

# With "snapshot" or "to", the chart starts no server. It only restores into the first member's volume. Then upgrade without these values.
# The restore uses backup.s3's endpoint, region and Secret, backup.identitySecret, extraEnv and the extra volumes.
restore:
  # A snapshot of Keelson or etcd: s3://BUCKET/KEY, or a path in existingClaim.
  snapshot: ""
  existingClaim: ""
  # A moment of the continuous backup: latest, a revision, a time in UTC ("yesterday 14:02"), or how long ago (1d).
  to: ""
  # The backup of another release: its prefix in backup.s3.bucket, or its folder in backup.existingClaim. If empty: this release's.
  from: ""
  # More flags for the command, as in --timeline=ID.
  extraArgs: []

# The first two need the Prometheus Operator. The dashboard is a ConfigMap for Grafana's sidecar.
monitoring:
  serviceMonitor: false
  # The alerts select the ServiceMonitor's job.
  prometheusRule: false
  dashboard: false
  # Labels for these three objects.
  labels: {}

service:
  type: ClusterIP
  annotations: {}

# The server keeps Go's memory below 80 % of limits.memory. GOMEMLIMIT in extraEnv overrides that.
resources:
  requests:
    cpu: 100m
    memory: 256Mi

# "required" never puts two servers on one node. "preferred" does so if there is no other node.
spreadOverNodes: preferred
# Allow only one voluntary eviction at a time.
disruptionBudget: true
# How long a hook tries to set the cluster's size. Keep it below helm's --timeout.
resizeTimeoutSeconds: 240

# More flags for the servers, as in --auto-compaction-retention=1h. They are taken as they are: $(VARIABLE) is not replaced.
extraArgs: []

# These go into the servers' pods as Kubernetes defines them.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
affinity: {}
topologySpreadConstraints: []

# These also go into the pods of hooks and tests.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# An account of your own, for a cloud's role. The pods need no rights in the cluster's API, and get no token for it.
serviceAccountName: ""
# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65534
  runAsGroup: 65534
  fsGroup: 65534
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
