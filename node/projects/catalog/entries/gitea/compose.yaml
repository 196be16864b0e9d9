x-catalog:
  description: Gitea git hosting, with SQLite
  passwords: [admin-password]
  notes: Sign in as "gitea-admin" at http://localhost:3000 on any node. For other clients, set x-domains in compose.yaml.

# Keeps a copy of each volume on another node. With only one node, the project runs without a copy and raises the alert
# protection-broken: add a node, or set 0. For backups, add "backup: TARGET" (see smartnode protect target list).
x-protect:
  copies: 1

services:
  server:
    image: gitea/gitea:1-rootless
    restart: unless-stopped
    # Creates the first administrator before the server accepts requests, so that no visitor can take that role.
    # To change the password later, use Gitea's settings page.
    command:
      - sh
      - -ec
      - |
        gitea migrate
        if [ ! -e /etc/gitea/has-admin ]; then
          gitea admin user list --admin | grep -qw gitea-admin ||
            gitea admin user create --admin --username gitea-admin --email gitea-admin@example.org \
              --password "$$(cat /run/secrets/admin-password)" --must-change-password=false
          touch /etc/gitea/has-admin
        fi
        exec gitea web
    environment:
      GITEA__database__DB_TYPE: sqlite3
      GITEA__security__INSTALL_LOCK: "true"
      GITEA__service__DISABLE_REGISTRATION: "true"
      GITEA__server__DOMAIN: ${GITEA_HOST:-localhost}
      GITEA__server__SSH_DOMAIN: ${GITEA_HOST:-localhost}
      GITEA__server__SSH_PORT: ${GITEA_SSH_PORT:-2222}
      GITEA__server__SSH_LISTEN_PORT: "2222"
      GITEA__server__ROOT_URL: http://${GITEA_HOST:-localhost}:${GITEA_PORT:-3000}/
      GITEA__server__PUBLIC_URL_DETECTION: auto
    secrets: [admin-password]
    volumes:
      - data:/var/lib/gitea
      - config:/etc/gitea
    ports:
      - 127.0.0.1:${GITEA_PORT:-3000}:3000
      - ${GITEA_SSH_PORT:-2222}:2222
    # Port 3000 has no TLS, so only the nodes can reach it. For HTTPS, add a domain, and change ROOT_URL to match.
    # x-domains: [git.example.org=3000]
    stop_grace_period: 1m
    healthcheck:
      test: [CMD, curl, --fail, --silent, --show-error, --output, /dev/null, "http://127.0.0.1:3000/api/healthz"]
      interval: 10s
      timeout: 5s
      start_period: 2m
      start_interval: 1s

volumes:
  data:
    x-size: 10GiB
  config:
    x-size: 64MiB

secrets:
  admin-password:
    file: ./secrets/admin-password
