{{- $name := print .Release.Name "-etcd" }}
{{- $domain := printf "%s-headless.%s.svc.cluster.local" $name .Release.Namespace }}
{{- $labels := dict "app.kubernetes.io/name" "etcd" "app.kubernetes.io/instance" .Release.Name "app.kubernetes.io/component" "etcd" | toJson }}
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}}
stringData: {etcd-root-password: {{ randAlphaNum 10 | quote }}}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}}
spec:
  selector: {{ $labels }}
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-headless}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}}
spec:
  replicas: 3
  serviceName: {{ $name }}-headless
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      securityContext: {fsGroup: 1001, fsGroupChangePolicy: Always}
      containers:
        - name: etcd
          image: {{ .Values.image }}
          imagePullPolicy: Never
          command: [etcd]
          securityContext:
            runAsUser: 1001
            runAsGroup: 1001
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PASSWORD, valueFrom: {secretKeyRef: {name: {{ $name }}, key: etcd-root-password}}}
            - {name: ETCDCTL_USER, value: "root:$(PASSWORD)"}
            # A busy machine needs cheaper logins, and longer time limits.
            - {name: ETCD_BCRYPT_COST, value: "4"}
            - {name: ETCD_HEARTBEAT_INTERVAL, value: "500"}
            - {name: ETCD_ELECTION_TIMEOUT, value: "3000"}
            - {name: ETCDCTL_DIAL_TIMEOUT, value: 60s}
            - {name: ETCDCTL_COMMAND_TIMEOUT, value: 60s}
            - {name: ETCD_NAME, value: $(POD)}
            - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - name: ETCD_ADVERTISE_CLIENT_URLS
              value: http://$(POD).{{ $domain }}:2379,http://{{ $name }}.{{ .Release.Namespace }}.svc.cluster.local:2379
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(POD).{{ $domain }}:2380"}
            - {name: ETCD_INITIAL_CLUSTER_TOKEN, value: etcd-cluster-k8s}
            - name: ETCD_INITIAL_CLUSTER
              value: {{ range until 3 }}{{ if . }},{{ end }}{{ $name }}-{{ . }}=http://{{ $name }}-{{ . }}.{{ $domain }}:2380{{ end }}
          readinessProbe: {httpGet: {path: /health, port: 2379}, periodSeconds: 2, timeoutSeconds: 5}
          lifecycle:
            preStop:
              exec:
                command:
                  - bash
                  - -ec
                  - |
                    [[ $(etcdctl member list) =~ ([0-9a-f]+),\ started,\ $POD, ]]
                    etcdctl member remove "${BASH_REMATCH[1]}" >/bitnami/etcd/member_removal.log
          volumeMounts: [{name: data, mountPath: /bitnami/etcd}]
