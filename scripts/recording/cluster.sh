# shellcheck shell=bash
# Functions that all recordings share. They run in the namespaces of scripts/record-release, in /srv.

# Mounts the work directory at /srv, and creates three hosts with the addresses that the tests use.
set_up() {
  cc -Os -static -nostdlib -ffreestanding -fno-stack-protector -fno-ident -s -Wl,--build-id=none \
    -o "$1/journal" "$(dirname "${BASH_SOURCE[0]}")/journal.c"
  mount --bind "$1" /srv
  mount -t tmpfs tmpfs /run
  cd /srv || exit
  hostname gold
  : > empty.toml
  : > cgroups
  export SMARTNODE_CONFIG=/srv/empty.toml SMARTNODE_DEFAULT_COPIES=0 SMARTNODE_UNPROTECTED_SYNC_VOLUMES=on
  ip link add br0 up type bridge
  for at in 0 1 2; do
    ip netns add "n$at"
    ip link add "v$at" up master br0 type veth peer name eth0 netns "n$at"
    ip -n "n$at" address add "10.77.0.$((at + 1))/24" dev eth0
    ip -n "n$at" link set eth0 up
    ip -n "n$at" link set lo up
  done
}

# Runs the client on the first host.
sn() {
  SMARTNODE_ADMIN=unix:/srv/goldn0/admin.sock timeout 90 nsenter --net=/run/netns/n0 /srv/smartnode "$@"
}

# Whether the release has a command, or a command with a flag: has "volume backup" [--group]
has() {
  local help
  # shellcheck disable=SC2086 # The command has several words.
  help="$(./smartnode $1 --help 2> /dev/null)" && [[ $help == *"${2:-}"[\ []* ]]
}

# Repeats a command until it succeeds, for at most a minute.
retry() {
  local deadline=$((SECONDS + 60))
  until "$@" > retry.log 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2; cat retry.log >&2; return 1; }
    sleep 0.5
  done
}

# Starts a daemon, and waits until it responds: start_node 0 init
start_node() {
  local name="goldn$1" namespace="/run/netns/n$1" address="10.77.0.$(($1 + 1)):7420"
  shift
  nsenter --net="$namespace" /srv/smartnode "$@" --data-dir "/srv/$name" --admin-socket "/srv/$name/admin.sock" \
    --name "$name" --listen "$address" --advertise "$address" --zone home >> "$name.log" 2>&1 &
  disown
  retry ./smartnode --admin "unix:/srv/$name/admin.sock" tenant list
  ./smartnode --admin "unix:/srv/$name/admin.sock" node list -o json | jq -r '.items[] | "smartnode-" + .id[:10]' >> cgroups
}

# Prints the responses to some queries as one JSON object.
answers() {
  local query
  for query in "$@"; do
    # shellcheck disable=SC2086 # A query has several words.
    sn $query -o json | jq --arg query "$query" '{($query): .}' || return
  done | jq --slurp --sort-keys --compact-output add
}

# Prints the cgroups of the recorded nodes, children first.
node_cgroups() {
  find /sys/fs/cgroup -depth -type d -path '*/smartnode-*' 2> /dev/null | grep --fixed-strings --file /srv/cgroups || true
}

# Kills the processes of this recording. All are stopped first, so that none reacts to the death of another.
power_off() {
  local process cgroup pids=()
  for process in /proc/[0-9]*; do
    [ "$process" = /proc/1 ] || pids+=("${process#/proc/}")
  done
  kill -STOP "${pids[@]}" 2> /dev/null || true
  kill -KILL "${pids[@]}" 2> /dev/null || true
  for cgroup in $(node_cgroups); do
    [ ! -e "$cgroup/freezer.state" ] || echo THAWED > "$cgroup/freezer.state"
  done
  sleep 1
}

tear_down() {
  power_off
  node_cgroups | xargs --no-run-if-empty rmdir
}

# Packs files into an archive in the output directory, without the file systems that are mounted below them.
pack() {
  local archive="$1"
  shift
  # The log of a synchronous volume is mostly zeros. A node allocates its 64 MiB reserve again.
  find "$@" -xdev -type f -name log -size +16M -exec fallocate --dig-holes {} \;
  tar --create --sparse --one-file-system --xattrs --xattrs-include='*' --numeric-owner --sort=name \
    --warning=no-file-ignored --exclude='goldn?/reserve' "$@" |
    xz --lzma2=preset=6,dict=64MiB > "out/$archive"
}

# Writes the app `notes`, which responds with a row of its database and a value of its key-value store.
write_notes_app() {
  mkdir -p notes/migrations
  cat > notes/wrangler.json << 'END'
{"name": "notes", "main": "index.js", "compatibility_date": "2025-01-01",
 "d1_databases": [{"binding": "NOTES", "database_name": "notes", "database_id": "notes"}],
 "kv_namespaces": [{"binding": "TAGS", "id": "tags"}]}
END
  echo "CREATE TABLE notes (text); INSERT INTO notes VALUES (hex(randomblob(8)));" > notes/migrations/0001.sql
  cat > notes/index.js << 'END'
export default {
  async fetch(request, env) {
    return new Response(await env.NOTES.prepare('SELECT text FROM notes').first('text') + await env.TAGS.get('a'));
  },
};
END
}

# Prints the response of the app on a port.
fetch() {
  nsenter --net=/run/netns/n0 curl --silent --show-error --fail --max-time 5 "http://127.0.0.1:$1"
}
