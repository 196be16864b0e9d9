# shellcheck shell=bash
# Records one backup of each kind that the release has. Needs 0.3 or later.

repository=(--to /srv/repository --key backup.key)

# Appends a line to a file in a machine.
put() {
  retry sn machine exec "$1" -- /srv/journal put "$2" "$3"$'\n'
}

# The second backup of `papers` builds on the first.
back_up_volumes() {
  sn volume create papers --size 32MiB
  sn machine create clerk --image journal --volume papers:/data --wait -- /srv/journal idle
  put clerk /data/precious "in the first backup"
  sn volume backup papers "${repository[@]}" --wait
  put clerk /data/precious "in the second backup"
  sn volume backup papers "${repository[@]}" --wait
  put clerk /data/precious "in no backup"
  has "volume backup" --group || return 0
  sn volume create table --size 32MiB
  sn volume create wal --size 32MiB
  sn machine create pair --image journal --volume table:/a --volume wal:/b --wait -- /srv/journal idle
  put pair /a/precious "in the table"
  put pair /b/precious "in the wal"
  sn volume backup table --group "${repository[@]}" --wait
}

back_up_units() {
  sn protect target set nightly "${repository[@]}" --no-cluster-backup
  cat > club.yaml << 'END'
{"name": "club", "volumes": {"minutes": {}}, "secrets": {"pass": {"external": true}}, "services": {"door": {
    "image": "journal", "command": ["/srv/journal", "idle"], "secrets": ["pass"], "volumes": ["minutes:/data"]}}}
END
  sn volume create club-minutes --size 32MiB
  sn up --file club.yaml --detach
  put club-door-1 /data/precious "in the project"
  write_notes_app
  sn volume create notes-db --size 32MiB
  sn app deploy notes --engine quickjs --port 8383 --stable-for 1s
  sn app kv put notes a tag --namespace TAGS
  retry fetch 8383
  fetch 8383 > notes.txt
  for unit in project/club app/notes; do
    sn protect set $unit --backup nightly
    retry sn protect backup $unit --wait
  done
}

record() {
  start_node 0 init
  mkdir repository
  sn volume backups key backup.key
  echo recorded-for-tests > passphrase
  chmod 600 passphrase
  sn image from-host journal /srv/journal
  sn tenant create acme --machines 2
  sn --tenant acme network create lan --subnet 10.9.0.0/24 --firewall "allow in tcp 22 from any"
  printf sesame | sn secret set pass -
  sn machine create reader --image journal --secret pass --restart always --wait -- /srv/journal idle
  back_up_volumes
  local files=(answers.json backup.key cluster.backup passphrase repository)
  if has "protect backup"; then
    back_up_units
    files+=(notes.txt)
  fi
  sn backup cluster.backup --images --passphrase-file passphrase
  if has backup --to; then sn backup --images "${repository[@]}"; fi
  answers status {image,machine,network,secret,service,tenant,volume}" list" "--tenant acme network list" > answers.json
  power_off
  pack backups.tar.xz "${files[@]}"
}
