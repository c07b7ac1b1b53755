"""The files for Prometheus and Grafana in deploy/. tests/monitoring.sh runs these tests."""
