name: shop

x-app: &app
  image: app-${RELEASE}
  pull_policy: never
  working_dir: ${APP}
  environment:
    PYTHONHOME: ${APP}
    PYTHONPATH: ${APP}:${APP}/libraries.zip
    PYTHONDONTWRITEBYTECODE: "1"
    PGHOST: db
    PGUSER: postgres
  depends_on:
    migrate: {condition: service_completed_successfully}
    queue: {condition: service_started}
  deploy: &stateless
    placement: {constraints: [node.labels.role != data]}

x-data: &data
  pull_policy: never
  deploy:
    placement: {constraints: [node.labels.role == data]}

services:
  web:
    <<: *app
    command: [/usr/bin/python3, -c, "import web; web.main()"]
    mem_limit: 192m
    x-domains: [shop.test=8000]
    healthcheck:
      test:
        - CMD
        - /bin/bash
        - -c
        - exec 3<>/dev/tcp/127.0.0.1/8000; printf 'GET / HTTP/1.0\r\n\r\n' >&3; read -r _ code _ <&3; echo "status $$code"; [ "$$code" = 200 ]
      interval: 1s
      start_interval: 1s
      start_period: 12s
      timeout: 5s
    deploy:
      <<: *stateless
      replicas: 2
      update_config: {parallelism: 2, monitor: 1s, order: start-first}
  worker:
    <<: *app
    command: [/usr/bin/python3, -c, "import worker; worker.main()"]
  migrate:
    <<: *app
    command: [/usr/bin/python3, -c, "import migrate; migrate.main()"]
    restart: "no"
    stop_grace_period: 1s
    depends_on:
      db: {condition: service_healthy}
  queue:
    <<: *data
    image: redis
    command: [/usr/bin/redis-server, --protected-mode, "no", --save, ""]
  db:
    <<: *data
    image: postgres
    command:
      - /bin/sh
      - -ec
      - |
        bin="setpriv --reuid=postgres --regid=postgres --init-groups /usr/lib/postgresql/15/bin"
        if [ ! -d /data/db ]; then
          mkdir /data/db && chown postgres /data/db
          $$bin/initdb --pgdata=/data/db --auth=trust --no-locale --no-sync --encoding=UTF8
          echo "host all all all trust" >> /data/db/pg_hba.conf
        fi
        exec $$bin/postgres -D /data/db -k /tmp -h '*'
    stop_signal: SIGINT
    ports: ["5432:5432"]
    volumes: ["data:/data"]
    healthcheck:
      test: while read -r line; do [ "$$line" = ready ] && exit 0; done < /data/db/postmaster.pid; exit 1
      interval: 2s
      start_period: 2m

volumes:
  data: {x-size: 1GiB}
