# A demo: `docker compose up` starts a server, a small load, Prometheus, and Grafana with the dashboard at http://localhost:3000.
# `docker compose up grafana` leaves out the load. The server needs the port 8476, so stop a `ticketlock serve` on this machine first.
name: ticketlock-demo

x-ticketlock: &ticketlock
  image: ticketlock-demo
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-load: &load
  <<: *ticketlock
  # The service `ticketlock` builds the image.
  pull_policy: never
  init: true
  environment:
    TICKETLOCK_ENDPOINT: http://ticketlock:8476
  healthcheck: { disable: true }
  depends_on:
    ticketlock: { condition: service_healthy }

services:
  ticketlock:
    <<: *ticketlock
    build: ..
    pull_policy: build
    environment:
      # The demo has no TLS or authentication, so it only publishes its port on loopback.
      TICKETLOCK_INSECURE: "true"
      # The dashboard links to the web page at this address.
      TICKETLOCK_ADVERTISE: http://localhost:8476
      TICKETLOCK_MONITORED_PREFIXES: billing/,jobs/,search/
      TICKETLOCK_MONITORED_JOBS: jobs/reindex
    ports:
      - "127.0.0.1:8476:8476"
  prometheus:
    image: prom/prometheus:v3.13.2
    restart: unless-stopped
    command: ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro
    depends_on:
      - ticketlock
  grafana:
    image: grafana/grafana:12.4.11
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/ticketlock.json
    volumes:
      - ./provisioning:/etc/grafana/provisioning:ro
      - ./dashboards:/var/lib/grafana/dashboards:ro
    ports:
      - "127.0.0.1:3000:3000"
    depends_on:
      - prometheus

  # These workers compete for one key, and a few of their requests time out.
  busy:
    <<: *load
    command: bench busy --prefix billing/ --owner billing --workers 8 --rate 16 --duration 24h
  # Each of these has a key of its own.
  calm:
    <<: *load
    command: bench pairs --prefix search/ --owner search --workers 2 --rate 3 --duration 24h
  # Docker starts the job again when it ends. The image has no other program, so the job's work is a benchmark, too.
  job:
    <<: *load
    command: >-
      lock jobs/reindex --owner indexer --
      /usr/local/bin/ticketlock bench pairs --prefix search/index/ --workers 1 --rate 2 --duration 10s
