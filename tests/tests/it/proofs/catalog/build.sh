#!/bin/bash
# Builds the image layout:image for a catalog entry from this host's programs. It has the users, paths, variables and
# entrypoint that the official image documents. Usage: build.sh ENTRY CONDA_PREFIX
set -euo pipefail
here=$(dirname "$0") conda=$2

# Copies programs with their libraries.
add() {
  { printf '%s\n' "$@"; { ldd "$@" 2> /dev/null || true; } | grep -oP '/\S+(?= \()' || true; } |
    sort -u | xargs cp -rL --parents -t rootfs
}

# name id directory... -> adds a user who owns the directories
add_user() {
  echo "$1:x:$2:$2::$3:/bin/sh" >> rootfs/etc/passwd
  echo "$1:x:$2:" >> rootfs/etc/group
  for directory in "${@:3}"; do install -d -o "$2" -g "$2" "rootfs$directory"; done
}

umask 022
mkdir -p rootfs/{etc,usr/{bin,lib,lib64,local/bin}}
ln -s usr/{bin,lib,lib64} rootfs
install -d -m 1777 rootfs/tmp
echo 'root:x:0:0::/:/bin/sh' > rootfs/etc/passwd
echo 'root:x:0:' > rootfs/etc/group
add /usr/bin/{sh,cat,chown,env,grep,id,mkdir,setpriv,sleep,touch}
path=/usr/local/bin:/usr/sbin:/usr/bin

case $1 in
  postgres)
    pg=/usr/lib/postgresql/15
    path+=:$pg/bin
    add $pg/bin/{postgres,initdb,pg_isready,psql} $pg/lib/{plpgsql,dict_snowball}.so
    cp -rL --parents -t rootfs /usr/share/zoneinfo/UTC /usr/share/postgresql/15/{*.*,timezonesets,tsearch_data/*.stop,extension/plpgsql*}
    add_user postgres 999 /var/lib/postgresql /var/run/postgresql
    config=(cmd=postgres env=PGDATA=/var/lib/postgresql/18/docker volume=/var/lib/postgresql stopsignal=SIGINT)
    ;;
  mariadb)
    add /usr/sbin/mariadbd /usr/bin/{mariadb,mariadb-install-db,my_print_defaults,resolveip,sed,dirname,chmod,expr,hostname}
    cp -rL --parents -t rootfs /usr/share/mysql/{*.sql,english,charsets}
    install "$here/mariadb-health.sh" rootfs/usr/local/bin/healthcheck.sh
    add_user mysql 999 /var/lib/mysql /run/mysqld
    config=(cmd=mariadbd volume=/var/lib/mysql)
    ;;
  valkey)
    add "$conda"/bin/valkey-{server,cli}
    ln -s "$conda"/bin/valkey-{server,cli} rootfs/usr/local/bin
    add_user valkey 999 /data
    config=(cmd=valkey-server volume=/data workingdir=/data)
    ;;
  gitea)
    add "$conda/bin/gitea" /usr/bin/{bash,basename,curl,dirname,git,sed} /usr/lib/git-core/git-remote-http
    ln -s /usr/bin/git rootfs/usr/lib/git-core
    printf '#!/bin/sh\nexec "%s" --config /etc/gitea/app.ini "$@"\n' "$conda/bin/gitea" > rootfs/usr/local/bin/gitea
    chmod 755 rootfs/usr/local/bin/gitea
    add_user git 1000 /var/lib/gitea /etc/gitea
    config=(user=1000:1000 env=HOME=/var/lib/gitea/git env=GITEA_WORK_DIR=/var/lib/gitea volume=/var/lib/gitea volume=/etc/gitea)
    ;;
  static-site)
    add /usr/sbin/nginx /usr/bin/curl
    add_user nginx 101 /var/lib/nginx
    mkdir -p rootfs/{etc/nginx,run,usr/share/nginx/html}
    echo 'daemon off; user nginx; events {} http { access_log off; server { listen 80; root /usr/share/nginx/html; } }' \
      > rootfs/etc/nginx/nginx.conf
    config=(cmd=nginx stopsignal=SIGQUIT)
    ;;
esac

if [ -e "$here/$1.sh" ]; then
  install "$here/$1.sh" rootfs/usr/local/bin/docker-entrypoint.sh
  config+=(entrypoint=docker-entrypoint.sh)
fi
umoci init --layout layout
umoci new --image layout:image
umoci insert --image layout:image rootfs /
umoci config --image layout:image "--config.env=PATH=$path" "${config[@]/#/--config.}"
