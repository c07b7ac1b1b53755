"""Real clients under disk faults, with etcd and with Decklog. tests/clients/table.sh runs it."""
