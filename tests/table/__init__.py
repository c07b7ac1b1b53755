"""Real clients under disk faults, with etcd and with Decklog. tests/table.sh runs it."""
