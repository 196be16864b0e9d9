x-catalog:
  description: PostgreSQL database
  passwords: [password]
  notes: Connect to db:5432 from the project's network, with the user and database "app".

# Keeps a copy of each volume on another node. With only one node, the project runs without a copy and raises the alert
# protection-broken: add a node, or set 0. For backups, add "backup: TARGET" (see smartnode protect target list).
x-protect:
  copies: 1

services:
  db:
    # A new major version cannot read the data without pg_upgrade.
    image: postgres:18
    restart: unless-stopped
    environment:
      # These apply only to an empty volume. To change the password later, use ALTER ROLE.
      POSTGRES_USER: app
      POSTGRES_DB: app
      POSTGRES_PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    volumes:
      - data:/var/lib/postgresql
    shm_size: 128m
    stop_grace_period: 1m
    healthcheck:
      # Uses TCP, because the temporary server that creates the database listens only on a socket.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=app, --dbname=app]
      interval: 10s
      timeout: 5s
      start_period: 2m
      start_interval: 1s
    # Publishes the port on every node.
    # ports: ["5432:5432"]

volumes:
  data:
    x-size: 10GiB

secrets:
  password:
    file: ./secrets/password
