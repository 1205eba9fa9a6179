# docs/install/kubernetes.md explains these values. Unknown keys are refused.

# The image that packaging/container/Dockerfile makes
image: biha
# For a private registry, such as [{name: registry}]
imagePullSecrets: []
# 3 or 5. To have fewer nodes, remove them from the cluster first.
replicas: 3

# The superuser's password, in quotes, or the name of a Secret that has it as "password"
password: ""
existingSecret: ""
tls:
  # A Secret with tls.crt and tls.key, signed with RSA or ECDSA. It is mounted at /tls.
  secretName: ""
# All pg_hba.conf rules for clients on the network, such as ["hostssl shop app all scram-sha-256"]. Other clients are rejected.
# [] removes the rules, so that every role with a password can log in. null leaves the cluster's rules as they are.
pgHba: null

# async, node or site, optionally followed by ",continue". Empty leaves the cluster's level as it is; a new cluster has node,continue.
# A change restarts the pods one at a time.
durability: ""
# Settings of PostgreSQL, such as shared_buffers: 1GB
settings: {}
# Further variables of docs/install/containers.md, such as BIHA_REJOIN: "on"
# In settings and variables, Kubernetes replaces $(NAME) with that variable's value, and $$ with $. Write $$$$ for $$.
variables: {}
# Files that run once, when the cluster is created, such as 1-shop.sql: CREATE DATABASE shop
initScripts: {}

# WAL archiving and full backups with pgBackRest, to an S3-compatible store. An empty bucket turns them off.
backup:
  bucket: ""
  # HOST or HOST:PORT, which must offer HTTPS
  endpoint: ""
  region: us-east-1
  # The directory in the bucket, which no other cluster may use. Empty is /NAMESPACE/RELEASE.
  path: ""
  # A Secret with "accessKey" and "secretKey". Without it, choose repo1-s3-key-type in the options.
  secretName: ""
  # A backup is due at this time (UTC), and every so many minutes before and after it.
  at: "01:00"
  intervalMinutes: 1440
  # true creates the cluster from the newest backup if no pod has data.
  restore: false
  # Further options of pgBackRest, such as repo1-s3-uri-style: path. Two full backups are kept by default.
  options: {}
  resources:
    requests: {cpu: 10m, memory: 64Mi}

podAnnotations: {}
# For the Services RELEASE-rw and RELEASE-ro
serviceAnnotations: {}
# A PodMonitor for the Prometheus Operator, with the labels by which Prometheus selects it
podMonitor:
  enabled: false
  labels: {}

storage:
  size: 10Gi
  # Empty is the default of the cluster.
  storageClassName: ""
# The following have the same form as in a Pod.
resources:
  requests: {cpu: 250m, memory: 512Mi}
extraVolumes: []
extraVolumeMounts: []
nodeSelector: {}
tolerations: []

# true starts pods without a server, in which you can restore or clone a data directory.
idle: false
