"""The files for Prometheus and Grafana in deploy/. tests/deploy/monitoring.sh runs these tests."""
