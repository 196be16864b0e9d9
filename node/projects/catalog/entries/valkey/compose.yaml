x-catalog:
  description: Valkey key-value store, compatible with Redis
  passwords: [password]
  notes: Connect to store:6379 from the project's network, with the user "default".

# Keeps a copy of each volume on another node. With only one node, the project runs without a copy and raises the alert
# protection-broken: add a node, or set 0. For backups, add "backup: TARGET" (see smartnode protect target list).
x-protect:
  copies: 1

services:
  store:
    image: valkey/valkey:9
    restart: unless-stopped
    # The image has no variable for a password file. Standard input keeps the password out of the process list, and the
    # second call of the entrypoint switches to the user valkey.
    command:
      - sh
      - -ec
      - |
        password=$$(cat /run/secrets/password)
        exec docker-entrypoint.sh valkey-server - << END
        requirepass "$${password:?}"
        appendonly yes
        END
    secrets: [password]
    volumes:
      - data:/data
    stop_grace_period: 30s
    healthcheck:
      test: REDISCLI_AUTH=$$(cat /run/secrets/password) valkey-cli ping | grep -qx PONG
      interval: 10s
      timeout: 5s
      start_period: 1m
      start_interval: 1s
    # Publishes the port on every node.
    # ports: ["6379:6379"]

volumes:
  data:
    x-size: 5GiB

secrets:
  password:
    file: ./secrets/password
