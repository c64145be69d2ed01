# The clients and the programs in front of the servers. No event changes them.
x-task: &task
  image: programs
  init: true
  volumes: ["@FILES@/usr:/usr:ro", "@FILES@:/files"]
  deploy: &deploy
    endpoint_mode: "@MODE@"
    placement: {constraints: [node.role == manager]}

services:
  client:
    <<: *task
    command: sleep 3600
  nginx:
    <<: *task
    command: nginx -e stderr -c /files/proxy.conf
  haproxy:
    <<: *task
    command: haproxy -f /files/haproxy.cfg
  traefik:
    <<: *task
    volumes: ["@FILES@/usr:/usr:ro", "@SOCKET@:/var/run/docker.sock:ro"]
    command: >
      traefik --global.checknewversion=false --global.sendanonymoususage=false --entrypoints.web.address=:80
      --providers.swarm.exposedbydefault=false --providers.swarm.refreshseconds=1
  site:
    <<: *task
    command: gunicorn --chdir /files --workers 2 --bind :80 shop:application
    healthcheck: {test: curl -fs localhost, interval: 5s, timeout: 3s}
  pgbouncer:
    <<: *task
    user: "999"
    command: pgbouncer /files/pgbouncer.ini
  standby:
    <<: *task
    user: "999"
    command: sh /files/postgres.sh

networks:
  default: {driver: "@DRIVER@"}
