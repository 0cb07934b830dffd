#!/bin/bash
# Certificates for QEMU's native TLS. Arguments: the CA's folder, the host's folder and address.
set -eu
ca=$1 own=$2
mkdir -p "$ca" "$own"
issue() { openssl req -x509 -newkey rsa:2048 -nodes -days 2 "$@"; }
[ -e "$ca/cert.pem" ] ||
    issue -subj /CN=lab -addext keyUsage=keyCertSign -keyout "$ca/key.pem" -out "$ca/cert.pem"
cp "$ca/cert.pem" "$own/ca-cert.pem"
for side in server client; do
    issue -subj "/CN=$3" -CA "$ca/cert.pem" -CAkey "$ca/key.pem" -addext "subjectAltName=IP:$3" \
        -addext basicConstraints=CA:FALSE -keyout "$own/$side-key.pem" -out "$own/$side-cert.pem"
done
# Without this file, each target makes parameters of its own, which takes seconds.
openssl genpkey -genparam -algorithm DH -pkeyopt group:ffdhe2048 -out "$own/dh-params.pem"
chmod -R a+rX "$own"
