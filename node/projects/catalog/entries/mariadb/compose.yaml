x-catalog:
  description: MariaDB database
  passwords: [password, root-password]
  notes: Connect to db:3306 from the project's network, with the user and database "app".

# Keeps a copy of each volume on another node. With only one node, the project runs without a copy and raises the alert
# protection-broken: add a node, or set 0. For backups, add "backup: TARGET" (see smartnode protect target list).
x-protect:
  copies: 1

services:
  db:
    image: mariadb:11.8
    restart: unless-stopped
    environment:
      MARIADB_AUTO_UPGRADE: "1"
      # These apply only to an empty volume. To change a password later, use ALTER USER.
      MARIADB_USER: app
      MARIADB_DATABASE: app
      MARIADB_PASSWORD_FILE: /run/secrets/password
      MARIADB_ROOT_PASSWORD_FILE: /run/secrets/root-password
      # Only allows root to log in from inside the machine.
      MARIADB_ROOT_HOST: localhost
    secrets: [password, root-password]
    volumes:
      - data:/var/lib/mysql
    stop_grace_period: 1m
    healthcheck:
      test: [CMD, healthcheck.sh, --connect, --innodb_initialized]
      interval: 10s
      timeout: 5s
      start_period: 2m
      start_interval: 1s
    # Publishes the port on every node.
    # ports: ["3306:3306"]

volumes:
  data:
    x-size: 10GiB

secrets:
  password:
    file: ./secrets/password
  root-password:
    file: ./secrets/root-password
