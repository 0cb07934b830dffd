#!/bin/bash
# The control plane of a cloud. Arguments: where install.sh has put it, and the lab's folder with
# its settings. It writes the file `ready` there, and runs until a service ends.
set -euo pipefail
# Process titles would overwrite the variable by which the lab finds and ends its processes.
export SPT_NOENV=1
installed=$1
cd "$2"
address=192.168.0.1
export PATH=$installed/venv/bin:$PATH HOME=$PWD PYTHONWARNINGS=ignore OS_NOVA_DISABLE_EVENTLET_PATCHING=true
export OS_NOVA_CONFIG_DIR=$PWD OS_KEYSTONE_CONFIG_DIR=$PWD OS_PLACEMENT_CONFIG_DIR=$PWD
unset PYTHONDONTWRITEBYTECODE

await() {
    until ss -Hltn "sport = $1" | grep -q .; do sleep 0.2; done
}

database() {
    mariadbd --no-defaults --user=root --datadir="$PWD/db" --socket="$PWD/db.sock" --bind-address=$address \
        --skip-grant-tables --skip-name-resolve --init-file="$PWD/init.sql" --innodb-log-file-size=8M \
        --innodb-flush-log-at-trx-commit=0 --debug-no-sync &>>database.log &
    await 3306
}

manage() {
    "$1-manage" --config-file "$1.conf" "${@:2}"
}

# Takes a minute, so the result is kept.
make_tables() {
    mkdir db
    database
    manage keystone db_sync
    manage keystone fernet_setup --keystone-user root --keystone-group root
    manage keystone bootstrap --bootstrap-password lab --bootstrap-region-id lab \
        --bootstrap-public-url "http://$address:5000/v3" --bootstrap-internal-url "http://$address:5000/v3"
    manage placement db sync
    manage nova api_db sync
    manage nova cell_v2 map_cell0 --database_connection "mysql+pymysql://root@$address/cell0"
    manage nova cell_v2 create_cell --name cell1
    manage nova db sync
    kill $!
    wait $!
    new=$(mktemp -p "$installed")
    tar -cf "$new" db keys
    mv "$new" "$installed/tables.tar"
}

# The applications would take gunicorn's arguments for their own.
serve() {
    printf 'import sys\ndel sys.argv[1:]\nfrom %s import application\n' "$1" >"on$2.py"
    gunicorn --bind "$address:$2" --threads 8 --timeout 0 "on$2" &>"${1%%.*}.log" &
}

cp "$installed/venv/etc/nova/api-paste.ini" .
printf 'create database if not exists %s character set utf8;\n' keystone placement api cell0 cell1 >init.sql
if [ -f "$installed/tables.tar" ]; then tar -xf "$installed/tables.tar"; else make_tables; fi
database

echo '[].' >plugins
printf 'listeners.tcp.1 = %s:5672\nloopback_users = none\n' $address >rabbitmq.conf
epmd &
RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_CONFIG_FILE=$PWD/rabbitmq.conf RABBITMQ_MNESIA_BASE=$PWD \
    RABBITMQ_LOG_BASE=$PWD RABBITMQ_ENABLED_PLUGINS_FILE=$PWD/plugins \
    RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS='+S 1 +sbwt none +sbwtdcpu none +sbwtdio none' \
    sh "$installed"/rabbitmq/usr/lib/rabbitmq/lib/rabbitmq_server-*/sbin/rabbitmq-server &>queue.log &
serve keystone.wsgi.api 5000
serve placement.wsgi.api 8778
for port in 5000 8778 5672; do await $port; done
nova-conductor --config-file nova.conf &>conductor.log &
nova-scheduler --config-file nova.conf &>scheduler.log &
serve nova.wsgi.osapi_compute 8774
await 8774
touch ready
wait -n
