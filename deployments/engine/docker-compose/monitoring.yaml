# Prometheus and Grafana for a cluster of three masters:
#   docker-compose -f 3m1e.yaml -f monitoring.yaml up -d
# Grafana: http://127.0.0.1:3000 (no login, read-only). Prometheus: http://127.0.0.1:9090
name: tiflow

services:
  prometheus:
    image: ${TIFLOW_PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    volumes:
      - ./monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../monitoring/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - keys-prometheus:/keys:ro
      - prometheus:/prometheus
    # Kept off the executors' network, because Prometheus and Grafana require no login.
    networks: [database, monitoring]
    ports: ["127.0.0.1:9090:9090"]
    depends_on: {prepare: {condition: service_healthy}}
    restart: unless-stopped
  grafana:
    image: ${TIFLOW_GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
    volumes:
      - ./monitoring/datasources.yml:/etc/grafana/provisioning/datasources/tiflow.yml:ro
      - ./monitoring/dashboards.yml:/etc/grafana/provisioning/dashboards/tiflow.yml:ro
      - ../monitoring/dashboard.json:/var/lib/grafana/dashboards/tiflow.json:ro
    networks: [monitoring]
    ports: ["127.0.0.1:3000:3000"]
    depends_on: [prometheus]
    restart: unless-stopped

networks:
  monitoring: {}

volumes:
  prometheus: {}
