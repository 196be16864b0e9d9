#!/bin/sh
# Runs valkey-server as the user valkey, and any other command as root.
set -eu
if [ "$1" = valkey-server ]; then
  chown -R valkey /data
  exec setpriv --reuid=valkey --regid=valkey --clear-groups "$@"
fi
exec "$@"
