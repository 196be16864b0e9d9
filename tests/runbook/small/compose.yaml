name: shop
services:
  web:
    image: web
    command: [/usr/bin/perl, /server.pl, /handler.sh]
    configs: [{ source: server, target: /server.pl }, { source: handler, target: /handler.sh }]
    secrets: [version]
    volumes: [data:/data]
    restart: always
    cpus: 0.3
    mem_limit: 64m
    x-domains: [shop.example.org=80]
    deploy: { update_config: { monitor: 100ms } }
volumes:
  data: { x-size: 32MiB }
configs:
  server: { file: server.pl }
  handler: { file: handler.sh }
secrets:
  version: { file: site/version }
