"""The benchmark of the commands that read Kubernetes objects. Run it with benches/objects.sh."""
