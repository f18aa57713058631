# shellcheck shell=sh
# Functions with which dev.rs makes CAs as companies have them.

# ca DIR SUBJECT [ARGUMENT...]: a root, with the arguments of `openssl req`. It takes DIR/ca.key if that exists.
ca() {
  dir=$1 subject=$2 && shift 2 && mkdir -p "$dir" || return
  printf '[req]\nstring_mask=default\nx509_extensions=ca\n[ca]\nbasicConstraints=critical,CA:true\nkeyUsage=keyCertSign\n' > ca.cnf
  [ -e "$dir/ca.key" ] || openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out "$dir/ca.key"
  openssl req -x509 -config ca.cnf -utf8 -days 3000 -subj "$subject" -key "$dir/ca.key" -out "$dir/ca.crt" "$@" \
    && cp "$dir/ca.crt" "$dir/own.crt" && cp "$dir/ca.crt" "$dir/root.crt"
}

# below PARENT DIR [ARGUMENT...]: an intermediate. Its ca.crt holds the chain, root first.
below() {
  parent=$1 child=$2 && shift 2 || return
  ca "$child" "/DC=com/DC=example/CN=$child" -CA "$parent/own.crt" -CAkey "$parent/ca.key" "$@" \
    && cat "$parent/ca.crt" "$child/own.crt" > "$child/ca.crt" \
    && cp "$parent/root.crt" "$child"
}

# verify ROOT FILE PURPOSE: as a client that trusts only ROOT, and is shown FILE. STRICT replaces the strict mode.
verify() {
  openssl verify "${STRICT:--x509_strict}" -no-CApath -no-CAstore -CAfile "$1" -untrusted "$2" -purpose "$3" "$2"
}

# issue DIR: signs with both commands, and verifies what they wrote.
issue() {
  raftcache cert create --dir "$1" --host a.example.com --client app \
    && raftcache init --ca "$1" --dir "$1/cluster" a.example.com \
    && verify "$1/root.crt" "$1/node.crt" sslserver \
    && verify "$1/root.crt" "$1/client-app.crt" sslclient \
    && verify "$1/root.crt" "$1/cluster/nodes/a.example.com/node.crt" sslserver \
    && verify "$1/cluster/ca.crt" "$1/cluster/nodes/a.example.com/node.crt" sslclient
}
