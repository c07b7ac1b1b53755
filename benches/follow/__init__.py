"""The benchmark of `decklog backup follow`. Run it with benches/follow.sh."""
