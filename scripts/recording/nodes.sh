# shellcheck shell=bash
# Records the data directories of three nodes with one resource of each kind. Needs 0.6 or later.

idle=(/bin/sh -c 'while :; do sleep 1; done')

# Only a restore pauses backup schedules, so the cluster begins as the restored backup of another one.
form_cluster() {
  start_node 0 init
  mkdir repository
  sn volume backups key backup.key
  sn protect target set nightly --to /srv/repository --key backup.key --every 1d --keep 3 --keep-weekly 2
  echo recorded-for-tests > passphrase
  chmod 600 passphrase
  sn backup seed.backup --passphrase-file passphrase
  power_off
  mv goldn0 seed
  sn restore seed.backup --passphrase-file passphrase --data-dir /srv/goldn0 --name goldn0 --advertise 10.77.0.1:7420
  start_node 0 start
  local token
  token="$(sn token create --uses 3 -o json | jq -r .token)"
  start_node 1 join 10.77.0.1:7420 --token "$token"
  start_node 2 join 10.77.0.1:7420 --token "$token"
  sn status --wait-tolerance 1
  for at in 0 1 2; do sn node update "goldn$at" --approve; done
}

create_machines() {
  sn tenant create acme
  sn tenant create small --machines 2 --memory 1GiB
  for tenant in default acme; do
    sn --tenant $tenant image from-host sh /bin/sh /bin/cat /bin/date /bin/sleep /bin/sync
    sn --tenant $tenant network create lan --subnet 10.9.0.0/24 --subnet fd09::/64
  done
  sn network firewall lan "allow in tcp 22,80 from any" "deny in any from any"
  sn network create back --subnet 10.10.0.0/24
  sn network routes lan back
  sn network routes back lan
  sn machine create keeper --image sh --network lan:10.9.0.77 --exclusive --cpu 0.2 --memory 128MiB --burst-memory 256MiB \
    --env WHO=wörld --label role=db --restart always --wait -- /bin/sh -c "echo kept-for-ever >> /precious; sync; ${idle[2]}"
  for name in web1 web2; do
    sn machine create $name --image sh --network lan --publish 8080:80 --label service=web --restart always -- "${idle[@]}"
  done
  sn --tenant acme machine create idle --image sh --restart never --wait -- /bin/sleep 100000
  sn --tenant acme machine stop idle
}

create_volumes() {
  sn volume create ledgerbook --size 64MiB --copies 1 --every 1s
  sn machine create vault --image sh --volume ledgerbook:/data --restart always --wait -- \
    /bin/sh -c "echo kept-on-a-volume >> /data/precious; sync; ${idle[2]}"
  sn volume create mirrored --size 32MiB --copies 1 --replication sync
  sn machine create mirror --image sh --volume mirrored:/data --restart always --wait -- \
    /bin/sh -c "echo kept-in-sync >> /data/precious; sync; ${idle[2]}"
  sn volume create table --size 32MiB
  sn volume create wal --size 32MiB --grow-to 64MiB
  sn machine create pair --image sh --volume table:/a --volume wal:/b --restart always --wait -- /bin/sleep 100000
  sn snapshot create ledgerbook first --wait
  sn snapshot create table both --group --wait
  sn snapshot schedule ledgerbook --every 366d --keep 2
  sn protect set machine/pair --copies 1 --backup nightly
  sn --tenant small protect default --copies 2
}

create_services() {
  printf sesame | sn secret set pass -
  sn service create shop --image sh --replicas 2 --domain shop.example.org --secret pass -- "${idle[@]}"
  sn service create nightly --image sh --job --schedule '0 3 * * *' --time-zone Europe/Berlin -- /bin/date
  sn service create routed --image sh --constraint zone==home --domain 'routed.example.org timeout=5m sticky compress' -- /bin/sleep 100000
  sn service create wiki --image sh --domain wiki.example.org -- /bin/sleep 100000
  sn ingress update wiki.example.org --login members
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650 -subj /CN=wiki.example.org \
    -addext subjectAltName=DNS:wiki.example.org -addext basicConstraints=CA:FALSE -keyout key.pem -out cert.pem
  cat cert.pem key.pem > combined.pem
  sn certificate add wiki.example.org --cert combined.pem --key combined.pem
  # The tests deploy the same file again.
  cat > club.yaml << 'END'
{"name": "club", "volumes": {"papers": {}}, "services": {"door": {
    "image": "sh", "command": ["/bin/sh", "-c", "while :; do sleep 1; done"], "environment": {"ROOM": "1"},
    "volumes": ["papers:/papers"]}}}
END
  sn up --file club.yaml --wait --stable-for 1s
}

create_apps() {
  mkdir greeter
  cat > greeter/index.js << 'END'
export default {
  async fetch(request) {
    const body = new Response('kept').body.pipeThrough(new TransformStream());
    const id = new URLPattern({ pathname: '/:id' }).exec(request.url).pathname.groups.id;
    return new Response([await new Response(body).text(), id, (1234.5).toLocaleString('de-DE')].join(' '));
  },
};
END
  sn app deploy greeter --name hello --port 8181 --stable-for 1s
  sn app kv put hello greeting servus
  sn app delete hello --yes
  sn app deploy greeter --name greeter --port 8282 --stable-for 1s
  write_notes_app
  sn app deploy notes --engine quickjs --port 8383 --stable-for 1s
  sn app kv put notes a tag --namespace TAGS
  retry fetch 8383
  fetch 8383 > out/notes.txt
}

create_settings() {
  sn --tenant acme member add anna --role deployer
  sn --tenant acme token create --api --member anna --name test --ttl 365d -o json | jq -r .token > out/anna.token
  sn sink create hook http://10.77.0.1:9/hook --format cloudevents --topic alerts,usage
  sn price set cpu-reserved=0.012EUR memory-reserved=0.004EUR
  sn --tenant acme budget set 50
  sn log-retention --for 30d --size 64MiB
  sn vpn create laptop --network lan > /dev/null
  sn alert mute node/goldn2 --for 30d --reason "disk replacement"
  sn --tenant acme site invite far --allow volumes > /dev/null
}

# Fails if a service or a volume is not ready, and prints it.
is_settled() {
  local services='.items[] | select(.rollout.state != "done" or .ready != .wanted)'
  local volumes='.items[] | select((.ready | not) or ([.copies[] | select(.complete)] | length) != .copies_wanted)'
  ! { sn service list -o json | jq -c "$services"; sn volume list -o json | jq -c "$volumes"; } | grep .
}

record() {
  form_cluster
  create_machines
  create_volumes
  create_settings
  create_services
  create_apps
  retry is_settled
  # Let the last version of an app succeed.
  sleep 3
  answers "--tenant acme "{image,machine,member,network}" list" "app inspect "{greeter,notes} log-retention projects status \
    {app,budget,certificate,image,ingress,machine,network,price,secret,service,sink,site,snapshot,tenant,token,volume,vpn}" list" \
    "machine inspect "{keeper,vault,web1} "network "{inspect,routes}" lan" "service inspect "{nightly,routed,shop} \
    "tenant inspect small" "volume inspect "{ledgerbook,mirrored} "backup --schedule" "protect target list" \
    "protect set machine/pair" "--tenant small protect default" | jq . > out/answers.json
  power_off
  pack_nodes
}

# Omits the app engine's image, which a node rebuilds from its own binary. It is the only image that the ledger does not list.
pack_nodes() {
  local manifest digest chunk
  for manifest in goldn?/images/manifests/*; do
    digest="$(basename "$manifest")"
    grep --quiet "$digest" <(jq '.["image list"]' out/answers.json) || rm -rf "$manifest" "${manifest%/manifests/*}/rootfs/$digest"
  done
  # A manifest holds the hashes of its chunks, in binary.
  cat goldn?/images/manifests/* | od --address-radix=n --format=x1 --output-duplicates | tr -d ' \n' > hashes
  for chunk in goldn?/images/chunks/*/*; do
    grep --quiet "$(basename "$chunk")" hashes || rm "$chunk"
  done
  pack nodes.tar.xz goldn0 goldn1 goldn2
}
