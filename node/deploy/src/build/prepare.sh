#!/bin/sh
# Removes the leftovers of the previous build, and empties the cache if the next one might not fit.
set -eu
exec >/proc/2/fd/1 2>&1
cd /cache
rm -rf context
for path in tmp/*; do
  case $path in
    # The content of `RUN --mount=type=cache`.
    tmp/buildah-cache*) ;;
    *) rm -rf "$path" ;;
  esac
done
mkdir -p /var/tmp
free_thirds=1
if [ -e unfinished ]; then
  # The previous build may have failed for lack of space.
  free_thirds=2
  buildah rm --all >/dev/null 2>&1 || rm -rf storage
fi
if [ $(($(stat -f -c %a .) * 3)) -lt $(($(stat -f -c %b .) * free_thirds)) ]; then
  echo "emptying the build cache, which is running out of space"
  rm -rf storage tmp
fi
mkdir -p context tmp
: >unfinished
