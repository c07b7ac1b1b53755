"""The console in a real browser. tests/clients/console.sh runs these tests."""
