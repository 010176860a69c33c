# shellcheck shell=sh
# Part of kubernetes.sh: requests to the Kubernetes API server.

# api PATH [CURL_OPTION...]: sends a request, and writes the response to the file 'reply'. A relative path is within the
# pod's namespace.
api() {
  account=/var/run/secrets/kubernetes.io/serviceaccount
  url=https://$(address "$KUBERNETES_SERVICE_HOST" "$KUBERNETES_SERVICE_PORT")/api/v1
  case $1 in /*) url=$url$1 ;; *) url=$url/namespaces/$(cat $account/namespace)/$1 ;; esac
  shift
  echo "Authorization: Bearer $(cat $account/token)" >header
  : >reply
  curl --silent --show-error --fail-with-body --max-time 60 --cacert $account/ca.crt --output reply --header @header "$@" "$url"
}

# send METHOD TYPE PATH: sends the standard input.
send() { api "$3" --request "$1" --header "Content-Type: application/$2" --data-binary @-; }

# list RESOURCE SELECTOR: prints the names of the servers' pods or claims that match, or nothing after an error.
list() {
  api "$1?labelSelector=app.kubernetes.io/instance=$RELEASE,$2" </dev/null || return 0
  grep -oE "\"name\": *\"(data-)?$RELEASE-(meta|data)server-[0-9]+\"" reply | cut -d'"' -f4
}

# Prints the files in the directory $1 as the Secret with that suffix.
secret_of() {
  data=
  for file in "$1"/*; do data="$data${data:+,}\"${file##*/}\":\"$(base64 -w0 "$file")\""; done
  echo "{\"apiVersion\":\"v1\",\"kind\":\"Secret\",\"metadata\":{\"name\":\"$RELEASE-$1\"},\"data\":{$data}}"
}

# store_secret create|update|replace NAME: stores the directory NAME. An update keeps the Secret's other keys.
store_secret() {
  secret_of "$2" | case $1 in
    create) send POST json secrets ;;
    update) send PATCH merge-patch+json "secrets/$RELEASE-$2" ;;
    replace) send PATCH apply-patch+yaml "secrets/$RELEASE-$2?fieldManager=quarry&force=true" ;;
  esac || fail "cannot store the Secret $RELEASE-$2: $(cat reply)"
}

# The claims inherit the label by which Argo CD may track, and so delete, an application's resources. Their template
# cannot be changed in an existing StatefulSet.
protect_claims() {
  for claim in $(list persistentvolumeclaims '!quarry/protected'); do
    send PATCH merge-patch+json "persistentvolumeclaims/$claim" <<END || fail "cannot annotate $claim: $(cat reply)"
{"metadata": {"labels": {"quarry/protected": "yes"}, "annotations": {
  "argocd.argoproj.io/sync-options": "Prune=false,Delete=false", "argocd.argoproj.io/compare-options": "IgnoreExtraneous"}}}
END
  done
}

# Whether the node $1 was deleted or declared out of service. Kubernetes expects either only of one that is switched off.
step_gone() {
  case $1 in '' | *[!a-z0-9.-]*) return 1 ;; esac
  cd "$(mktemp -d)" || exit
  trap 'rm -r "$PWD"' EXIT
  if api "/nodes/$1"; then
    grep -q '"key": *"node.kubernetes.io/out-of-service"' reply
  else
    grep -q '"reason": *"NotFound"' reply
  fi
}
