# shellcheck shell=sh
# Creates the Secrets NODES_SECRET and METRICS_SECRET, unless they exist. PASSWORD replaces the password of the first.
# Those that exist are below /old, so the usual run needs no request.
account=/var/run/secrets/kubernetes.io/serviceaccount

random() {
  od -An -v -N32 -tx1 /dev/urandom | tr -d ' \n'
}

# send METHOD PATH TYPE BODY
send() {
  status=$(printf %s "$4" | curl --silent --show-error --max-time 30 --noproxy '*' --cacert $account/ca.crt \
    --header "Authorization: Bearer $(cat $account/token)" --request "$1" --header "Content-Type: application/$3" \
    --data-binary @- --output /dev/null --write-out '%{http_code}' \
    "https://kubernetes.default.svc/api/v1/namespaces/$(cat $account/namespace)/secrets$2")
  echo "$1 secrets$2: $status"
  case $1$status in POST201 | POST409 | PATCH200) ;; *) exit 1 ;; esac
}

# field KEY VALUE
field() {
  printf '"%s":"%s"' "$1" "$(printf %s "$2" | base64 -w0)"
}

# create NAME FIELDS
create() {
  send POST '' json "{\"metadata\":{\"name\":\"$1\"},\"data\":{$2}}"
}

if [ -n "$NODES_SECRET" ] && [ ! -e /old/nodes/password ]; then
  create "$NODES_SECRET" "$(field cluster-key "$(random)"),$(field password "${PASSWORD:-$(random)}")"
elif [ -n "$PASSWORD" ] && [ "$PASSWORD" != "$(cat /old/nodes/password)" ]; then
  send PATCH "/$NODES_SECRET" merge-patch+json "{\"data\":{$(field password "$PASSWORD")}}"
fi
if [ -n "$METRICS_SECRET" ] && [ ! -e /old/metrics/password ]; then
  password=$(random)
  rule="user metrics on #$(printf %s "$password" | sha256sum | cut -c1-64) +info"
  create "$METRICS_SECRET" "$(field user metrics),$(field password "$password"),$(field users.acl "$rule")"
fi
