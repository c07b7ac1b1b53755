# A static pod that backs up the etcd of a kubeadm control plane. Copy it to /etc/kubernetes/manifests on every
# control-plane node, as docs/backup-etcd.md describes. One pod writes the backup, and the others wait to take over.
apiVersion: v1
kind: Pod
metadata:
  name: decklog-backup
  namespace: kube-system
  # kubeadm finds etcd's members by the labels `component` and `tier`, so do not copy those from etcd.yaml.
  labels: { app.kubernetes.io/name: decklog-backup }
spec:
  # The pod works without the API server, the pod network and the cluster's DNS.
  hostNetwork: true
  enableServiceLinks: false
  terminationGracePeriodSeconds: 15
  containers:
    - name: backup
      image: decklog:latest
      imagePullPolicy: IfNotPresent
      args: [backup, follow]
      # Anyone who may read the pods in kube-system can see these values.
      env:
        # For an s3:// target, add the AWS_ variables, and remove the `target` volume and its mount.
        - { name: ETCD_BACKUP_TO, value: /mnt/backup/etcd }
        - { name: ETCD_BACKUP_KEY_FILE, value: /etc/decklog/backup.key }
        - { name: ETCD_BACKUP_METRICS_ADDR, value: "0.0.0.0:2390" }
        - { name: ETCDCTL_ENDPOINTS, value: "https://127.0.0.1:2379" }
        - { name: ETCDCTL_CACERT, value: /etc/decklog/ca.crt }
        - { name: ETCDCTL_CERT, value: /etc/decklog/client.crt }
        - { name: ETCDCTL_KEY, value: /etc/decklog/client.key }
        # After a restore of etcd, the pod's log may ask for this setting.
        # - { name: ETCD_BACKUP_ACCEPT_CLUSTER, value: "ID" }
      ports:
        - { name: metrics, containerPort: 2390 }
      # The kubelet never evicts a static pod, so only the memory limit protects the node. It suffices for about
      # 1.5 million keys. With a small request and no priority class, the kernel kills this pod before etcd.
      resources:
        requests: { cpu: 25m, memory: 64Mi }
        limits: { memory: 512Mi }
      readinessProbe:
        httpGet: { host: 127.0.0.1, port: metrics, path: /readyz }
        timeoutSeconds: 5
      # If the process freezes during a download, etcd's database grows until the connection is closed.
      livenessProbe:
        httpGet: { host: 127.0.0.1, port: metrics, path: /livez }
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 3
        terminationGracePeriodSeconds: 1
      securityContext:
        # Only root can read kubeadm's keys.
        runAsUser: 0
        runAsGroup: 0
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
        readOnlyRootFilesystem: true
        seccompProfile: { type: RuntimeDefault }
      volumeMounts:
        - { name: target, mountPath: /mnt/backup/etcd }
        - { name: downloads, mountPath: /tmp }
        - { name: backup-key, mountPath: /etc/decklog/backup.key, readOnly: true }
        - { name: ca, mountPath: /etc/decklog/ca.crt, readOnly: true }
        - { name: client-cert, mountPath: /etc/decklog/client.crt, readOnly: true }
        - { name: client-key, mountPath: /etc/decklog/client.key, readOnly: true }
  volumes:
    # While the share is not mounted, the pod waits. DirectoryOrCreate would put the backup on the node's own disk.
    - name: target
      hostPath: { path: /mnt/backup/etcd, type: Directory }
    # A download starts only if twice etcd's database size plus 128 MiB is free. Keep that much above the kubelet's
    # eviction threshold, or use a hostPath on another disk. A sizeLimit has no effect on a static pod.
    - name: downloads
      emptyDir: {}
    - name: backup-key
      hostPath: { path: /etc/decklog/backup.key, type: File }
    # Their directory also holds the CA's key, so the files are mounted separately. kubeadm renews them in place.
    - name: ca
      hostPath: { path: /etc/kubernetes/pki/etcd/ca.crt, type: File }
    - name: client-cert
      hostPath: { path: /etc/kubernetes/pki/etcd/healthcheck-client.crt, type: File }
    - name: client-key
      hostPath: { path: /etc/kubernetes/pki/etcd/healthcheck-client.key, type: File }
