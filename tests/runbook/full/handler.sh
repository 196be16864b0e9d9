# shellcheck shell=sh
set -e
sql() { PGCONNECT_TIMEOUT=5 /usr/lib/postgresql/15/bin/psql -XqAt -h db -U postgres -c "$1"; }
redis() { redis-cli -e -h cache "$@"; }
case "$1 $2" in
  'GET ') cat /run/secrets/version; sql "SELECT pg_read_file('/site/version')" ;;
  'GET postgres') sql 'SELECT id FROM orders' ;;
  'POST postgres') sql "INSERT INTO orders VALUES ($3)" ;;
  'DELETE postgres') sql 'DELETE FROM orders' ;;
  'GET redis') redis SMEMBERS orders ;;
  'POST redis') redis SADD orders "$3" ;;
  'DELETE redis') redis DEL orders ;;
esac
