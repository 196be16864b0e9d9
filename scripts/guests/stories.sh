# The stories, and what they have in common. Sourced by `run`. A story begins with three hosts that form a fabric, n1 to n3, and
# may leave them in any state. It ends at the first command that fails.

smartnode='smartnode --quiet --timeout 10m'

# Makes a fabric of three new hosts, whose nodes run under systemd.
form() {
  local n join
  each start
  each install_program
  on 1 "$smartnode init --name n1 --detach"
  join="$(on 1 "$smartnode token create --uses 2")"
  for n in 2 3; do
    on "$n" "$join --quiet --timeout 10m --name n$n --detach"
  done
  for n in 1 2 3; do
    on "$n" "$smartnode stop && systemctl start smartnode"
  done
  on 1 "$smartnode image from-host shell /bin/sh /bin/cat /bin/sleep" > /dev/null
  touch formed
}

# The same from the Debian package, as the README says.
form_packaged() {
  local n join
  each start
  each install_package
  on 1 "$smartnode init --name n1 --advertise 10.77.0.11:7420 --detach"
  join="$(on 1 "$smartnode token create --uses 2")"
  for n in 2 3; do
    on "$n" "$join --quiet --timeout 10m --name n$n --detach"
  done
  for n in 1 2 3; do
    on "$n" "$smartnode stop && systemctl start smartnode && sync"
  done
  on 1 "$smartnode status --wait-tolerance 1" > /dev/null
}
install_package() { on "$1" 'tar --extract --file=/dev/vdb --directory=/root smartnode.deb && dpkg --install /root/smartnode.deb > /dev/null'; }

discard() {
  local n
  for n in 1 2 3 4; do
    is_off "$n" || cut_power "$n"
  done
  rm -f ./*.qcow2 formed
}

install_program() {
  on "$1" 'tar --extract --file=/dev/vdb --directory=/usr/local/bin smartnode'
  enable_node "$1"
}

# systemd has loaded the unit when that is installed. To load all units once more would take seconds.
enable_node() { on "$1" 'smartnode unit install --quiet && systemctl --quiet --no-reload enable --now smartnode'; }

mend() {
  is_on "$1" || start "$1"
  on "$1" systemctl --quiet is-active smartnode || enable_node "$1"
}

# Brings the three hosts back from whatever the last story has done to them.
healthy() {
  [ -e formed ] || form
  each mend
  on 1 "$smartnode status --wait-tolerance 1" > /dev/null
}

# Of a story that has failed.
keep_logs() {
  local n
  for n in 1 2 3 4; do
    [ ! -e "../logs/n$n.console" ] || cp "../logs/n$n.console" "../logs/$1-n$n.console"
    is_off "$n" || on "$n" 'cat /var/lib/smartnode/smartnode.log; journalctl --no-pager --unit=smartnode' \
      &> "../logs/$1-n$n.log" || true
  done
  printf 'logs: target/guests/logs/%s-*\n' "$1" >&2
}

# Asks a host that the story leaves alone. When no answer comes, the next one may.
ask() { on "$witness" "timeout 60 smartnode $*"; }

# Creates a machine that has written to its disk. `home` is then the number of its host, and `witness` that of another one.
settle() {
  local name="$1"
  shift
  witness=1
  on 1 "$smartnode machine create $name --image shell --on-loss restart --wait $* -- /bin/sleep infinity" > /dev/null
  ask "machine exec $name -- /bin/sh -c 'echo kept > /kept'"
  read -r home _ <<< "$(owner "$name")"
  [ -n "$home" ] || fail "machine $name is not scheduled"
  witness=$((home % 3 + 1))
}

# Host, epoch and state of a machine. The epoch grows with each change of its owner.
owner() {
  ask machine inspect "$1" --output json | tr -d ' \n' |
    sed -En 's/.*"placement":\{"node":"n([0-9])"[^}]*"epoch":([0-9]+).*"status":\{"state":"([a-z]+)".*/\1 \2 \3/p'
}

runs_at_home() {
  local host state
  read -r host _ state <<< "$(owner "$1")"
  [ "$host $state" = "$home running" ]
}

runs_elsewhere() {
  local host state
  read -r host _ state <<< "$(owner "$1")"
  [ "$host" != "$home" ] && [ "$state" = running ]
}

has_its_disk() { [ "$(ask machine exec "$1" -- /bin/cat /kept)" = kept ]; }

story_reboot() {
  local boot before after
  settle reboot
  read -r _ before _ <<< "$(owner reboot)"
  boot="$(boot_of "$home")"
  on "$home" systemctl reboot || true
  eventually 900 "n$home has booted" has_booted_since "$boot"
  eventually 300 "the machine is running on the same host" runs_at_home reboot
  eventually 60 "the machine's disk is intact" has_its_disk reboot
  read -r _ after _ <<< "$(owner reboot)"
  [ "$before" = "$after" ] || fail "the machine was rescheduled during the reboot"
}
boot_of() { on "$1" cat /proc/sys/kernel/random/boot_id; }
has_booted_since() {
  local boot
  boot="$(boot_of "$home")" && [ "$boot" != "$1" ]
}

story_poweroff() {
  settle poweroff
  on "$home" systemctl poweroff || true
  eventually 600 "n$home is off" is_off "$home"
  eventually 120 "the machine is running on another host" runs_elsewhere poweroff
  eventually 60 "the machine's disk is intact" has_its_disk poweroff
}

story_powercut() {
  settle powercut
  cut_power "$home"
  eventually 300 "the machine is running on another host" runs_elsewhere powercut
  start "$home"
  eventually 600 "n$home lists the old disk" lists_disk_of powercut
}
lists_disk_of() { on "$home" timeout 60 smartnode disk list | grep -w "$1"; }

# The machine is exclusive, and the clone has all that its host has: disk, keys and lease.
story_clone() {
  local original
  settle clone --node n3 --exclusive
  on 3 sync
  original="$(< 3.pid)"
  kill -STOP "$original"
  cp --sparse=always 3.qcow2 4.qcow2
  kill -CONT "$original"
  start 4
  eventually 600 "the cloned node has stopped permanently" on 4 systemctl is-failed smartnode
  on 4 journalctl --no-pager --output=cat --unit=smartnode --boot --lines=5 >&2
  ! on 4 pgrep smartnode-sup || fail "a machine runs on the clone"
  on 3 systemctl --quiet is-active smartnode || fail "the original node stopped"
  eventually 120 "the machine is running on the original node" runs_at_home clone
  eventually 60 "the machine's disk is intact" has_its_disk clone
  cut_power 4
  rm 4.qcow2
}

# As with DHCP: nobody tells the node.
story_address() {
  settle address --node n3
  on 3 'ip address flush dev eth1 scope global && ip address add 10.77.0.33/24 dev eth1 &&
    ip route replace default via 10.77.0.1'
  eventually 300 "n$witness reaches the machine at the new address" has_its_disk address
  eventually 300 "n$witness lists the new address" lists_address 10.77.0.33:7420
}
lists_address() { ask node inspect n3 --output json | grep -F "\"$1\""; }

story_uninstall() {
  local left
  ! on 3 smartnode unit uninstall || fail "uninstall succeeded although the unit is active"
  on 3 systemctl --quiet is-active smartnode || fail "the unit is no longer active"
  on 3 systemctl stop smartnode
  on 3 smartnode unit uninstall
  left="$(on 3 find /etc/systemd/system -name "'smartnode*'")"
  [ -z "$left" ] || fail "uninstall left files behind: $left"
}

# Beside a service that takes all that it can get of both processors.
story_guarantees() {
  local spin='while :; do :; done & while :; do :; done' borrower="$smartnode --tenant borrower"
  gets_its_guarantee
  # The same while a guarded tenant borrows, for which the node has lowered the weight of all machines.
  on 1 "$smartnode tenant create borrower && $borrower image from-host shell /bin/sh" > /dev/null
  on 1 "$borrower machine create hog --image shell --node n2 --cpu 0.01 --wait -- /bin/sh -c '$spin'" > /dev/null
  eventually 120 "host processes have CPU priority" on 2 'grep -x 10 /sys/fs/cgroup/smartnode-*/cpu.weight'
  gets_its_guarantee
  on 1 "$borrower machine delete hog --yes --wait" > /dev/null
}
gets_its_guarantee() {
  local group before after hundredths
  on 1 "$smartnode machine create guarantees --image shell --node n2 --cpu 1.5 --memory 96MiB --wait \
    -- /bin/sh -c '$spin'" > /dev/null
  on 2 "systemd-run --quiet --unit=busy /bin/sh -c '$spin'"
  group="$(on 2 grep -rlx --include=memory.low $((96 << 20)) /sys/fs/cgroup | tail -n 1 || true)"
  [ -n "$group" ] || fail "no cgroup has the machine's memory.low value"
  mapfile -t before < <(cpu_time "${group%/*}")
  sleep 20
  mapfile -t after < <(cpu_time "${group%/*}")
  hundredths=$((100 * (after[1] - before[1]) / (after[0] - before[0])))
  printf 'the machine received %d.%02d of 1.5 guaranteed cores\n' $((hundredths / 100)) $((hundredths % 100)) >&2
  on 2 systemctl stop busy
  on 1 "$smartnode machine delete guarantees --yes --wait" > /dev/null
  [ "$hundredths" -ge 135 ] || fail "expected at least 1.35 cores"
}
# In microseconds: the clock of n2, and what a control group there has used.
cpu_time() { on 2 "date +%s%6N; sed -n 's/^usage_usec //p' $1/cpu.stat"; }

# A machine whose first program is systemd, as people know it from virtual machines.
story_systemd() {
  on 1 "tar --extract --to-stdout --file=/dev/vdb system.tar | $smartnode image import - --name system" > /dev/null
  on 1 "$smartnode machine create systemd --image system --init systemd --node n1 --memory 384MiB --wait" > /dev/null
  eventually 600 "all units in the machine have started" inside systemctl is-system-running --quiet
  inside systemd-run --quiet --wait --property=User=nobody /bin/sh -c "'echo test output'"
  eventually 60 "the journal contains the service output" journal_says "test output"
  inside journalctl --flush
  on 1 "$smartnode machine stop systemd --wait"
  on 1 "$smartnode machine start systemd --wait"
  eventually 600 "all units in the machine have started again" inside systemctl is-system-running --quiet
  # Both starts have the boot id of the host.
  inside journalctl --quiet | grep -E "Stopped target.*Multi-User" > /dev/null || fail "the machine did not shut down cleanly"
  on 1 "$smartnode machine delete systemd --yes" > /dev/null
}
inside() { on 1 "timeout 60 smartnode machine exec systemd -- $*"; }
journal_says() { inside journalctl --quiet | grep -F "$1"; }

# A guarded tenant takes all that it can get of the kernel that it shares with the machine of another one.
story_walls() {
  local greedy="$smartnode --tenant greedy" tenant pid crash='kill "SEGV", $$; sleep 9'
  on 1 "$smartnode tenant create greedy" > /dev/null
  for tenant in greedy default; do
    on 1 "$smartnode --tenant $tenant image from-host perl /usr/bin/perl /bin/sleep" > /dev/null
    on 1 "$smartnode --tenant $tenant machine create walls --image perl --node n2 --memory 96MiB --wait -- /bin/sleep infinity" > /dev/null
  done
  pid="$(pid_of_walls)"

  on 2 "sysctl --quiet --write 'kernel.core_pattern=|/usr/bin/touch /run/handled'"
  perl_in greedy "$crash" || true
  on 2 test ! -e /run/handled || fail "a crash in a restricted machine ran the host's core dump handler"
  perl_in default "$crash" || true
  eventually 60 "a crash in an unrestricted machine runs the core dump handler" on 2 test -e /run/handled
  on 2 "sysctl --quiet --write kernel.core_pattern=core"

  # io_setup, and terminals.
  [ "$(perl_in greedy '$id = "\0" x 8; syscall(206, 65536, $id); print 0 + $!')" = 38 ] || fail "a restricted machine can use asynchronous I/O"
  [ "$(perl_in greedy '$n++ while open($t[$n], "+<", "/dev/ptmx"); print $n')" = 64 ] || fail "a restricted machine is not limited to 64 terminals"

  # Datagrams to 20,000 addresses of its network that nobody has, and to as many ports outside.
  perl_in greedy 'socket(S, 2, 2, 0); open(R, "/proc/net/route"); ($net) = map { /^eth0\s+\w{4}(\w{4})\s+0{8}/ ? hex $1 : () } <R>;
    for $n (300 .. 20300) { send(S, "x", 64, pack("S n v n x8", 2, 9, $net, $n)); send(S, "x", 64, pack("S n C4 x8", 2, $n, 198, 51, 100, 1)) }'
  ! on 2 "dmesg | grep -E 'table overflow|table full'" || fail "a restricted machine filled a kernel table"

  on 1 "$greedy machine create hog --image perl --node n2 --memory 8MiB -- /usr/bin/perl -e 'push @all, q(x) x 1e6 while 1'" > /dev/null
  eventually 600 "machine hog is OOM-killed" on 2 "smartnode events | grep 'hog crashed.*out of memory'"
  on 2 "grep -vx max /sys/fs/cgroup/smartnode-*/memory.max && grep -vx max /sys/fs/cgroup/smartnode-*/pids.max" > /dev/null ||
    fail "the parent cgroup of the machines has no memory or process limit"
  on 2 'cd /sys/fs/cgroup/smartnode-*/ && [ "$(cat tenant-greedy/memory.max)" -lt "$(cat memory.max)" ]' ||
    fail "a restricted tenant can take another tenant's memory"
  [ "$(pid_of_walls)" = "$pid" ] || fail "the other tenant's machine was killed"
  on 1 "$greedy machine delete hog walls --yes --wait; $smartnode machine delete walls --yes" > /dev/null
}
perl_in() { on 1 "timeout 300 smartnode --tenant $1 machine exec walls -- /usr/bin/perl -e '$2'"; }
pid_of_walls() { on 1 "smartnode machine inspect walls --output json | grep '\"pid\"'"; }

# Docker and firewalld come to a host that has machines. Both drop what is forwarded: the node opens Docker's rules by itself, and
# `doctor` names the command for firewalld's.
story_neighbours() {
  local name flags
  on 1 "$smartnode image from-host perl /usr/bin/perl /bin/sh" > /dev/null
  for flags in 'near --node n2 -p 8080:80' 'far --node n1'; do
    on 1 "$smartnode machine create $flags --image perl --wait -- /usr/bin/perl -e '$greeter'" > /dev/null
  done
  perl -e "$greeter" &
  # shellcheck disable=SC2064 # the server of now
  trap "kill $!" EXIT
  on 2 'firewall-offline-cmd --add-port=7420/udp --add-port=8080/tcp > /dev/null && systemctl start firewalld && systemctl start docker'
  # As Docker does where it starts before the node.
  on 2 iptables --policy FORWARD DROP
  on 2 'smartnode doctor | sed -n "s/^warning  *firewall .*Next: firewall-cmd/firewall-cmd/p" | sh -e' > /dev/null
  on 2 "$smartnode image export perl /root/perl.tar && docker load --quiet --input /root/perl.tar" > /dev/null
  name="$(on 2 docker images --quiet)"
  for _ in 'at their start' 'after a reload'; do
    eventually 300 "a machine reaches a machine on another host" from_near far
    eventually 300 "the machine reaches an external address" from_near 10.77.0.1
    eventually 300 "the machine's port is published" perl -e "$caller" 10.77.0.12 8080
    eventually 300 "a Docker container reaches an external address" on 2 "docker run --rm --security-opt apparmor=unconfined $name /usr/bin/perl -e '$caller' 10.77.0.1 80"
    on 2 firewall-cmd --quiet --reload
  done
  on 2 'smartnode doctor | grep "^ok  *firewall"' >&2
  on 1 "$smartnode machine delete near far --yes" > /dev/null
  on 2 'systemctl stop docker.socket docker firewalld; iptables --policy FORWARD ACCEPT'
}
greeter='socket(S, 2, 1, 0); bind(S, pack("Sna12", 2, 80, "")) or die; listen(S, 9); print(C "hello"), close C while accept(C, S)'
# shellcheck disable=SC2016 # perl expands them
caller='alarm 20; socket(S, 2, 1, 0); connect(S, pack("Sna4x8", 2, $ARGV[1], scalar gethostbyname($ARGV[0]))) or die; <S> eq "hello" or die'
from_near() { on 1 "timeout 60 smartnode machine exec near -- /usr/bin/perl -e '$caller' $1 80"; }
