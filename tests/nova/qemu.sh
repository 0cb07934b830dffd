#!/bin/bash
# QEMU for Nova's domains, with their serial line where the lab listens. Nothing else is changed.
# Arguments: the program, and its arguments.
arguments=("$@")
while [ $# -gt 1 ] && [ "$1" != -uuid ]; do shift; done
[ "$1" != -uuid ] || arguments+=(-chardev "socket,id=lab,path=rf-serial-$2,abstract=on,server=on,wait=off")
exec "${arguments[@]/'"chardev":"charserial0"'/'"chardev":"lab"'}"
