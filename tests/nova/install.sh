#!/bin/bash
# Installs Keystone, Placement and Nova and their message queue below one folder.
set -euo pipefail
into=$1
rm -rf "$into"
mkdir -p "$into/debs"
cd "$into/debs"

# Installed as a package, it would start on the machine itself.
apt-get -qq -o APT::Sandbox::User=root download rabbitmq-server
dpkg-deb --extract rabbitmq-server_*.deb "$into/rabbitmq"

/usr/bin/python3 -m venv "$into/venv"
"$into/venv/bin/pip" install --quiet --no-compile --prefer-binary \
    --constraint "$(dirname "$0")/constraints.txt" nova keystone openstack-placement PyMySQL gunicorn
ln -s /usr/lib/python3/dist-packages/{libvirt*,rados.*.so,rbd.*.so} "$into"/venv/lib/python3*/site-packages/
