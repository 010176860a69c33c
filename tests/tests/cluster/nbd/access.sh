# shellcheck shell=bash
# Who may attach a volume, and how. This continues clients.sh.

disk=$(uri main /vm/disk)
prints 'export="/vm/disk"' nbdinfo --list "$(uri main '')"
refused 'not available' io "$(uri main /vm/missing)" flush
refused 'no default export' io "$(uri main '')" flush
refused 'another program listens there' quarry gateway nbd --listen unix:main.sock
refused 'without TLS' quarry gateway nbd --listen 0.0.0.0:0

quarry user add anna --out anna.toml >/dev/null
start_gateway second --attach-timeout 0 --listen 127.0.0.1:0 --metrics-listen 127.0.0.1:9432
second=$(sed -n 's/^ready: //p' second.out)
QUARRY_CLUSTER=anna.toml start_gateway anna
start_gateway reader --read-only

# While a volume has a writer, it can be read and snapshotted, but not attached by another writer.
hold "$disk"
prints wrote held 'write -f -P 7 0 64K'
refused 'another writer' io "$second/vm/disk" flush
qemu-io -r -f raw -c 'read -q -P 7 0 64K' "$(uri reader /vm/disk)"
quarry volume snapshot /vm/disk before >/dev/null
quarry snapshot create /vm first >/dev/null
prints wrote held 'write -P 8 0 64K'
release
io "$disk" 'read -P 8 0 64K'
for frozen in /vm/disk@before /vm/.snapshot/first/disk; do
  nbdinfo --is read-only "$second$frozen"
  qemu-io -r -f raw -c 'read -q -P 7 0 64K' "$second$frozen"
done
prints 'quarry_gateway_read_bytes_total' curl -sf http://127.0.0.1:9432/metrics

# Clients have the rights of the gateway's user.
quarry chmod 600 /vm/disk
refused 'Denied by server' qemu-io -r -f raw -c 'read 0 1' "$(uri anna /vm/disk)"
quarry chmod 644 /vm/disk
nbdinfo --is read-only "$(uri anna /vm/disk)"

# certificate DIR NAME FLAG...: creates DIR/NAME-cert.pem and DIR/NAME-key.pem.
certificate() {
  mkdir -p "$1"
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1-$2" \
    -out "$1/$2-cert.pem" -keyout "$1/$2-key.pem" "${@:3}" 2>>openssl.log
}
leaf=(-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1)
certificate good ca
certificate good server "${leaf[@]}" -CA good/ca-cert.pem -CAkey good/ca-key.pem
certificate good client "${leaf[@]}" -CA good/ca-cert.pem -CAkey good/ca-key.pem
# The stranger's CA has the same name, so that the client does offer its certificate.
(mkdir other && cd other && certificate good ca)
certificate stranger client "${leaf[@]}" -CA other/good/ca-cert.pem -CAkey other/good/ca-key.pem
mkdir anonymous
cp good/ca-cert.pem stranger
cp good/ca-cert.pem anonymous

# over_tls DIR: reads the volume with the certificates in DIR.
over_tls() {
  qemu-io -r --object "tls-creds-x509,id=tls,endpoint=client,dir=$PWD/$1,sanity-check=off" -c 'read -q -P 8 0 64K' \
    --image-opts "driver=nbd,host=127.0.0.1,port=$port,export=/vm/disk,tls-creds=tls"
}
files=(--tls-cert good/server-cert.pem --tls-key good/server-key.pem)
start_gateway tls --listen 127.0.0.1:0 "${files[@]}" --tls-client-ca good/ca-cert.pem
port=$(sed -n 's/^ready: nbds:.*://p' tls.out)
over_tls good
refused "can't open" over_tls stranger
refused "can't open" over_tls anonymous
refused 'requires TLS' io "nbd://127.0.0.1:$port/vm/disk" flush
refused 'tls-client-ca' quarry gateway nbd "${files[@]}"
sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' anna.toml >cluster.pem
refused "the cluster's CA" quarry gateway nbd --listen unix:never.sock "${files[@]}" --tls-client-ca cluster.pem

for name in main second anna reader tls; do end_gateway $name TERM; done
