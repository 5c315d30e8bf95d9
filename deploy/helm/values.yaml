# Explained in docs/how-to/deploy.md#helm.

# Required: the image that `make packages` builds, in your registry.
image: ""
imagePullSecrets: []

# 3 or 5. It cannot be changed after the installation.
nodes: 3

# Pod -> member id, for each pod that was added to the group again after it lost its volume.
memberIds: {}

# Required: a Secret with ca.pem, POD.pem and POD.key for each pod, and the files that `config` names.
secretName: ""

# The MySQL servers, as HOST:PORT.
seeds: []

# primacy.toml. The chart adds the names, addresses and certificates of the nodes.
config: |
  [mysql]
  user = "primacy"
  password_file = "password"
  reader_user = "primacy_reader"
  reader_password_file = "reader_password"

# Each container mounts only the keys of the Secret that `config` names for its service. List further ones for
# recovery here: the passwords of upstreams (upstream-NAME), and the files that the scripts of hooks read.
recoveryFiles: []

# The label of Kubernetes nodes over whose values the pods are spread; empty = only one pod per host.
zoneLabel: topology.kubernetes.io/zone
nodeSelector: {}
tolerations: []
priorityClassName: ""
clusterDomain: cluster.local

storage:
  size: 2Gi
  # Empty = the default class. Its volumes must be block devices, not NFS.
  className: ""

# Of each of a pod's five containers. Set no limit for CPU: a throttled leader loses its lease.
resources:
  requests: {cpu: 100m, memory: 128Mi}

# HAProxy, behind Services that follow the primary and the replicas of each cluster.
router:
  # Names of clusters; empty = no routers. The Secret must have router.pem and router.key.
  # Append new names: the place in this list sets the ports of a cluster in the pods.
  clusters: []
  replicas: 2
  # HAProxy 2.6 or later, with Lua.
  image: haproxy:3.0
  # Highest lag of a replica to read from.
  maxLag: 10s
  # Of each pod, for all clusters together.
  maxConnections: 5000
  resources:
    requests: {cpu: 100m, memory: 64Mi}
