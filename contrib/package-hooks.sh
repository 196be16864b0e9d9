# shellcheck shell=sh
# Functions for the scripts of the Debian package and the RPM. scripts/package copies them into each script.
program=/usr/bin/smartnode
data=/var/lib/smartnode
# Has the data directory and the node's name prefix from the removal until the purge. A reboot leaves nothing to purge.
removal_record=/run/smartnode/removed

# An operator's unit overrides the packaged one, and may run another binary or use another data directory.
unit_runs_package() {
  custom="$(sed -n 's/^ExecStart=.* --data-dir "\([^"]*\)".*/\1/p' /etc/systemd/system/smartnode.service 2>/dev/null || true)"
  data="${custom:-$data}"
  # Package managers leave out /usr/local, where an older binary may be. The command reports conflicts on stderr.
  PATH="/usr/local/sbin:/usr/local/bin:$PATH" "$program" service inspect | grep -qx "program: $program"
}

has_systemd() { [ -d /run/systemd/system ]; }

reload_systemd() { ! has_systemd || systemctl --system daemon-reload >/dev/null || true; }

has_daemon() { [ -e "$data/lock" ] && ! flock --nonblock --shared "$data/lock" true; }

# Fails if the installed version runs a cluster below the floor, which is MIN_LEVEL in raft-store/src/limits.rs.
check_feature_level() {
  min_level=6
  has_daemon || return 0
  level="$(env -i "$program" status -o json --data-dir "$data" 2>/dev/null |
    sed -n 's/.*"feature_level": *\([1-9][0-9]*\).*/\1/p' | head -n 1)"
  [ "${level:-$min_level}" -lt "$min_level" ] || return 0
  echo "smartnode: the running cluster has feature level $level, but this version requires at least $min_level" >&2
  echo "smartnode: upgrade one version at a time, and finalize each upgrade. Or stop all nodes before you install" >&2
  return 1
}

# Usage: restart_daemon COMMAND... Machines keep running.
restart_daemon() {
  rm -f "$removal_record"
  reload_systemd
  if has_daemon && ! systemctl --quiet is-active smartnode.service 2>/dev/null; then
    echo "smartnode: a daemon that was started by hand is still running the old version. To restart it:"
    echo "smartnode:   smartnode stop && systemctl start smartnode    (without systemd: smartnode start --detach)"
  elif has_systemd; then
    "$@" smartnode.service || true
  fi
}

# Prints the process ids of the running machines' supervisors, each after a space.
supervisors() {
  for file in "$data"/machines/*/supervisor.pid; do
    pid="$(cut -d ' ' -f 1 "$file" 2>/dev/null)" || continue
    machine="$(basename "$(dirname "$file")")"
    if grep -qsa "^smartnode-supervisor.*$machine" "/proc/$pid/cmdline"; then printf ' %s' "$pid"; fi
  done
}

# Usage: stop_node COMMAND... Stops the daemon, and closes the ports and egress. Machines keep running.
stop_node() {
  ! has_systemd || "$@" smartnode.service || true
  [ -e "$data/cluster" ] || return 0
  # A daemon that was started by hand.
  ! has_daemon || env -i "$program" stop --yes --data-dir "$data" >/dev/null 2>&1 || true
  # The proxy and DNS standby processes exit once their sockets are gone.
  rm -f "$data/proxy.sock" "$data/relay.sock" "$data/dns.sock"
  mkdir -p "${removal_record%/*}"
  { echo "$data" && "$program" package-removal "$data"; } > "$removal_record" ||
    echo "smartnode: failed to remove the node's firewall rules; a reboot removes them"
}

stop_machines() {
  [ -n "$(supervisors)" ] || return 0
  echo "smartnode: stopping the machines on this host"
  for pid in $(supervisors); do kill "$pid" 2>/dev/null || true; done
  for _ in $(seq 300); do
    [ -n "$(supervisors)" ] || return 0
    sleep 1
  done
  echo "smartnode: some machines are still stopping (processes$(supervisors)); a reboot removes their networks"
  return 1
}

# Stops the processes that serve synchronous volumes. No flushed write is lost.
stop_block_servers() {
  for file in "$data"/volumes/*/server.pid; do
    pid="$(grep -so '^[0-9][0-9]*' "$file" | head -n 1)" || continue
    if [ "$(readlink "/proc/$pid/cwd")" = "$(readlink -f "${file%/*}")" ] &&
      grep -qsa '^smartnode-block-parent' "/proc/$pid/cmdline"; then
      kill -KILL "$pid" 2>/dev/null || true
    fi
  done
}

# Stops the machines, and removes their namespaces and cgroups. Runs when the binary is already gone.
purge_node() {
  [ -e "$removal_record" ] || return 0
  { read -r data && read -r prefix; } < "$removal_record" || prefix=
  rm -f "$removal_record"
  # A manually installed binary may have taken over the node since the removal.
  if [ -z "$prefix" ] || has_daemon || [ -x /usr/local/bin/smartnode ]; then return 0; fi
  stop_machines || { stop_block_servers; return 0; }
  stop_block_servers
  for namespace in "/run/netns/$prefix"-*; do
    umount --lazy "$namespace" 2>/dev/null || true
    rm -f "$namespace" || true
  done
  find "/sys/fs/cgroup/$prefix"* /sys/fs/cgroup/*/"$prefix"* -depth -type d -exec rmdir {} + 2>/dev/null || true
  # Other nodes on this host use the same profile.
  if ! grep -qs '^smartnode' /proc/[0-9]*/attr/current; then
    { printf smartnode-machine > /sys/kernel/security/apparmor/.remove; } 2>/dev/null || true
  fi
  rm -f /run/smartnode/admin.sock
  rmdir /run/smartnode 2>/dev/null || true
}
