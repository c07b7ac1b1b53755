"""The console in a real browser. tests/console.sh runs these tests."""
