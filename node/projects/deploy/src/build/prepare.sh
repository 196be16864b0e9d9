#!/bin/sh
# Removes the leftovers of the previous build, and empties the cache if it is unreliable or the next build might not fit.
set -eu
exec >/proc/2/fd/1 2>&1
cd /cache
for path in context tmp/*; do
  case $path in
    # The content of `RUN --mount=type=cache`.
    tmp/buildah-cache*) ;;
    *) if [ -e "$path" ] || [ -L "$path" ]; then rm -rf "$path"; fi ;;
  esac
done
empty_cache() {
  echo "emptying the build cache, $1"
  rm -rf storage tmp
}
read -r boot </proc/sys/kernel/random/boot_id
free_thirds=1
# The file names the boot of a build whose layers may not be on disk. buildah does not flush them.
if [ -e unfinished ]; then
  # That build may also have failed for lack of space.
  free_thirds=2
  if read -r last_boot <unfinished && [ "$last_boot" = "$boot" ]; then
    mkdir -p /var/tmp
    buildah rm --all >/dev/null 2>&1 || rm -rf storage
  else
    empty_cache "which may be damaged"
  fi
fi
blocks=$(stat -f -c '%a %b' .)
[ $((${blocks% *} * 3)) -ge $((${blocks#* } * free_thirds)) ] || empty_cache "which is running out of space"
mkdir -p context tmp /var/tmp
echo "$boot" >unfinished
