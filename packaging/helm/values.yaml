# The image from scripts/package/image.sh, in a registry that the nodes can reach. Required.
image: ""
imagePullSecrets: []
clusterDomain: cluster.local

# Copies of each chunk in a new cluster. 'quarry pool set' changes that later.
replicas: 3

# For trials only: lets servers, and so the replicas of a chunk, share a node.
singleNode: false

# In `env`, a server's setting such as cache_mib is QUARRY_CACHE_MIB. An empty storageClass selects the default one.
metaserver:
  count: 3 # Cannot change after the installation.
  storageClass: ""
  size: 20Gi
  env: {}
  resources: {requests: {cpu: 100m, memory: 1Gi}}
  nodeSelector: {}
  tolerations: []

dataserver:
  count: 3
  storageClass: ""
  size: 100Gi
  env: {}
  resources: {requests: {cpu: 100m, memory: 512Mi}}
  nodeSelector: {}
  tolerations: []

# `args` are further flags of 'quarry gateway'. The Secret named by `secret` appears at /extra, for TLS keys or a keytab.
s3:
  count: 2
  args: []
  secret: ""
  resources: {}

hdfs:
  count: 0
  args: []
  secret: ""
  resources: {}

csi:
  enabled: true
  kubeletDir: /var/lib/kubelet
  # These three belong to the storage class, which has the name of the release.
  reclaimPolicy: Delete
  parameters: {}
  mountOptions: []
  # An empty image leaves the sidecar out. The snapshotter runs only where the VolumeSnapshot API is installed.
  sidecars:
    provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
    resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
    snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0
