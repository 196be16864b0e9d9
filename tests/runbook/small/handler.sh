# shellcheck shell=sh
set -e
case "$1 $2" in
  'GET ') cat /run/secrets/version ;;
  'GET file') [ ! -e /data/orders ] || cat /data/orders ;;
  'POST file') echo "$3" | dd of=/data/orders oflag=append conv=notrunc,fsync status=none ;;
  'DELETE file') dd if=/dev/null of=/data/orders conv=fsync status=none ;;
esac
