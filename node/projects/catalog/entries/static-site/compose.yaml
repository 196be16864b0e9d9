x-catalog:
  description: Static website, served by nginx
  notes: Put your files into site/. Every node serves them on port 8080.

services:
  web:
    image: nginx:stable
    restart: unless-stopped
    volumes:
      # A read-only directory needs no volume, so the replicas can run on any node.
      - ./site:/usr/share/nginx/html:ro
    ports:
      - ${SITE_PORT:-8080}:80
    # For HTTPS, remove the port and use the ingress.
    # x-domains: [www.example.org=80]
    deploy:
      # The site stays up if a node is lost.
      replicas: 2
    healthcheck:
      test: [CMD, curl, --fail, --silent, --show-error, --output, /dev/null, "http://127.0.0.1/"]
      interval: 10s
      timeout: 5s
      start_period: 30s
      start_interval: 1s
