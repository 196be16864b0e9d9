#!/bin/sh
# Creates a database from the MARIADB_ variables if there is none, and runs the command as the user mysql.
set -eu
if [ "$(id -u)" = 0 ]; then
  chown mysql /var/lib/mysql
  exec setpriv --reuid=mysql --regid=mysql --clear-groups "$0" "$@"
fi
if [ ! -d /var/lib/mysql/mysql ]; then
  mariadb-install-db --datadir=/var/lib/mysql --rpm --skip-test-db --skip-name-resolve --auth-root-authentication-method=normal
  mariadbd --bootstrap --datadir=/var/lib/mysql << END
FLUSH PRIVILEGES;
DROP USER IF EXISTS root@'127.0.0.1', root@'::1';
CREATE OR REPLACE USER root@'${MARIADB_ROOT_HOST:-%}' IDENTIFIED BY '$(cat "$MARIADB_ROOT_PASSWORD_FILE")';
GRANT ALL ON *.* TO root@'${MARIADB_ROOT_HOST:-%}';
CREATE DATABASE $MARIADB_DATABASE;
CREATE USER $MARIADB_USER IDENTIFIED BY '$(cat "$MARIADB_PASSWORD_FILE")';
GRANT ALL ON $MARIADB_DATABASE.* TO $MARIADB_USER;
CREATE USER healthcheck@'127.0.0.1';
END
fi
exec "$@" --datadir=/var/lib/mysql --skip-name-resolve
