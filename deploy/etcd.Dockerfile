# The image that kubeadm starts instead of etcd. deploy/image.sh prepares the files.
FROM scratch
COPY root/ /
# Like etcd's image, it has no entrypoint. It runs as root, because kubeadm's files belong to root.
ENV PATH=/usr/local/bin
# etcd's image works here, so a volume at this path needs no --data-dir.
WORKDIR /var/lib/etcd
# Its older versions worked in /, and so did ours. Members and volumes that relative paths find only there are still used.
ENV DECKLOG_FORMER_WORKDIR=/
EXPOSE 2379 2380
STOPSIGNAL SIGTERM
CMD ["etcd"]
