name: shop
x-service: &service
  restart: always
  cpus: 0.3
  mem_limit: 256m
  deploy: { update_config: { monitor: 1s } }
services:
  web:
    <<: *service
    image: web
    command: [/usr/bin/perl, /server.pl, /handler.sh]
    configs: [{ source: server, target: /server.pl }, { source: handler, target: /handler.sh }]
    secrets: [version]
    depends_on: [db, cache]
    healthcheck: { test: [CMD, /bin/sh, /handler.sh, GET], interval: 2s, start_period: 2m }
    x-domains: [shop.example.org=80]
  db:
    <<: *service
    image: postgres
    command: [/bin/sh, /postgres.sh]
    configs: [{ source: postgres, target: /postgres.sh }]
    volumes: [data:/data, ./site:/site:ro]
    stop_signal: SIGINT
  cache:
    <<: *service
    image: redis
    command: /usr/bin/redis-server --protected-mode no --dir /data --appendonly yes --appendfsync always
    volumes: [cache:/data]
volumes:
  data: { x-size: 512MiB }
  cache: { x-size: 64MiB }
configs:
  server: { file: server.pl }
  handler: { file: handler.sh }
  postgres: { file: postgres.sh }
secrets:
  version: { file: site/version }
