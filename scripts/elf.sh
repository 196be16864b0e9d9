# shellcheck shell=bash
# Functions for binaries of either architecture. Each takes the binary as its first argument.

# Prints x86_64 or aarch64.
elf_architecture() {
  case "$(LC_ALL=C readelf --file-header "$1" 2>&1 | grep Machine:)" in
    *X86-64) echo x86_64 ;;
    *AArch64) echo aarch64 ;;
    *) echo "error: $1 is not a binary for x86-64 or ARM64" >&2; return 1 ;;
  esac
}

# Runs the binary, under qemu-user if it is for another architecture.
elf_run() {
  local architecture
  architecture="$(elf_architecture "$1")" || return
  if [ "$architecture" = "$(uname -m)" ]; then
    "$@"
  elif command -v "qemu-$architecture" >/dev/null; then
    "qemu-$architecture" -L "/usr/$architecture-linux-gnu" "$@"
  else
    printf 'error: running %s needs qemu-%s\nhint: apt-get install qemu-user\n' "$1" "$architecture" >&2
    return 1
  fi
}

# Usage: elf_objcopy INPUT OUTPUT OPTION...
elf_objcopy() {
  local architecture tool=objcopy
  architecture="$(elf_architecture "$1")" || return
  [ "$architecture" = "$(uname -m)" ] || tool="$architecture-linux-gnu-objcopy"
  "$tool" "${@:3}" "$1" "$2"
}

# Prints the symbol versions that the binary requires, such as GLIBC_2.28, in ascending order.
elf_versions() {
  LC_ALL=C readelf --wide --version-info "$1" | sed -n 's/.*Name: \([^ ]*\)  *Flags:.*/\1/p' | sort --version-sort --unique
}

elf_libraries() {
  LC_ALL=C readelf --dynamic "$1" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p'
}
