#!/bin/bash
# Starts a one-node Kubernetes that has the images localhost/NAME:test, with its files in the current directory.
set -euo pipefail
: "${ENCLOSED:?a kubelet changes settings of the whole machine, so run this within enclose.sh}"
retry() {
  for _ in {1..180}; do "$@" >/dev/null 2>&1 && return; sleep 1; done
  "$@"
}
start() { "$@" >"$1.log" 2>&1 & }

ip link add pods address 02:00:00:00:00:01 type bridge
ip address add 192.0.2.1/24 dev pods
ip link set pods up
# There is no kube-proxy, so the API server listens on the address of its Service.
ip address add 198.51.100.1/32 dev lo
mkdir cni hosts
cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
  "ipam": {"type": "host-local", "subnet": "192.0.2.0/24"}}]}
END
start dnsmasq --no-daemon --no-resolv --no-hosts --local=/#/ --hostsdir="$PWD/hosts"

# Containers get no cgroups.
printf '#!/bin/sh\nexec runc --rootless=true "$@"\n' | install /dev/stdin runtime
cat >containerd.toml <<END
version = 2
root = "$PWD/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
restrict_oom_score_adj = true
disable_apparmor = true
disable_cgroup = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni" }
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "$PWD/runtime" }
END
start containerd --config containerd.toml
start etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
openssl genrsa -out accounts.key 2048
echo 'test-only,admin,1,system:masters' >tokens.csv
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --secure-port 443 --advertise-address 192.0.2.1 \
  --cert-dir "$PWD/certs" --token-auth-file tokens.csv --authorization-mode RBAC --allow-privileged \
  --service-cluster-ip-range 198.51.100.0/24 --service-account-issuer https://localhost \
  --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
install -m 600 /dev/stdin "$KUBECONFIG" <<END
apiVersion: v1
kind: Config
current-context: test
users: [{name: test, user: {token: test-only}}]
clusters: [{name: test, cluster: {server: "https://192.0.2.1", certificate-authority: $PWD/certs/apiserver.crt}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
END

export CONTAINERS_STORAGE_CONF=$PWD/storage.conf
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/images"\nrunroot = "/run/images"\n' "$PWD" >storage.conf
"$(dirname "$0")/../../scripts/package/image.sh" "$(command -v quarry)" localhost/quarry:test
# image NAME BASE FILE TARGET [OPTION...]: adds a file to an image.
image() {
  container=$(buildah from --pull-never "$2")
  buildah copy "$container" "$3" "$4"
  buildah config --label "name=$1" "${@:5}" "$container"
  buildah commit -q --rm "$container" "localhost/$1:test"
}
image pause scratch /bin/busybox /sleep --cmd '/sleep 1000000'
image next localhost/quarry:test /etc/hosts /next
for name in provisioner resizer; do image $name scratch "$(command -v csi-$name)" /sidecar --entrypoint '["/sidecar"]'; done
retry ctr version
for name in quarry next pause provisioner resizer; do
  buildah push -q "localhost/$name:test" "docker-archive:$name.tar:localhost/$name:test"
  ctr -n k8s.io images import "$name.tar"
done

retry kubectl get --raw /readyz
start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 --root-ca-file certs/apiserver.crt
start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: 127.0.0.1
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [192.0.2.1]
clusterDomain: cluster.local
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: {memory.available: 1Mi}
syncFrequency: 10s
imageGCHighThresholdPercent: 100
END
# The kubelet writes these, and gets scratch files in their place.
for name in vm/overcommit_memory kernel/panic kernel/panic_on_oops; do
  echo 0 >"${name#*/}"
  mount --bind "${name#*/}" "/proc/sys/$name"
done
start kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --root-dir "$PWD/kubelet" --node-ip 192.0.2.1
retry kubectl wait --for condition=Ready node/localhost
retry kubectl get serviceaccount default

# Cluster DNS for the ready endpoints of headless Services.
# shellcheck disable=SC2016
records='{{$service := index .metadata.labels "kubernetes.io/service-name"}}{{$service}} {{range .endpoints}}
  {{- if and .hostname .conditions.ready}}{{index .addresses 0}} {{.hostname}}.{{$service}}.default.svc.cluster.local;{{end}}
  {{- end}}{{"\n"}}'
publish() {
  kubectl get endpointslices --watch -o "go-template=$records" | while read -r service lines; do
    tr ';' '\n' <<<"$lines" >"hosts/$service"
  done
}
start publish
