apiVersion: v2
name: etcd
description: Real etcd with the names, user, paths, password and stop hook that version 10 of Bitnami's chart gives it.
version: 10.0.0
