# docs/set-up/helm.md is the guide. Every Secret that you name here must be in the release's namespace.
#
# As a subchart, the chart honors global.imageRegistry, global.imagePullSecrets, global.storageClass and global.defaultStorageClass.
# Set global.imageRegistry only to a registry that you control. In a public registry, someone else may own the name keelson/etcd.

# The number of members: 1, 3 or 5, or 2 if you also set witness. On Postgres, any number of servers.
# Change it with helm upgrade, not with kubectl scale.
replicas: 3

image:
  # The name keelson/etcd without a registry is never pulled, whatever pullPolicy says. Load the image on each node, or add your registry here.
  repository: keelson/etcd
  # If empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of image pull Secrets.
  pullSecrets: []

# The name of the Service, and the prefix of all other names. If empty: RELEASE-keelson, or the release's name if that contains "keelson".
# If a parent chart has several copies, at most one of them may leave this value empty.
# You cannot change fullnameOverride or clusterDomain after the installation.
fullnameOverride: ""
clusterDomain: cluster.local

# The volume of each member. It needs space for the data, a snapshot of the data, and the old copy that a member keeps when it rejoins.
persistence:
  size: 8Gi
  # If empty: global.storageClass, global.defaultStorageClass, or the default class.
  # If you change a global class later, helm upgrade keeps the old class. Argo CD tries to apply the new class, so with Argo CD you must
  # first run: kubectl delete statefulset NAME --cascade=orphan
  storageClass: ""

# Set existingSecret to keep the data in Postgres. The chart then runs a Deployment without volumes.
# CloudNativePG's Secret CLUSTER-app works unchanged. docs/set-up/postgres.md explains how to make the database highly available.
postgres:
  existingSecret: ""
  # The key in the Secret that contains the database's URL.
  key: uri
  # The Postgres schema. Releases that share a database need different schemas.
  schema: keelson

# TLS between members. You cannot turn it on or off after the installation.
# The chart generates a certificate that is valid for ten years, unless you set existingSecret or issuerRef.
# If you set them, use separate CAs for members and clients. With a shared CA, only one check keeps a client off the peer port:
# the certificate must be valid for a member's host name.
# To rotate a CA, first put both the old and the new CA into ca.crt. Then replace the certificates.
peerTLS:
  enabled: true
  # A Secret with tls.crt, tls.key and ca.crt. The certificate needs the usages serverAuth and clientAuth, and the name
  # *.NAME-headless.NAMESPACE.svc.cluster.local.
  existingSecret: ""
  # A cert-manager issuer that also provides ca.crt, for example {name: my-ca, kind: ClusterIssuer}.
  issuerRef: {}

# TLS for clients. The chart generates certificates that are valid for ten years, unless you set existingSecret or issuerRef.
# By default, clients need TLS and a certificate, unless you set auth or allowOpenAccess.
clientTLS:
  # If not set: true if clients need a certificate.
  # enabled: true
  # A Secret with tls.crt, tls.key and ca.crt. The certificate needs the usages serverAuth and clientAuth, and the names
  # *.NAME-headless.NAMESPACE.svc.cluster.local and NAME.NAMESPACE.svc.cluster.local.
  existingSecret: ""
  issuerRef: {}
  # Additional host names for the server certificate.
  extraNames: []
  # Accept only clients with a certificate from the CA in ca.crt. The certificate's common name is the client's user name.
  # If not set: true, unless you set auth or allowOpenAccess.
  # requireCertificate: true

# Allow a release that every pod can read and write: one with neither client certificates nor auth, or one without peerTLS.
allowOpenAccess: false

# Set existingSecret to turn on authentication. The servers then create the user root, with the password from that Secret.
# Changing the Secret later does not change the password. Run "etcdctl user passwd root", and then update the Secret too, because
# the chart's hooks log in with it. To turn authentication off, run "etcdctl auth disable" first, and then remove these values.
auth:
  existingSecret: ""
  key: password

# Set s3.bucket or existingClaim to turn on the continuous backup.
backup:
  s3:
    bucket: ""
    # Give each release its own prefix, because a new release restores any backup that it finds there.
    # If empty: NAMESPACE/NAME. Releases in different Kubernetes clusters can have the same default.
    prefix: ""
    # The URL of the S3 service. If empty: Amazon S3.
    endpoint: ""
    region: ""
    # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. If empty: the IAM role of serviceAccountName, or of the node.
    existingSecret: ""
  # A PVC that all pods can mount. The backup goes into the directory NAME on that volume.
  existingClaim: ""
  # How often changes are uploaded: a whole number with one unit, from 10ms to 1h.
  interval: 5s
  # The backup's retention.
  keepFor: 30d
  # Restore the backup automatically if all data is lost.
  restoreIfEmpty: true
  # To encrypt the backup, list age public keys here.
  recipients: []
  # A Secret with the age secret key under the key "identity". restoreIfEmpty and the restore values need it to read an encrypted backup.
  identitySecret: ""

# With replicas: 2, you need a witness: a bucket or a PVC that decides which member takes over when the two cannot reach each other.
# It must not depend on the members' nodes. You can use the backup's bucket or PVC, and many releases can share one witness.
witness:
  # The endpoint, the region and the credentials come from backup.s3, even if the release has no backup.
  # The chart creates no NetworkPolicy. If you have your own, it must allow the pods to reach the bucket.
  s3:
    bucket: ""
    # If empty: NAMESPACE/NAME.
    prefix: ""
  # A ReadWriteMany PVC. The witness uses the directory witness-v1 on that volume. No pod can start while the volume is unavailable.
  existingClaim: ""

# Set "from" to the URL of a running etcd to copy its data. The chart then starts no server, and only runs a Job that copies the data into
# the first member's volume. The Job logs in as root if auth is set. To start the servers afterward, upgrade without "from".
migrate:
  from: ""
  # A Secret with ca.crt, tls.crt and tls.key for an https URL.
  tlsSecret: ""
  # Finish the copy even if it loses something, such as writes that the source accepts during the copy.
  acceptLoss: false

# Set "snapshot" or "to" to restore data. The chart then starts no server, and only runs a Job that restores into the first member's volume.
# To start the servers afterward, upgrade without these values.
# The restore uses backup.s3's endpoint, region and Secret, backup.identitySecret, extraEnv and the extra volumes.
restore:
  # A snapshot of Keelson or etcd: s3://BUCKET/KEY, or a path in existingClaim.
  snapshot: ""
  existingClaim: ""
  # A point in time in the continuous backup: latest, a revision, a time in UTC ("yesterday 14:02"), or how long ago (1d).
  to: ""
  # To restore another release's backup: its prefix in backup.s3.bucket, or its directory in backup.existingClaim.
  # If empty: this release's own backup.
  from: ""
  # Additional flags for keelson restore, such as --timeline=ID or --new-revision=N.
  extraArgs: []

# serviceMonitor and prometheusRule need the Prometheus Operator. The dashboard is a ConfigMap for Grafana's sidecar.
monitoring:
  serviceMonitor: false
  # Alerting rules. They need serviceMonitor, because they select its job label.
  prometheusRule: false
  dashboard: false
  # Labels for the ServiceMonitor, the PrometheusRule and the dashboard's ConfigMap.
  labels: {}

service:
  type: ClusterIP
  annotations: {}

# The server sets Go's memory limit to 80% of limits.memory. To override that, set GOMEMLIMIT in extraEnv.
resources:
  requests:
    cpu: 100m
    memory: 256Mi

# "required" never puts two servers on one node. "preferred" lets servers share a node if no other node is available.
spreadOverNodes: preferred
# Create a PodDisruptionBudget that allows only one voluntary eviction at a time.
disruptionBudget: true
# How long the chart's hooks try to resize the cluster. Keep it below helm's --timeout.
resizeTimeoutSeconds: 240

# Additional flags for the servers, such as --auto-compaction-retention=1h. They are passed literally: $(VARIABLE) is not expanded.
extraArgs: []

# The next five values are copied into the servers' pod spec, and use the usual Kubernetes format.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
affinity: {}
topologySpreadConstraints: []

# The remaining values apply to the servers' pods, and also to the pods of hooks and tests.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# An existing ServiceAccount, for example to use a cloud IAM role. The pods need no permissions in the Kubernetes API, and get no API token.
serviceAccountName: ""
# With these defaults, the pods meet the restricted Pod Security Standard.
# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65534
  runAsGroup: 65534
  fsGroup: 65534
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
