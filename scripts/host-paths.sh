# shellcheck shell=bash
# The directories of this host that a build reads or writes. scripts/build renames them in the binary, and
# scripts/check-paths searches for them. Source this file from the project's root.

# Each entry is DIRECTORY=REPLACEMENT. Compilers apply the last entry that matches, so inner directories come later.
host_paths=()

# Tools record a directory either as it was given or with its symbolic links resolved.
add_host_path() {
  local given resolved
  given="$(realpath --canonicalize-missing --no-symlinks "$1")"
  resolved="$(realpath --canonicalize-missing "$1")"
  host_paths+=("$given=$2")
  [ "$resolved" = "$given" ] || host_paths+=("$resolved=$2")
}

add_host_path "$PWD" .
add_host_path "${CARGO_TARGET_DIR:-target}" target
sysroot="$("${RUSTC:-rustc}" --print sysroot)"
# A distribution's toolchain is in /usr on every host.
[ "$sysroot" = /usr ] || add_host_path "$sysroot" rust
add_host_path "${CARGO_HOME:-$HOME/.cargo}" cargo
# These are named after the registry's host, which may be a private mirror.
for registry in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*; do
  [ ! -d "$registry" ] || add_host_path "$registry" crates
done
