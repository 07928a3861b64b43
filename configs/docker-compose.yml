# Prometheus for a peer's metrics, Loki for its log, and Grafana for both.
# UNTESTED: `docker compose config` accepts this file, but its containers have never run.
#
#   docker compose -f configs/docker-compose.yml up
#
# A peer serves /metrics only on loopback, which a container cannot scrape. So the peer pushes over
# OTLP. Install the extra `otel`, and start the peer with these variables:
#
#   export OTEL_EXPORTER_OTLP_METRICS_ENDPOINT=http://127.0.0.1:9090/api/v1/otlp/v1/metrics
#   export OTEL_EXPORTER_OTLP_LOGS_ENDPOINT=http://127.0.0.1:3100/otlp/v1/logs
#
# Then open http://127.0.0.1:3000/d/psyche-p2p, and log in as admin with the password admin.
# Under Explore, the Loki query {service_name="psyche-peer"} shows the log.
# Prometheus and Loki have no authentication, so reach them from other machines through ssh.
name: psyche-p2p

services:
  prometheus:
    image: prom/prometheus:v3.5.0
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --web.enable-otlp-receiver
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["prometheus:/prometheus"]

  loki:
    image: grafana/loki:3.5.0
    ports: ["127.0.0.1:3100:3100"]
    volumes: ["loki:/loki"]

  grafana:
    image: grafana/grafana:12.1.0
    ports: ["127.0.0.1:3000:3000"]
    volumes: ["grafana:/var/lib/grafana"]
    configs:
      - { source: datasources, target: /etc/grafana/provisioning/datasources/psyche.yaml }
      - { source: providers, target: /etc/grafana/provisioning/dashboards/psyche.yaml }
      - { source: dashboard, target: /etc/grafana/dashboards/psyche.json }

volumes:
  prometheus:
  loki:
  grafana:

configs: # `content` needs Compose 2.23.1 or later
  datasources:
    content: |
      apiVersion: 1
      datasources:
        - name: Prometheus
          type: prometheus
          access: proxy
          url: http://prometheus:9090
          isDefault: true
          jsonData: { timeInterval: 60s } # as often as a peer pushes
        - name: Loki
          type: loki
          access: proxy
          url: http://loki:3100
  providers:
    content: |
      apiVersion: 1
      providers:
        - name: psyche-p2p
          options: { path: /etc/grafana/dashboards }
  dashboard:
    file: ../docs/grafana-dashboard.json
