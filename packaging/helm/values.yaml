# The image from scripts/package/image.sh, in a registry that the nodes can reach. Required.
image: ""
imagePullSecrets: []
clusterDomain: cluster.local

# Copies of each chunk in a new cluster. 'quarry pool set' changes that later.
replicas: 3

# For trials only: lets servers, and so the replicas of a chunk, share a node.
singleNode: false

# With false, an operation restarts servers although others are down, which can cause an outage.
waitForRedundancy: true

# Of all pods. On OpenShift, set the three ids to null. Change runAsUser only together with fsGroup.
podSecurityContext: {runAsNonRoot: true, runAsUser: 10000, runAsGroup: 10000, fsGroup: 10000, fsGroupChangePolicy: OnRootMismatch}

# Every component below accepts priorityClassName, resources, nodeSelector, tolerations and env. In `env`, a server's
# setting such as cache_mib is QUARRY_CACHE_MIB, and a value may be a source such as {secretKeyRef: {name: n, key: k}}.

# An empty storageClass selects the default one.
metaserver:
  count: 3 # Cannot change after the installation.
  storageClass: ""
  size: 20Gi
  checkpoints: {} # A shared volume for /checkpoints, such as {nfs: {server: filer, path: /quarry}}.
  env: {}
  resources: {requests: {cpu: 100m, memory: 1Gi}} # The caches are sized by the memory request.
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

# The jobs that maintain the Secrets. By default they run on the metaservers' nodes.
jobs: {}

csi:
  enabled: true
  kubeletDir: /var/lib/kubelet
  # These three belong to the storage class, which has the name of the release.
  reclaimPolicy: Delete
  parameters: {}
  mountOptions: []
  controller: {}
  # By default these two run on every Linux node, in the priority class system-node-critical.
  node: {}
  mounter: {}
  sidecarResources: {}
  # An empty image leaves the sidecar out. The snapshotter runs only where the VolumeSnapshot API is installed.
  sidecars:
    provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
    resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
    snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0
