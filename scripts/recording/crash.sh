# shellcheck shell=bash
# Records the data directory of one node that runs random commands, and is then killed during writes.
# The log is far too short for a snapshot, so a later version applies every entry again.

commands=500
quick_updates=(--cpu 0.01 --stop-timeout 1s --update-monitor 1s --update-drain 1s --update-ready-within 8s)
tenants=(default default acme beta gamma)
rules=("allow in tcp 22,80 from any" "deny in any from any" "allow out udp 53 to any" "deny out any to tag role=db")

# Sets a variable to one of the other arguments. A subshell would not advance the seeded generator.
pick() {
  local index=$((RANDOM % ($# - 1) + 2))
  printf -v "$1" %s "${!index}"
}

# Sets `command` to a random command. The names come from small sets, so that many commands conflict.
draw() {
  local other name number rule size
  pick other acme beta gamma delta
  pick name a b c
  pick number 1 2 3 4
  pick rule "${rules[@]}"
  pick size 32MiB 48MiB 64MiB
  local program=(-- /srv/journal idle)
  case $((RANDOM % kinds)) in
    0) command=(tenant create "$other") ;;
    1) command=(tenant create "$other-$name" --parent "$other") ;;
    2) command=(tenant delete "$other-$name" --yes) ;;
    3 | 4) command=(network create "net-$name" --subnet "10.9.$number.0/24") ;;
    5) command=(network firewall "net-$name" "$rule") ;;
    6) command=(network delete "net-$name" --yes) ;;
    7) command=(machine create "box-$name" --image journal --cpu 0.01 --env "N=$number" --label "role=$name" "${program[@]}") ;;
    8) command=(machine create "box-$name" --image journal --cpu 0.01 --network "net-$name" --publish "808$number:80" "${program[@]}") ;;
    9) command=(machine stop "box-$name") ;;
    10) command=(machine start "box-$name") ;;
    11) command=(machine delete "box-$name" --yes) ;;
    12) command=(machine firewall "box-$name" "$rule") ;;
    13) command=(image from-host "image-$name" /srv/journal) ;;
    14) command=(image delete "image-$name" --yes) ;;
    15) command=(machine restart "box-$name") ;;
    # Since 0.3.
    16) command=(tenant update "$other" --machines $((number + 2)) --memory "${number}GiB") ;;
    17) command=(secret set "secret-$name" /srv/value) ;;
    18) command=(secret delete "secret-$name" --yes) ;;
    19) command=(volume create "disk-$name" --size "$size") ;;
    20) command=(volume grow "disk-$name" "$size") ;;
    21) command=(volume delete "disk-$name" --yes) ;;
    22) command=(snapshot create "disk-$name" "snap-$number") ;;
    23) command=(snapshot delete "snap-$number" --yes) ;;
    24) command=(service create "web-$name" --image journal "${quick_updates[@]}" --domain "$name$number.example.org" "${program[@]}") ;;
    25) command=(service update "web-$name" --env "N=$number") ;;
    26) command=(service scale "web-$name=$((number % 3))") ;;
    27) command=(service rollback "web-$name") ;;
    28) command=(service delete "web-$name" --yes) ;;
    29) command=(machine create "box-$name" --image journal --volume "disk-$name:/data" --secret "secret-$name" "${program[@]}") ;;
    # Since 0.4.
    30) command=(member add "user-$name" --role deployer) ;;
    31) command=(member remove "user-$name" --yes) ;;
    32) command=(budget set "${number}0") ;;
    33) command=(price set "cpu-reserved=0.0${number}EUR") ;;
    34) command=(domain add "$name$number.example.org") ;;
    35) command=(domain remove "$name$number.example.org" --yes) ;;
    36) command=(network routes "net-$name" net-a) ;;
    37) command=(vpn create "peer-$number" --network "net-$name") ;;
    38) command=(vpn delete "peer-$number" --yes) ;;
    39) command=(machine update "box-$name" --memory "$size" --label "n=$number") ;;
    # Since 0.5.
    40) command=(service stop "web-$name") ;;
    41) command=(service start "web-$name") ;;
    42) command=(service restart "web-$name") ;;
    # Since 0.6.
    43) command=(protect default --copies $((number % 2))) ;;
    44) command=(protect set "service/web-$name" --copies $((number % 2))) ;;
    45) command=(snapshot schedule "disk-$name" --every 366d --keep "$number") ;;
  esac
}

# Creates some of the resources that the commands name, so that most of them do not fail for lack of one.
populate() {
  local name program=(-- /srv/journal idle)
  sn --tenant "$1" image from-host journal /srv/journal
  sn --tenant "$1" network create net-a --subnet 10.8.0.0/24
  for name in a b; do
    sn --tenant "$1" machine create "box-$name" --image journal --cpu 0.01 "${program[@]}"
    has volume || continue
    sn --tenant "$1" volume create "disk-$name" --size 32MiB
    sn --tenant "$1" secret set "secret-$name" /srv/value
    sn --tenant "$1" service create "web-$name" --image journal "${quick_updates[@]}" "${program[@]}"
  done
}

# Writes each command and its exit code to commands.txt.
run_random_commands() {
  local command tenant code kinds=16
  if has volume; then kinds=30; fi
  if has member; then kinds=40; fi
  if has site; then kinds=43; fi
  if has protect; then kinds=46; fi
  RANDOM=7
  for _ in $(seq $commands); do
    pick tenant "${tenants[@]}"
    draw
    code=0
    sn --tenant "$tenant" --timeout 3s "${command[@]}" < /dev/null >> commands.log 2>&1 || code=$?
    echo "$code --tenant $tenant ${command[*]}" >> commands.txt
  done
}

# Prints the cluster's state.
state() {
  local tenant kind kinds=(image machine network) queries=(status "tenant list")
  if has volume; then kinds+=(secret service snapshot volume); fi
  if has member; then
    kinds+=(domain member vpn)
    queries+=("budget list" "price list")
  fi
  for tenant in "${tenants[@]:1}"; do
    for kind in "${kinds[@]}"; do queries+=("--tenant $tenant $kind list"); done
  done
  answers "${queries[@]}"
}

# Whether no rollout runs, and no resource has changed for longer than a machine takes to stop.
is_settled() {
  local before revisions='del(.status) | [.. | .revision? // empty]'
  # The rollout of a stopped service never ends.
  state | jq --exit-status '[.. | objects | select(.wanted > 0) | .rollout.state] | all(. != "running" and . != "rolling-back")' || return
  before="$(state | jq "$revisions")"
  sleep 11
  [ "$before" = "$(state | jq "$revisions")" ]
}

write_tenants() {
  for number in $(seq 1000); do
    sn tenant create "acknowledged-$number" > /dev/null
    echo "acknowledged-$number" >> tenants.txt
    sleep 0.02
  done
}

# Prints the last line that a machine has synced.
last_line() {
  sn --tenant writers machine logs "$1" | grep --only-matching --extended-regexp '[0-9]{6}$' | tail -n 1 | grep .
}

record() {
  start_node 0 init
  echo sesame > value
  for tenant in "${tenants[@]:1}"; do
    [ "$tenant" = default ] || sn tenant create "$tenant"
    populate "$tenant"
  done
  run_random_commands
  # A rollout that waits for quota would never end.
  for tenant in "${tenants[@]:2}"; do
    if has volume; then sn tenant update "$tenant" --machines 100; fi
  done
  # The writers have their own tenant, because they change it after the state is saved.
  sn tenant create writers
  sn --tenant writers image from-host journal /srv/journal
  local writer=(--tenant writers machine create --image journal --cpu 0.01 --restart always --wait) writers=(disk)
  sn "${writer[@]}" disk -- /srv/journal count /journal
  if has volume; then
    sn --tenant writers volume create data --size 32MiB
    sn "${writer[@]}" --volume data:/data volume -- /srv/journal count /data/journal
    writers+=(volume)
  fi
  retry is_settled
  state > answers.json
  write_tenants &
  disown
  retry grep --quiet acknowledged-20 tenants.txt
  for name in "${writers[@]}"; do last_line "$name" > "$name.txt"; done
  power_off
  pack crash.tar.xz goldn0 answers.json commands.txt tenants.txt "${writers[@]/%/.txt}"
}
