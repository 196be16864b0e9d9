#!/bin/sh
# Writes the variables GITEA__SECTION__KEY to a new app.ini, and runs the command.
set -eu
mkdir -p "$HOME"
if [ ! -e /etc/gitea/app.ini ]; then
  printf 'RUN_USER = git\n[server]\nSTART_SSH_SERVER = true\n' > /etc/gitea/app.ini
  env | sed -n 's/^GITEA__\([a-z]*\)__/[\1]\n/p' >> /etc/gitea/app.ini
fi
exec "$@"
