# The events change the services that have the label `release`.
x-task: &task
  image: programs
  init: true
  volumes: ["@FILES@/usr:/usr:ro", "@FILES@:/files:ro"]
x-released: &released
  <<: *task
  labels: {release: "@RELEASE@"}
  entrypoint: [sh, -c, 'test @RELEASE@ != crashing && exec "$$@"', sh]
  deploy: &deploy
    endpoint_mode: "@MODE@"
    placement: {constraints: [node.labels.data == true, "node.labels.rejects != @RELEASE@"]}
x-etcd: &etcd
  volumes: ["@FILES@/usr:/usr:ro", "@FILES@:/files:ro", "etcd:/data"]
  command: sh /files/etcd.sh
# Each check costs the daemon much CPU time.
x-check: &check {interval: 30s, timeout: 3s, start_period: 1m, start_interval: 1s}

services:
  web:
    <<: *released
    command: nginx -e stderr -c /files/web.conf
    stop_signal: SIGQUIT
    healthcheck: {<<: *check, test: curl -fs localhost}
    deploy:
      <<: *deploy
      replicas: 2
      placement: {constraints: [node.role == worker, "node.labels.rejects != @RELEASE@"]}
      update_config: {order: start-first, monitor: 1s}
      labels:
        traefik.enable: "true"
        traefik.http.routers.web.rule: PathPrefix(`/`)
        traefik.http.services.web.loadbalancer.server.port: "80"
  cache:
    <<: *released
    command: redis-server --protected-mode no --save ""
  db:
    <<: *released
    user: "999"
    command: sh /files/postgres.sh
    stop_signal: SIGINT
    healthcheck: {<<: *check, test: pg_isready -h 127.0.0.1}
  # Swarm has no depends_on, so this waits for the database's name, and has one attempt.
  seed:
    <<: *task
    command: [sh, -c, 'until getent ahostsv4 db; do sleep 0.2; done; psql -h db -U postgres -c "select 1"']
    deploy:
      endpoint_mode: "@MODE@"
      restart_policy: {condition: none}
      placement: {constraints: [node.role == manager]}
  etcd1:
    <<: [*etcd, *task]
    environment: {ETCD_NAME: etcd1}
    deploy: {endpoint_mode: "@MODE@", placement: {constraints: [node.labels.number == 1]}}
  etcd2:
    <<: [*etcd, *task]
    environment: {ETCD_NAME: etcd2}
    deploy: {endpoint_mode: "@MODE@", placement: {constraints: [node.labels.number == 2]}}
  etcd3:
    <<: [*etcd, *released]
    environment: {ETCD_NAME: etcd3}
    deploy:
      <<: *deploy
      placement: {constraints: [node.labels.number == 3, "node.labels.rejects != @RELEASE@"]}

networks:
  default: {driver: "@DRIVER@"}
volumes:
  etcd:
