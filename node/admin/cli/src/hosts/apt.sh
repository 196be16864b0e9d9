# shellcheck shell=sh
# Runs apt-get without prompts, and keeps modified configuration files.
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_MODE=l
apt() {
  # DPkg::Lock::Timeout covers neither the lock of the package lists nor that of the download cache.
  apt_deadline=$(($(date +%s) + 300))
  until apt_output=$(LC_MESSAGES=C LC_ALL='' apt-get -y -qq -o Dpkg::Options::=--force-confold \
    -o DPkg::Lock::Timeout=300 "$@" </dev/null 2>&1); do
    case $apt_output in
      *'E: Could not get lock'*) [ "$(date +%s)" -lt "$apt_deadline" ] && sleep 1 && continue ;;
    esac
    printf '%s\n' "$apt_output"
    return 1
  done
}
