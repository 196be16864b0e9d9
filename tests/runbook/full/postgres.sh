# shellcheck shell=sh
set -e
bin=/usr/lib/postgresql/15/bin
as='setpriv --reuid=postgres --regid=postgres --init-groups'
cd /tmp
if [ ! -d /data/db ]; then
  rm -rf /data/new
  mkdir /data/new
  chown postgres /data/new
  $as $bin/initdb --pgdata=/data/new --auth=trust --no-locale --encoding=UTF8 --wal-segsize=1
  echo 'CREATE TABLE orders (id bigint PRIMARY KEY)' | $as $bin/postgres --single -D /data/new postgres
  echo 'host all all all trust' >> /data/new/pg_hba.conf
  mv /data/new /data/db
fi
exec $as $bin/postgres -D /data/db -k /tmp -h '*' -c recovery_init_sync_method=syncfs
