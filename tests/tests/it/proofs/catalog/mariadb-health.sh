#!/bin/sh
# The two checks of the official image's healthcheck.sh that the entry uses.
set -eu
[ "$*" = '--connect --innodb_initialized' ]
mariadb --host=127.0.0.1 --user=healthcheck --batch --execute='SHOW ENGINES' | grep -q '^InnoDB.DEFAULT'
