# Explained in docs/how-to/kubernetes.md.

# Required: the image that `make packages` builds, in your registry.
image: ""
imagePullSecrets: []

# 3 or 5. It cannot be changed after the installation.
nodes: 3

# Pod -> member id, for each pod that was added to the group again after it lost its volume.
memberIds: {}

# Required: a Secret with ca.pem, POD.pem and POD.key for each pod, and the files that `config` names.
secretName: ""

# primacy.toml. The chart adds the names, addresses and certificates of the nodes.
config: |
  [mysql]
  user = "primacy"
  password_file = "password"
  reader_user = "primacy_reader"
  reader_password_file = "reader_password"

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
