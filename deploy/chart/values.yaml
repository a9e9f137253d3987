image:
  # Required. Build the image from deploy/Containerfile, and push it to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Use an odd number. Before lowering it, remove the members: see deploy/README.md.
replicas: 3

# A Secret whose key `secret` holds the output of `quorate secret`, and `root-password` the password of the user root.
# By default, the chart generates one.
existingSecret: ""

# Lets every pod that reaches the client port read and change all data. By default, clients must log in.
allowAnonymous: false

# Host names besides those of the Services, for plaintext HTTP requests, such as for /metrics.
allowedHosts: []

clientTLS:
  # A Secret with tls.crt and tls.key. By default, clients are served without TLS.
  secretName: ""
  # Require client certificates issued by that Secret's ca.crt, in place of a login.
  requireCertificates: false

# Continuous backup: see docs/archive.md.
archive:
  # Such as s3://BUCKET/PREFIX?region=REGION. By default there is none.
  location: ""
  # A Secret whose keys become variables: QUORATE_ARCHIVE_KEY, and unless the service account has a role,
  # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secretName: ""
  # A Secret with the ca.crt of the endpoint, if no public CA has issued its certificate.
  caSecretName: ""

# An existing service account, such as one with a role for the archive's bucket.
serviceAccountName: ""

# Further flags for `quorate serve`, such as --quota-backend-bytes=1073741824.
extraArgs: []

storage:
  size: 8Gi
  # Defaults to the cluster's default class.
  className: ""

# The whole state is kept in memory, so a memory limit must be well above the state's size.
resources:
  requests:
    cpu: 100m
    memory: 128Mi

clusterDomain: cluster.local
# The address of the client and metrics listeners. Use "[::]" if pods have IPv6 addresses.
listenHost: 0.0.0.0

podAnnotations: {}
nodeSelector: {}
tolerations: []
# Replaces the default, which prefers a different machine for each pod.
affinity: {}
